-- SQLite and PostgreSQL: the rule database's migration to format 2. A released migration must never change.

INSERT INTO mtaq_changes VALUES
    ('throttles', 0), ('pauses', 0), ('forced_errors', 0), ('rewrite_rules', 0), ('flood_patterns', 0),
    ('response_patterns', 0), ('warm_ups', 0), ('dkim_keys', 0), ('pools', 0), ('dns_overrides', 0),
    ('suppressions', 0), ('suppressions_forgotten', 0);
CREATE TABLE mtaq_control (
    kind VARCHAR(40) NOT NULL,
    id VARCHAR(330) NOT NULL,
    entry TEXT NOT NULL,
    expires_at VARCHAR(19),
    automatic BOOLEAN NOT NULL,
    PRIMARY KEY (kind, id)
);
CREATE TABLE mtaq_suppressions (
    pattern VARCHAR(330) NOT NULL,
    sender_domain VARCHAR(255) NOT NULL,
    tag VARCHAR(500) NOT NULL,
    reason TEXT NOT NULL,
    expires_at VARCHAR(19),
    created_at VARCHAR(19) NOT NULL,
    removed BOOLEAN NOT NULL,
    version BIGINT NOT NULL,
    PRIMARY KEY (pattern, sender_domain, tag)
);
CREATE INDEX mtaq_suppressions_version ON mtaq_suppressions (version);
CREATE INDEX mtaq_suppressions_expires_at ON mtaq_suppressions (expires_at) WHERE expires_at IS NOT NULL;
