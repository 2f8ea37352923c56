"""Send auto-replies for one address, and forward all mail for delivery.

Lists, bounces, other automated mail (RFC 3834) and forged senders get no reply, and each person gets at most one per
``idempotency-ttl``, so two auto-responders cannot loop.
"""

import argparse
import re
from pathlib import Path
from typing import Any

from mtaq.client.sync import Message, address_from_environment, connect
from mtaq.model.text_file import decode
from mtaq.protocols.mime.extract import extracted

#: Signs of automated mail: the start of a header, or an envelope sender in angle brackets.
AUTOMATED = re.compile(
    r"auto-submitted: (?!no\b)|x-auto(reply|respond|-generated)|content-type: multipart/report"
    r"|list-|precedence: .*(bulk|list|junk|auto)|x-auto-response-suppress: .*(all|oof|auto)"
    r"|<>|<(mailer-daemon|owner-|no-?reply)|<.*(-owner|-request|bounces?)(\+.*)?@"
)
PROGRAMS = AUTOMATED  # former name


def answer(message: Message, text: str) -> dict[str, Any] | None:
    """Return the auto-reply to *message*, or ``None`` if it is automated or not addressed to the recipient."""
    mail = extracted(message.content, message.envelope, message.recipient)
    evidence = [f"<{message.envelope}>", *(f"{name}: {value}" for name, value in mail["headers"].items())]
    checks = {check.get(name) for check in message.get("checks", []) for name in ("spf", "dmarc", "spam")}
    is_named = message.recipient.lower() in [address.lower() for address in mail["to"] + mail["cc"]]
    if not is_named or checks & {"fail", "spam"} or any(AUTOMATED.match(line.lower()) for line in evidence):
        return None
    fields = {"Auto-Submitted": "auto-replied"}
    if "message-id" in mail:
        fields |= dict.fromkeys(("In-Reply-To", "References"), mail["message-id"])
    subject = "Auto: " + " ".join(mail.get("subject", "").split())
    mime = {"from": message.recipient, "subject": subject, "text": text, "headers": fields}
    return {"recipient": message.envelope, "mime": mime, "idempotency-key": f"autoreply {message.recipient.lower()}"}


def main() -> None:
    """Reply and forward until stopped."""
    parser = argparse.ArgumentParser(description="Send auto-replies for one address, and forward all mail.")
    parser.add_argument("recipient", help="the address whose mail is answered")
    parser.add_argument("text", type=Path, help="file with the text of the reply")
    parser.add_argument("--address", help="amqp://… or embedded:///…; default: MTAQ_RABBITMQ_ADDRESS (or …_FILE)")
    parser.add_argument("--inbox", default="inbox", help="queue to consume (default: %(default)s)")
    parser.add_argument("--outbox", default="outbox", help="queue to publish to (default: %(default)s)")
    args = parser.parse_args()
    text = decode(args.text.read_bytes())
    with connect(args.address or address_from_environment()) as queues:
        queues.stop_on_signals()
        for message in queues.consume(args.inbox):
            with message:
                if message.recipient.lower() == args.recipient.lower() and (reply := answer(message, text)):
                    queues.publish(args.outbox, reply)
                message.forward(args.outbox)


if __name__ == "__main__":
    main()
