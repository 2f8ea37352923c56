-- SQLite: the delivery journal.

-- Keys are random, so a rowid table limits random writes to the index. Files created WITHOUT ROWID are compatible.
CREATE TABLE entries (
    key BLOB PRIMARY KEY,
    data BLOB NOT NULL,            -- JSON
    settled INTEGER NOT NULL,      -- its retries, bounces and results are confirmed
    recorded_at INTEGER NOT NULL   -- seconds since 1970
);
CREATE INDEX by_age ON entries (recorded_at);
CREATE TABLE probe (content BLOB);
INSERT INTO probe VALUES (zeroblob(65536));
