-- PostgreSQL: API requests with an Idempotency-Key.

-- A console only changes the rows whose `attempt` it chose.
CREATE TABLE IF NOT EXISTS mtaq_api_requests (
    id bytea PRIMARY KEY, digest bytea NOT NULL, expires_at timestamptz NOT NULL, status integer, response bytea,
    attempt bigint, confirmed_at timestamptz);
CREATE INDEX IF NOT EXISTS mtaq_api_requests_expiry ON mtaq_api_requests (expires_at);
