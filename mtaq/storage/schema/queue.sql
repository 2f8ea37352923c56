-- SQLite: the embedded queue.

CREATE TABLE queues (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, ladder INTEGER NOT NULL);
CREATE TABLE messages (
    id INTEGER PRIMARY KEY,
    queue INTEGER NOT NULL,
    priority INTEGER NOT NULL,
    size_bytes INTEGER NOT NULL,
    due_at REAL,                           -- by the queue's clock; NULL if ready
    owner INTEGER,                         -- the consuming process; NULL if unconsumed
    queued_at REAL,                        -- by the queue's clock; NULL if an older release wrote the row
    redelivered INTEGER NOT NULL DEFAULT 0 -- 1 once it has been requeued, plus 1 for each owner that left with it
);
CREATE INDEX ready ON messages (queue, priority DESC, id) WHERE owner IS NULL AND due_at IS NULL;
CREATE INDEX due ON messages (due_at) WHERE due_at IS NOT NULL;
CREATE INDEX owned ON messages (owner) WHERE owner IS NOT NULL;
CREATE TABLE contents (id INTEGER PRIMARY KEY, properties BLOB NOT NULL, body BLOB NOT NULL);
CREATE TABLE consumers (owner INTEGER NOT NULL, queue TEXT, PRIMARY KEY (owner, queue));
CREATE TABLE probe (content BLOB);
INSERT INTO probe VALUES (zeroblob(65536));
CREATE TABLE clock (boot TEXT NOT NULL, wall_minus_uptime REAL NOT NULL);
