-- SQLite and PostgreSQL: the secret of the feedback tokens. This is not a migration, so that older versions can still
-- open the database.

CREATE TABLE IF NOT EXISTS mtaq_feedback_secret (id INTEGER PRIMARY KEY, secret TEXT NOT NULL);
