"""Building outbox messages from Python email objects."""

from __future__ import annotations

import email
import email.policy
from datetime import UTC, datetime
from email.header import Header
from email.message import EmailMessage
from email.mime.text import MIMEText

import pytest

from mtaq.client.mail import build_outbox_messages
from mtaq.client.testing import make_message


def test_legacy_mimetext_with_non_ascii_names_keeps_addresses_readable() -> None:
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


LONG_HEADERS = {
    "List-Unsubscribe": f"<https://news.example.org/u/{'5f3a9c' * 20}?a=1>, <mailto:{'u' * 80}@example.org>",
    "References": " ".join(f"<{number}{'a' * 90}@example.org>" for number in range(15)),
    "In-Reply-To": f"<{'b' * 90}@example.org>",
    "Message-ID": f"<{'c' * 90}@example.org>",
    "X-Token": "d" * 75,
}


def check_literal_headers(content):
    parsed = email.message_from_bytes(content)  # decodes nothing
    assert {name: parsed[name].replace("\r\n", "") for name in LONG_HEADERS} == LONG_HEADERS
    assert max(map(len, content.splitlines())) <= 998


@pytest.mark.parametrize("is_parsed", [False, True])
def test_send_does_not_encode_long_ascii_headers(is_parsed):
    mail = EmailMessage()
    if is_parsed:
        source = "".join(f"{name}: {value}\n" for name, value in LONG_HEADERS.items()).replace("> <", ">\n <")
        mail = email.message_from_string(source + "\n", policy=email.policy.default)
    else:
        for name, value in LONG_HEADERS.items():
            mail[name] = value
    mail["From"], mail["To"], mail["Subject"] = "Jörg <a@example.org>", "b@example.net", "Grüße " * 30
    mail.set_content("hello")
    [sent] = build_outbox_messages(mail, None, None, {}, now=datetime(2026, 3, 1, tzinfo=UTC), random_bytes=bytes(16))
    check_literal_headers(sent["mime"].encode("ascii"))
    assert email.message_from_string(sent["mime"], policy=email.policy.default)["Subject"] == mail["Subject"]


def test_editing_a_message_does_not_encode_long_ascii_headers():
    source = f"To: b@example.net\nReferences: {LONG_HEADERS['References']}\n\nhello".replace("> <", ">\n <")
    message = make_message(source.encode())
    mail = message.email()
    for name in LONG_HEADERS.keys() - {"References"}:
        mail[name] = LONG_HEADERS[name]
    check_literal_headers(mail.as_bytes())
    check_literal_headers(mail.as_string().encode())
