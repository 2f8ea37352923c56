-- SQLite: API requests with an Idempotency-Key.

-- Earlier releases created the same table without a format version.
CREATE TABLE IF NOT EXISTS requests (
  number INTEGER PRIMARY KEY, name BLOB UNIQUE NOT NULL, content BLOB NOT NULL, ends_at INTEGER NOT NULL,
  status INTEGER, answer BLOB
);
CREATE INDEX IF NOT EXISTS by_expiry ON requests (ends_at);
