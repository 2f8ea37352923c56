"""Receive replies to application mail at signed addresses, and store them by ticket in an SQLite database.

The application sets ``Reply-To`` to ``reply_address(ticket)``, ``ReplyHook`` rejects forged addresses at RCPT, and this
script stores the replies. All three read the environment variables ``REPLY_DOMAIN`` and ``REPLY_KEY_FILE``.

A valid address proves that the sender has seen the original mail, not who the sender is.
"""

from __future__ import annotations

import argparse
import hashlib
import hmac
import os
import re
import sqlite3
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from mtaq.client.sync import ConfigError, Message, address_from_environment, connect
from mtaq.hooks import Decision, Recipient, accept, reject
from mtaq.protocols.mime.body import Attachment
from mtaq.protocols.mime.extract import extracted
from mtaq.protocols.mime.headers import iter_fields

#: Lowercase, because some mail systems change the case of addresses; short, to fit a local part of 64 characters.
TICKET = r"[a-z0-9_-]{1,36}"
MIN_KEY_BYTES = 24
#: Headers that mark bounces and auto-replies. X-Auto-Response-Suppress does not: Exchange adds it to people's mail too.
AUTOMATIC = re.compile(
    rb"(auto-submitted|x-auto-?(reply|respond(er)?|generated)): (?!(no|false)\s*($|[;(]))"
    rb"|(x-)?precedence: (auto|bulk|junk)|content-type: multipart/report"
)

TABLES = """
CREATE TABLE IF NOT EXISTS replies (id PRIMARY KEY, ticket, received, sender, subject, text, automatic);
CREATE TABLE IF NOT EXISTS attachments (reply REFERENCES replies, filename, type, content);
CREATE INDEX IF NOT EXISTS replies_by_ticket ON replies (ticket);
CREATE INDEX IF NOT EXISTS attachments_by_reply ON attachments (reply);"""


@dataclass(frozen=True)
class ReplyAddresses:
    """Creates and verifies addresses of the form ``reply+TICKET.SIGNATURE@domain``."""

    domain: str
    key: bytes = field(repr=False)

    @classmethod
    def from_environment(cls) -> ReplyAddresses:
        """Read ``REPLY_DOMAIN`` and the key in ``REPLY_KEY_FILE``."""
        domain, file = os.environ.get("REPLY_DOMAIN"), os.environ.get("REPLY_KEY_FILE")
        if not domain or not file:
            raise ConfigError("set the environment variables REPLY_DOMAIN and REPLY_KEY_FILE")
        key = Path(file).read_bytes().strip()
        if len(key) < MIN_KEY_BYTES:
            raise ConfigError(f"the key is shorter than {MIN_KEY_BYTES} bytes; use: openssl rand -hex 32", source=file)
        return cls(domain.lower(), key)

    def address(self, ticket: str | int) -> str:
        """Return the reply address of *ticket*. Raises ``ValueError`` if the ID cannot be part of an address."""
        if not re.fullmatch(TICKET, str(ticket)):
            raise ValueError(f"ticket ID {ticket!r}: expected 1 to 36 lowercase letters, digits, _ or -")
        signature = hmac.digest(self.key, f"reply {ticket}@{self.domain}".encode(), "sha256").hex()[:20]
        return f"reply+{ticket}.{signature}@{self.domain}"

    def ticket(self, address: str) -> str | None:
        """Return the ticket ID in *address*, or ``None`` unless its signature is valid."""
        address = address.lower()
        match = re.match(rf"reply\+({TICKET})\.", address)
        return match[1] if match and hmac.compare_digest(address.encode(), self.address(match[1]).encode()) else None

    def is_reply_address(self, address: str) -> bool:
        """Return whether *address* looks like one of ours, valid or not."""
        local_part, _, domain = address.lower().rpartition("@")
        return domain.rstrip(".") == self.domain and local_part.strip('"').partition("+")[0] == "reply"


def reply_address(ticket: str | int) -> str:
    """Return the ``Reply-To`` address for mail about *ticket*."""
    return ReplyAddresses.from_environment().address(ticket)


class ReplyHook:
    """Rejects forged reply addresses during the SMTP session, so that no bounce is needed."""

    def __init__(self) -> None:
        self._addresses = ReplyAddresses.from_environment()

    async def recipient(self, command: Recipient) -> Decision:
        """Check RCPT TO. Other addresses are left to mtaq's own rules."""
        if self._addresses.is_reply_address(command.recipient) and self._addresses.ticket(command.recipient) is None:
            return reject("no such mailbox", status="5.1.1")
        return accept()


class TicketReply(NamedTuple):
    """A reply as the application sees it. ``automatic`` marks bounces and out-of-office replies."""

    id: str
    ticket: str
    received: str | None
    sender: str
    subject: str
    text: str
    automatic: bool
    attachments: list[Attachment]


def parse_reply(message: Message, ticket: str, *, strip_quotes: bool = False) -> TicketReply:
    """Decode *message*. The text includes any quoted original unless *strip_quotes* is set."""
    content = message.content
    mail = extracted(content, message.envelope, message.recipient)
    header_lines = (b"%b: %b" % header for header in iter_fields(content))
    return TicketReply(
        id=message.get("message-id") or hashlib.sha256(message.consumed.body).hexdigest(),
        ticket=ticket,
        received=message.get("received"),
        sender=mail.get("from", message.envelope),
        subject=mail.get("subject", ""),
        text=message.reply_text if strip_quotes else message.text,
        automatic=not message.envelope or any(AUTOMATIC.match(line.lower()) for line in header_lines),
        attachments=list(message.attachments),
    )


def store(database: sqlite3.Connection, reply: TicketReply) -> None:
    """Store *reply* once, even if it is redelivered. Replace this function to call your application instead."""
    with database:
        if database.execute("INSERT OR IGNORE INTO replies VALUES (?, ?, ?, ?, ?, ?, ?)", reply[:-1]).rowcount:
            rows = [(reply.id, *attachment) for attachment in reply.attachments]
            database.executemany("INSERT INTO attachments VALUES (?, ?, ?, ?)", rows)


def main() -> None:
    """Store replies until stopped."""
    parser = argparse.ArgumentParser(description="Store replies to signed addresses in an SQLite database.")
    parser.add_argument("database", help="the database file; created if missing")
    parser.add_argument("--address", help="amqp://… or embedded:///…; default: MTAQ_RABBITMQ_ADDRESS (or …_FILE)")
    parser.add_argument("--queue", default="replies", help="the rabbitmq-local queue (default: %(default)s)")
    parser.add_argument("--other", default="local", help="queue for other local mail (default: %(default)s)")
    parser.add_argument("--strip-quotes", action="store_true", help="store the text without the quoted original")
    args = parser.parse_args()
    if args.other == args.queue:
        parser.error("--other must differ from --queue")
    addresses = ReplyAddresses.from_environment()
    os.umask(0o077)
    database = sqlite3.connect(args.database, timeout=60)
    database.executescript(TABLES)
    with connect(args.address or address_from_environment()) as queues:
        queues.stop_on_signals()
        queues.declare(args.other)
        for message in queues.consume(args.queue):
            with message:
                ticket = addresses.ticket(message.recipient)  # verified again: not all mail passes the hook
                if ticket is None:
                    message.forward(args.other)
                    continue
                try:
                    store(database, parse_reply(message, ticket, strip_quotes=args.strip_quotes))
                except sqlite3.OperationalError as error:  # locked or full
                    sys.exit(f"{error}; the reply stays queued")


if __name__ == "__main__":
    main()
