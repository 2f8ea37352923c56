"""Save received messages in a Maildir, acknowledging each one after its file is synced to disk.

A redelivered message is saved again under the same name. Runs until SIGINT or SIGTERM, then exits 0.
"""

from __future__ import annotations

import argparse
import hashlib
import os
from pathlib import Path

from mtaq.client import Message
from mtaq.client.sync import address_from_environment, connect


def file_name(message: Message) -> str:
    """Return a unique name that is the same on every redelivery."""
    identity = message.get("message-id") or message.origin or message.consumed.body.decode()
    return hashlib.sha256(f"{identity}\n{message.recipient}".encode()).hexdigest()[:40]


def write(maildir: Path, name: str, content: bytes) -> None:
    """Save a message durably: write and sync it in ``tmp``, then move it to ``new`` and sync that directory."""
    with (maildir / "tmp" / name).open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    (maildir / "tmp" / name).rename(maildir / "new" / name)
    directory = os.open(maildir / "new", os.O_RDONLY | os.O_DIRECTORY)
    os.fsync(directory)
    os.close(directory)


def main() -> None:
    """Write messages until stopped."""
    parser = argparse.ArgumentParser(description="Save messages from the inbox queue in a Maildir.")
    parser.add_argument("--maildir", type=Path, required=True, help="the directory; created if missing")
    parser.add_argument("--address", help="amqp://… or embedded:///…; default: MTAQ_RABBITMQ_ADDRESS (or …_FILE)")
    parser.add_argument("--inbox", default="inbox", help="queue to consume (default: %(default)s)")
    args = parser.parse_args()
    os.umask(0o077)
    for part in ("tmp", "new", "cur"):
        (args.maildir / part).mkdir(mode=0o700, parents=True, exist_ok=True)
    with connect(args.address or address_from_environment()) as queues:
        queues.stop_on_signals()
        for message in queues.consume(args.inbox):
            with message:
                write(args.maildir, file_name(message), message.content)


if __name__ == "__main__":
    main()
