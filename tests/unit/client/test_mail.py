"""What the outbox gets for a plain message."""

from __future__ import annotations

import email
import email.policy
from datetime import UTC, datetime
from email.header import Header
from email.mime.text import MIMEText

from mtaq.client.mail import build_outbox_messages


def test_messages_of_pythons_older_classes() -> None:
    """Names beyond ASCII leave the addresses beside them readable, however the field was written."""
    mail = MIMEText("hello")
    mail["Subject"] = "Grüße"
    mail["From"] = "Jörg Müller <a@example.org>"
    mail["To"] = Header("Änn <b@example.net>", "utf-8")
    mail["To"] = "c@example.net"
    found = build_outbox_messages(mail, None, None, {}, now=datetime(2026, 3, 1, tzinfo=UTC), random_bytes=bytes(16))
    assert [(message["envelope"], message["recipient"]) for message in found] == [
        ("a@example.org", "b@example.net"),
        ("a@example.org", "c@example.net"),
    ]
    sent = email.message_from_string(found[0]["mime"], policy=email.policy.default)
    assert (sent["from"], sent["to"]) == ("Jörg Müller <a@example.org>", "Änn <b@example.net>, c@example.net")
    assert mail["From"] == "Jörg Müller <a@example.org>"
