"""Store delivery results in PostgreSQL, one row per result in the ``mtaq_results`` table.

The ``state`` is ``delivered``, ``deferred``, ``failed`` (also for a late bounce), ``complaint`` or ``unsubscribe``.
Duplicates are ignored. If the database fails, the script exits and the results stay queued.
"""

import argparse
import hashlib
import sys

import orjson

from mtaq.client.sync import DeliveryResult, Message, address_from_environment, connect

try:
    import psycopg
except ImportError:
    sys.exit("this script needs psycopg: pip install 'psycopg[binary]'")

TABLE = """
CREATE TABLE mtaq_results (
    id bytea PRIMARY KEY, time timestamptz NOT NULL, recipient text NOT NULL, domain text NOT NULL, state text NOT NULL,
    code int NOT NULL, category text NOT NULL, reply text NOT NULL, attempt int NOT NULL, message_id text NOT NULL,
    tags text[] NOT NULL, properties jsonb NOT NULL);
CREATE INDEX ON mtaq_results (time)"""
INSERT = f"INSERT INTO mtaq_results VALUES ({', '.join(['%s'] * 12)}) ON CONFLICT DO NOTHING"  # noqa: S608 - no values


def build_row(message: Message) -> list[object]:
    """Return the table row for a delivery result. A duplicate result is byte-for-byte identical."""
    result, identity = DeliveryResult.from_message(message), hashlib.sha256(message.consumed.body).digest()
    domain, properties = result.recipient.rpartition("@")[2].lower(), orjson.dumps(dict(result.properties)).decode()
    state = result.feedback if result.feedback and result.state == "delivered" else result.state
    result_columns = (result.recipient, domain, state, result.code, result.category, result.text, result.attempt)
    values = (
        result.time,
        *result_columns,
        result.message_id,
        list(result.tags),
        properties.replace("\\u0000", "\\ufffd"),
    )
    return [identity, *(value.replace("\0", "\ufffd") if isinstance(value, str) else value for value in values)]


row = build_row  # the released name


def main() -> None:
    """Store messages until stopped."""
    parser = argparse.ArgumentParser(description="Store delivery results in PostgreSQL's mtaq_results table.")
    parser.add_argument("database", help="postgresql://user@host/name; its password is in PGPASSWORD or ~/.pgpass")
    parser.add_argument("--address", help="amqp://… or embedded:///…; default: MTAQ_RABBITMQ_ADDRESS (or …_FILE)")
    parser.add_argument("--queue", default="results", help="queue to consume (default: %(default)s)")
    args = parser.parse_args()
    database = psycopg.connect(args.database, autocommit=True)
    if database.execute("SELECT to_regclass('mtaq_results')").fetchone() == (None,):
        database.execute(TABLE)
    with connect(args.address or address_from_environment()) as queues:
        queues.stop_on_signals()
        for batch in queues.consume(args.queue, batch=500):
            with batch:
                rows = [build_row(message) for message in batch]
                try:
                    with database.transaction(), database.cursor() as cursor:
                        cursor.executemany(INSERT, rows)
                except (psycopg.OperationalError, psycopg.InternalError, psycopg.ProgrammingError) as error:
                    sys.exit(f"{error}; the results stay queued")


if __name__ == "__main__":
    main()
