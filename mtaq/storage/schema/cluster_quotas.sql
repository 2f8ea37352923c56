-- PostgreSQL: sender quotas.

CREATE TABLE IF NOT EXISTS mtaq_quota_usage (
    account bytea, minute bigint, origin bigint, recipients bigint NOT NULL,
    changed_at timestamptz NOT NULL DEFAULT now(), PRIMARY KEY (account, minute, origin));
CREATE INDEX IF NOT EXISTS mtaq_quota_usage_minute ON mtaq_quota_usage (minute);
CREATE TABLE IF NOT EXISTS mtaq_quota_hosts (origin bigint PRIMARY KEY, seen_at timestamptz NOT NULL);
CREATE TABLE IF NOT EXISTS mtaq_quota_readers (
    origin bigint, number integer, joined_at timestamptz NOT NULL, read_at timestamptz NOT NULL,
    PRIMARY KEY (origin, number));
-- A function checks and charges in one round trip, so a host that is cut off never holds an account's lock. Buckets are
-- minutes, so 60 is an hour and 1440 is a day.
CREATE OR REPLACE FUNCTION mtaq_charge_quota(
    charged_account bytea, amount bigint, max_hour bigint, max_day bigint, host bigint,
    OUT is_charged boolean, OUT bucket bigint,
    OUT in_hour bigint, OUT in_day bigint, OUT uploaded_in_hour bigint, OUT uploaded_in_day bigint
) LANGUAGE plpgsql AS $$
BEGIN
    IF amount > 0 THEN
        PERFORM pg_advisory_xact_lock(hashtextextended(encode(charged_account, 'hex'), 0));
    END IF;
    bucket := floor(extract(epoch FROM now()) / 60)::bigint;
    SELECT coalesce(sum(recipients) FILTER (WHERE minute >= bucket - 60), 0),
           coalesce(sum(recipients), 0),
           coalesce(sum(recipients) FILTER (WHERE origin = host AND minute >= bucket - 60), 0),
           coalesce(sum(recipients) FILTER (WHERE origin = host), 0)
    INTO in_hour, in_day, uploaded_in_hour, uploaded_in_day
    FROM mtaq_quota_usage WHERE account = charged_account AND minute >= bucket - 1440;
    is_charged := (amount = 0 OR in_hour + amount > max_hour OR in_day + amount > max_day) IS NOT TRUE;
    IF is_charged THEN
        INSERT INTO mtaq_quota_usage AS counted VALUES (charged_account, bucket, 0, amount)
        ON CONFLICT (account, minute, origin)
        DO UPDATE SET recipients = counted.recipients + amount, changed_at = now();
        in_hour := in_hour + amount;
        in_day := in_day + amount;
    END IF;
END $$;
