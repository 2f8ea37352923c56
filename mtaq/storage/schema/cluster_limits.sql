-- PostgreSQL: each host's share of the delivery limits.

CREATE TABLE IF NOT EXISTS mtaq_limit_shares (
    key text PRIMARY KEY, version bigint NOT NULL, record text NOT NULL) WITH (fillfactor = 50);
CREATE TABLE IF NOT EXISTS mtaq_limit_usage (
    instance text PRIMARY KEY, reported_at timestamptz NOT NULL, usage text NOT NULL);
