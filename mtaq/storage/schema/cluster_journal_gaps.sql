-- PostgreSQL: periods in which a process delivered mail without recording it in the shared journal.

-- Each process numbers its gaps, so that a late announcement cannot reopen a closed one.
CREATE TABLE IF NOT EXISTS mtaq_journal_gaps (
    writer text PRIMARY KEY, opened integer NOT NULL, closed integer NOT NULL, server_started_at timestamptz,
    seen_at timestamptz NOT NULL);
