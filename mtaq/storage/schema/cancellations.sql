-- SQLite and PostgreSQL: cancellations. This is not a migration, so that older versions can still open the database.

CREATE TABLE IF NOT EXISTS mtaq_cancel_requests (
    id TEXT PRIMARY KEY,
    revision INTEGER NOT NULL,
    definition TEXT NOT NULL,
    expires_at VARCHAR(19) NOT NULL
);
CREATE TABLE IF NOT EXISTS mtaq_cancel_receipts (
    request TEXT NOT NULL,
    copy_id TEXT NOT NULL,
    receipt TEXT NOT NULL,
    expires_at VARCHAR(19) NOT NULL,
    PRIMARY KEY (request, copy_id)
);
