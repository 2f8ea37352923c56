-- PostgreSQL: the shared delivery journal.

-- `number` is the ordinal among identical messages without an ID, and otherwise 1; a settled row with 0 is vacant.
-- `written_at` is rounded to the hour, so that an update rarely touches an index. The check avoids the table lock that
-- CREATE INDEX IF NOT EXISTS takes.
DO $$ BEGIN
IF to_regclass('mtaq_journal') IS NULL THEN
    CREATE TABLE mtaq_journal (
        key uuid PRIMARY KEY, owner bigint NOT NULL, written_at timestamptz NOT NULL, number integer NOT NULL,
        state "char" NOT NULL, outcome text) WITH (fillfactor = 80);
    CREATE INDEX ON mtaq_journal (written_at);
END IF;
IF to_regclass('mtaq_journal_copies') IS NULL THEN
    CREATE TABLE mtaq_journal_copies (key uuid PRIMARY KEY, written_at timestamptz NOT NULL, copies integer NOT NULL);
    CREATE INDEX ON mtaq_journal_copies (written_at);
END IF;
END $$;
-- A function, because the server caches its plans even behind a connection pooler, which saves a third of the CPU time.
-- Other versions of mtaq may be calling it, so a changed definition needs a new name. It returns a row with the
-- accepted keys only if some were rejected, and expects sorted keys, so that concurrent calls cannot deadlock.
DO $$ BEGIN
IF to_regproc('mtaq_journal_write') IS NULL THEN
    CREATE FUNCTION mtaq_journal_write(
        writer bigint, keys uuid[], numbers integer[], states "char"[], outcomes text, counted uuid[], counts integer[]
    ) RETURNS SETOF text LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan AS $body$ BEGIN
        RETURN QUERY WITH written AS (
            INSERT INTO mtaq_journal AS stored
            SELECT key, writer, date_trunc('hour', now()), number, state, outcome
            FROM unnest(keys, numbers, states, string_to_array(outcomes, chr(10), '-'))
                AS batch (key, number, state, outcome)
            ON CONFLICT (key) DO UPDATE
            SET owner = writer, written_at = excluded.written_at, number = excluded.number, state = excluded.state,
                outcome = coalesce(excluded.outcome, stored.outcome)
            WHERE CASE stored.state WHEN 'd' THEN stored.number < excluded.number ELSE stored.owner = writer END
            RETURNING key)
        SELECT string_agg(key::text, ',') FROM written HAVING count(*) < cardinality(keys);
        IF cardinality(counted) > 0 THEN
            INSERT INTO mtaq_journal_copies AS stored
            SELECT key, date_trunc('hour', now()), copies FROM unnest(counted, counts) AS batch (key, copies)
            ON CONFLICT (key) DO UPDATE SET written_at = excluded.written_at, copies = stored.copies + excluded.copies;
        END IF;
    END $body$;
END IF;
END $$;
