-- SQLite and PostgreSQL: the rule database's migration to format 1. A released migration must never change.

CREATE TABLE mtaq_changes (name VARCHAR(40) PRIMARY KEY, version BIGINT NOT NULL);
INSERT INTO mtaq_changes VALUES ('local_addresses', 0), ('blocks', 0), ('sources', 0);
CREATE TABLE mtaq_local_addresses (
    kind VARCHAR(10) NOT NULL,
    pattern TEXT NOT NULL,
    comment TEXT NOT NULL,
    created_at VARCHAR(19) NOT NULL,
    PRIMARY KEY (kind, pattern)
);
CREATE TABLE mtaq_blocks (
    network VARCHAR(49) PRIMARY KEY,
    reason TEXT NOT NULL,
    expires_at VARCHAR(19),
    automatic BOOLEAN NOT NULL,
    created_at VARCHAR(19) NOT NULL
);
CREATE TABLE mtaq_sources (
    ip VARCHAR(45) PRIMARY KEY,
    ehlo_name VARCHAR(255) NOT NULL,
    created_at VARCHAR(19) NOT NULL
);
