-- SQLite: the console's index of the message history. After a change, raise its format version in the catalogue, which
-- makes consoles rebuild the index.

CREATE TABLE sites (id INTEGER PRIMARY KEY, name TEXT UNIQUE NOT NULL);
CREATE TABLE nodes (id INTEGER PRIMARY KEY, name TEXT UNIQUE NOT NULL);
CREATE TABLE files (name TEXT PRIMARY KEY, position INTEGER NOT NULL) WITHOUT ROWID;
-- `last` is the time of a worker's latest event, and `noted` that of an operator's or the console's. `node` is the host
-- whose clock gave that time, or NULL if it was corrected. `owner` is NULL unless the message was injected. `copy_id`
-- is empty until a delivery event names the copy, and in the history of mtaq 0.2. `feedback` lists the types of
-- verified feedback, each followed by a space, and `reported` is the time of the latest report.
CREATE TABLE messages (
  number INTEGER PRIMARY KEY, id TEXT NOT NULL COLLATE NOCASE, recipient TEXT NOT NULL, at REAL NOT NULL,
  last REAL NOT NULL, state INTEGER NOT NULL, cause TEXT, sender TEXT, size INTEGER, subject TEXT, folded_subject TEXT,
  tags TEXT, client TEXT, header_id TEXT, queue TEXT, owner TEXT, keeps_content INTEGER, next_at REAL, site INTEGER,
  host TEXT, source TEXT, attempts INTEGER, code INTEGER, enhanced TEXT, answer TEXT, noted REAL, is_cancelled INTEGER,
  node INTEGER, copy_id TEXT NOT NULL COLLATE NOCASE, parent_id TEXT, user TEXT, feedback TEXT, reported REAL
);
CREATE UNIQUE INDEX by_id ON messages (id, recipient, copy_id);
CREATE INDEX by_copy_id ON messages (copy_id);
CREATE INDEX by_parent_id ON messages (parent_id) WHERE parent_id IS NOT NULL;
CREATE INDEX by_recipient ON messages (recipient);
CREATE INDEX by_sender ON messages (sender);
CREATE INDEX by_header_id ON messages (header_id) WHERE header_id IS NOT NULL;
CREATE INDEX by_site ON messages (site) WHERE site IS NOT NULL;
CREATE INDEX waiting ON messages (site, cause, next_at, at) WHERE state = 0;
CREATE INDEX undelivered ON messages (state) WHERE state <> 1;
-- Hours are numbered from the Unix epoch, and a site or code of 0 means none. The site comes first in the primary key
-- because queries group by it.
CREATE TABLE site_hours (
  hour INTEGER NOT NULL, site INTEGER NOT NULL, delivered INTEGER NOT NULL, deferred INTEGER NOT NULL,
  failed INTEGER NOT NULL, PRIMARY KEY (site, hour)
) WITHOUT ROWID;
CREATE TABLE site_failures (
  hour INTEGER NOT NULL, site INTEGER NOT NULL, code INTEGER NOT NULL, enhanced TEXT NOT NULL, answer TEXT NOT NULL,
  number INTEGER NOT NULL, PRIMARY KEY (site, code, enhanced, answer, hour)
) WITHOUT ROWID;
CREATE TABLE report_counts (
  id TEXT NOT NULL, domain TEXT NOT NULL, kind TEXT NOT NULL, at REAL NOT NULL, passed INTEGER NOT NULL,
  failed INTEGER NOT NULL, why TEXT NOT NULL, PRIMARY KEY (id, domain)
) WITHOUT ROWID;
