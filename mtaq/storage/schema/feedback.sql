-- SQLite and PostgreSQL: the mail that has feedback tokens, and the feedback that was published. This is not a
-- migration, so that older versions can still open the database.

-- A key is a token, or a token and a type of feedback. The value of the latter is `claimed` or `published`.
CREATE TABLE IF NOT EXISTS mtaq_feedback (key TEXT PRIMARY KEY, value TEXT NOT NULL, expires_at BIGINT NOT NULL);
CREATE INDEX IF NOT EXISTS mtaq_feedback_expires_at ON mtaq_feedback (expires_at);
