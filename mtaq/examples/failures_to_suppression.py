"""Suppress hard-bounced recipients. Entries expire, because servers sometimes reject valid addresses by mistake.

The script reads delivery results rather than inbound bounces, which can be forged. Unlike
``feedback-suppress``, it cannot tell which recipients are local.
"""

import argparse
import csv
import io
import os
import subprocess
import sys

from mtaq.client.sync import Message, address_from_environment, connect
from mtaq.deliver.senders import is_trusted
from mtaq.feedback.records import Feedback, SentMail, find_addresses, normalize_recipient
from mtaq.feedback.suppress import decide_suppression
from mtaq.launcher import build_command
from mtaq.model.times import utc_now


def is_gone(message: Message) -> bool:
    """Return whether delivery failed because the mailbox does not exist, by the rules of ``feedback-suppress``.

    Addresses that contain wildcard characters are excluded, because suppressing one would also suppress others.
    """
    last_result, recipient = message["results"][-1], message.recipient
    is_rejected = last_result.get("state") in ("rcptto", "data", "message") and last_result.get("code", 0) >= 500
    if not is_rejected or "@" not in recipient or {"*", "?"} & set(recipient):
        return False
    mail = SentMail(
        message_id="",
        copy_id="",
        recipient=recipient,
        address=normalize_recipient(recipient),
        envelope=message.get("envelope") or "",
        is_trusted=is_trusted(message),
        has_own_smarthost=bool(message.get("smarthost")),
    )
    text, status, category = last_result.get("description", ""), last_result.get("status"), last_result.get("category")
    bounce = Feedback("bounce", text, last_result["code"], status, category, tuple(find_addresses(text)))
    return decide_suppression(mail, bounce, utc_now()) is not None


def suppress(gone: list[Message], expires: str, config: list[str]) -> None:
    """Run ``mtaq suppress import``, shielded from Ctrl-C. If it fails, exit and leave the messages queued."""
    rows = [(message.recipient, f"bad-mailbox {message['results'][-1].get('status', '')}".strip()) for message in gone]
    table = io.StringIO()
    csv.writer(table).writerows([("pattern", "reason"), *rows])
    command = build_command("mtaq", "suppress", "import", *config, f"--expires={expires}", "-")
    # In a new session, Ctrl-C does not interrupt the command.
    process = subprocess.run(command, input=table.getvalue().encode(), check=False, start_new_session=True)
    if process.returncode == os.EX_DATAERR:
        raise ValueError("the suppression list rejected an address")
    if process.returncode:
        sys.exit(process.returncode)


def main() -> None:
    """Read failures until stopped."""
    parser = argparse.ArgumentParser(description="Add hard-bounced recipients to the suppression list.")
    parser.add_argument("--expires", default="90d", help="lifetime of each suppression (default: %(default)s)")
    parser.add_argument("--config", help="mtaq's configuration file (default: /etc/mtaq/mtaq.conf)")
    parser.add_argument("--address", help="amqp://… or embedded:///…; default: MTAQ_RABBITMQ_ADDRESS (or …_FILE)")
    parser.add_argument("--queue", default="failure", help="the rabbitmq-failure queue (default: %(default)s)")
    args = parser.parse_args()
    config = [f"--config={args.config}"] if args.config else []
    with connect(args.address or address_from_environment()) as queues:
        queues.stop_on_signals()
        for batch in queues.consume(args.queue, batch=1000):
            with batch:
                if gone := [message for message in batch if is_gone(message)]:
                    suppress(gone, args.expires, config)


if __name__ == "__main__":
    main()
