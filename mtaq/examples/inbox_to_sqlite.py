"""Store every received message in an SQLite database: in the ``mtaq_mail`` table, or in your application's table.

Each is stored once, even if it is redelivered. If the database fails, the script exits and the message stays queued.
"""

import argparse
import hashlib
import os
import sqlite3
import sys

from mtaq.client.sync import Message, address_from_environment, connect
from mtaq.protocols.mime.extract import extracted

TABLES = """CREATE TABLE IF NOT EXISTS mtaq_seen (id PRIMARY KEY);
CREATE TABLE IF NOT EXISTS mtaq_mail (id, received, envelope, recipient, subject, text, content, done DEFAULT 0);
CREATE INDEX IF NOT EXISTS mtaq_done ON mtaq_mail (done);"""
INSERT = "INSERT INTO mtaq_mail VALUES (:id, :received, :envelope, :recipient, :subject, :text, :content, 0)"
PRUNE_SEEN = "DELETE FROM mtaq_seen WHERE rowid < (SELECT max(rowid) - 100000 FROM mtaq_seen)"
FORGET = PRUNE_SEEN  # former name


def values(message: Message) -> dict[str, object]:
    """Return the SQL parameters, such as ``:subject``; missing values are NULL."""
    content = message.content
    identity = message.get("message-id") or hashlib.sha256(message.consumed.body).hexdigest()
    mail = extracted(content, message.envelope, message.recipient)
    # A sender can set JSON properties with X-MQ- headers, so the mail's fields are read from the mail itself.
    return (
        {name: mail.get(name) for name in ("from", "subject")}
        | {"text": message.text or None, "html": message.html or None}
        | {name: message.get(name) for name in ("received", "envelope", "recipient")}
        | {"id": identity, "size": message.get("size", len(content)), "content": content}
    )


def main() -> None:
    """Store messages until stopped."""
    parser = argparse.ArgumentParser(description="Store messages from the inbox queue in an SQLite database.")
    parser.add_argument("database", help="the database file; created if missing")
    parser.add_argument("--insert", default=INSERT, help="SQL that inserts a message (default: %(default)s)")
    parser.add_argument("--delete", default="DELETE FROM mtaq_mail WHERE done", help="SQL to run after each message")
    parser.add_argument("--address", help="amqp://… or embedded:///…; default: MTAQ_RABBITMQ_ADDRESS (or …_FILE)")
    parser.add_argument("--inbox", default="inbox", help="queue to consume (default: %(default)s)")
    args = parser.parse_args()
    os.umask(0o077)
    database = sqlite3.connect(args.database, timeout=60)
    database.executescript(TABLES)
    with connect(args.address or address_from_environment()) as queues:
        queues.stop_on_signals()
        for message in queues.consume(args.inbox):
            with message:
                row = values(message)
                try:
                    with database:  # one transaction
                        if database.execute("INSERT OR IGNORE INTO mtaq_seen VALUES (:id)", row).rowcount:
                            database.execute(args.insert, row)
                        database.execute(PRUNE_SEEN)
                        database.execute(args.delete)
                except (sqlite3.OperationalError, sqlite3.ProgrammingError) as error:  # locked, full, wrong SQL
                    sys.exit(f"{error}; the message stays queued")


if __name__ == "__main__":
    main()
