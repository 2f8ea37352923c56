-- PostgreSQL: failed logins.

-- Unlogged: a failure costs no disk sync, and the hashes stay out of the WAL archive.
CREATE UNLOGGED TABLE IF NOT EXISTS mtaq_login_failures (
    client bytea NOT NULL, user_hash bytea NOT NULL, password_hash bytea NOT NULL,
    expires_at timestamptz NOT NULL);
CREATE INDEX IF NOT EXISTS mtaq_login_failures_client ON mtaq_login_failures (client);
