-- SQLite and PostgreSQL: the number of migrations that have been applied.

CREATE TABLE mtaq_format (format INTEGER NOT NULL);
