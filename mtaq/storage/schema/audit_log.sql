-- SQLite and PostgreSQL: the audit log. This is not a migration, so that older versions can still open the database.

CREATE TABLE IF NOT EXISTS mtaq_change_log (
    id VARCHAR(30) PRIMARY KEY,
    at VARCHAR(19) NOT NULL,
    author VARCHAR(300) NOT NULL,
    way VARCHAR(20) NOT NULL,
    kind VARCHAR(40) NOT NULL,
    what TEXT NOT NULL,
    entry_before TEXT,
    entry_after TEXT
);
