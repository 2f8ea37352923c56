-- PostgreSQL: claimed idempotency keys.

-- The owner is a message-id, which may contain characters that the text type rejects.
CREATE TABLE IF NOT EXISTS mtaq_idempotency_keys (
    key bytea PRIMARY KEY, owner bytea NOT NULL, expires_at timestamptz NOT NULL);
CREATE INDEX IF NOT EXISTS mtaq_idempotency_keys_expiry ON mtaq_idempotency_keys (expires_at);
