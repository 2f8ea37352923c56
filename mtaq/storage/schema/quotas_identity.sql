-- SQLite: added to the quota database when its counts are first uploaded to a cluster.

CREATE TABLE IF NOT EXISTS identity (id INTEGER NOT NULL);
