-- SQLite: claimed idempotency keys.

CREATE TABLE claims (
    key BLOB PRIMARY KEY,
    owner TEXT NOT NULL,
    expires_at INTEGER NOT NULL   -- seconds since 1970
) WITHOUT ROWID;
CREATE INDEX by_end ON claims (expires_at);
