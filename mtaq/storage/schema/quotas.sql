-- SQLite: sender quotas.

CREATE TABLE usage (
    account TEXT NOT NULL,
    minute INTEGER NOT NULL,   -- minutes since 1970
    recipients INTEGER NOT NULL,
    PRIMARY KEY (account, minute)
) WITHOUT ROWID;
