-- PostgreSQL: which host owns each source IP.

CREATE TABLE IF NOT EXISTS mtaq_ip_holders (
    process_id bigint PRIMARY KEY, relay text NOT NULL, host_id text NOT NULL, number integer NOT NULL,
    ips text[] NOT NULL, problem text NOT NULL, changed_at timestamptz NOT NULL);
CREATE TABLE IF NOT EXISTS mtaq_source_ips (
    relay text NOT NULL, ip text NOT NULL, owner text NOT NULL, held_at timestamptz NOT NULL, waited_at timestamptz,
    PRIMARY KEY (relay, ip));
