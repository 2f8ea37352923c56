-- PostgreSQL: the message history that hosts exchange.

-- There is a byte count for each of mtaq.storage.history.writer.SHARES.
CREATE TABLE IF NOT EXISTS mtaq_history_head (
    id boolean PRIMARY KEY DEFAULT true CHECK (id), sequence bigint NOT NULL DEFAULT 0,
    mail_bytes bigint NOT NULL DEFAULT 0,
    refused_bytes bigint NOT NULL DEFAULT 0,
    dialogues_bytes bigint NOT NULL DEFAULT 0,
    pruned_at timestamptz NOT NULL DEFAULT now(), watcher text, watcher_until timestamptz
);
-- share_offset counts the bytes that the share received before this batch. The constraints double as indexes, because
-- CREATE INDEX IF NOT EXISTS would lock the table whenever a process starts.
CREATE TABLE IF NOT EXISTS mtaq_history (
    sequence bigint PRIMARY KEY, sender text NOT NULL, serial bigint NOT NULL, share text NOT NULL,
    share_offset bigint NOT NULL, size_bytes integer NOT NULL, started_at timestamp NOT NULL, parts bytea NOT NULL,
    data bytea NOT NULL, UNIQUE (sender, serial),
    UNIQUE (share, share_offset, sequence), UNIQUE (share, started_at, sequence)
);
