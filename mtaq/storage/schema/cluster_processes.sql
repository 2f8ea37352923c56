-- PostgreSQL: the leases of the cluster's processes.

CREATE TABLE IF NOT EXISTS mtaq_processes (
    id bigint PRIMARY KEY, instance text NOT NULL, role text NOT NULL, expires_at timestamptz NOT NULL);
