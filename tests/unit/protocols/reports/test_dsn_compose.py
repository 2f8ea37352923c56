"""Composing delivery status notifications."""

from __future__ import annotations

import email
import email.policy
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from email.message import EmailMessage, Message
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.identity import transaction_id
from mtaq.protocols.mime.headers import iter_fields
from mtaq.protocols.reports import parse_report
from mtaq.protocols.reports.dsn_compose import MAX_RETURN_BYTES, MAX_RETURN_HEADER_BYTES, compose_dsn, needs_smtputf8
from mtaq.protocols.reports.dsn_input import DsnType, OriginalMessage, RecipientStatus

NOW = datetime(2026, 3, 1, 12, 0, 30, 999, tzinfo=UTC)
OUR_ID = transaction_id("relay1", now=NOW, random_bytes=bytes(range(16)))
CONTENT = (
    f"Received: from laptop by relay1.example.org with ESMTP\r\n\tid {OUR_ID}; x\r\n"
    "From: ada@example.org\r\nTo: gone@remote.example\r\nSubject: =?utf-8?q?caf=C3=A9?=\r\n"
    "Message-ID: <orig@example.org>\r\n\r\nhello\r\n.\r\n"
).encode()
ORIGINAL = OriginalMessage(
    envelope="ada@example.org",
    content=CONTENT,
    envelope_id="QQ314159",
    arrived_at=datetime(2026, 3, 1, 9, tzinfo=UTC),
    received_from="laptop.example.org",
)
FAILED = RecipientStatus(
    recipient="gone@remote.example",
    action="failed",
    status="5.1.1",
    original_recipient="rfc822;Gone@remote.example",
    diagnostic="550 5.1.1 no such user",
    remote_mta="mail.remote.example",
    last_attempt_at=NOW,
)
DELAYED = replace(FAILED, action="delayed", status="4.2.2", diagnostic=None, will_retry_until=NOW + timedelta(days=1))


def compose(
    kind: DsnType = "failure", original: OriginalMessage = ORIGINAL, *recipients: RecipientStatus, **options: Any
) -> bytes:
    """Compose a DSN, by default for one failed recipient, and assert that its lines are valid."""
    content = compose_dsn(
        kind, original, recipients or (FAILED,), hostname="relay1.example.org",
        sender="MAILER-DAEMON@relay1.example.org", unique_id="relay1.7", now=NOW, **options,
    )  # fmt: skip
    for line in content.split(b"\r\n"):
        assert len(line) <= 998
        assert b"\r" not in line
        assert b"\n" not in line
        assert b"\0" not in line
    return content


def parsed(content: bytes) -> tuple[Message, list[Message]]:
    """Parse a DSN with Python's email package, and return it with its three parts."""
    message = email.message_from_bytes(content)
    assert message.get_content_type() == "multipart/report"
    assert message.get_param("report-type") == "delivery-status"
    parts = message.get_payload()
    assert isinstance(parts, list)
    assert len(parts) == 3
    assert not message.defects
    return message, parts  # type: ignore[return-value]  # messages, as the type says


def parse_with_mtaq(content: bytes) -> dict[str, Any]:
    """Parse a DSN with mtaq's parser."""
    report = parse_report(content, envelope="")
    assert report is not None
    return report.to_json()


def text_of(content: bytes) -> str:
    """Return the human-readable part as one line."""
    message = email.message_from_bytes(content, policy=email.policy.default)
    part = next(iter(message.iter_parts()))
    assert isinstance(part, EmailMessage)
    return " ".join(str(part.get_content()).split())


def test_composed_dsn_round_trips_through_own_parser() -> None:
    assert parse_with_mtaq(compose()) == {
        "type": "dsn",
        "original-envelope-id": "QQ314159",
        "reporting-mta": "relay1.example.org",
        "received-from-mta": "laptop.example.org",
        "arrival-date": "Sun, 01 Mar 2026 09:00:00 +0000",
        "recipients": [
            {
                "original-recipient": "Gone@remote.example",
                "final-recipient": "gone@remote.example",
                "action": "failed",
                "status": "5.1.1",
                "remote-mta": "mail.remote.example",
                "diagnostic-code": "smtp; 550 5.1.1 no such user",
                "last-attempt-date": "Sun, 01 Mar 2026 12:00:30 +0000",
            }
        ],
        "original": {
            "message-id": "<orig@example.org>",
            "from": "ada@example.org",
            "to": "gone@remote.example",
            "subject": "café",
            "mtaq-id": OUR_ID,
        },
    }


def test_composed_dsn_is_parsed_by_python_email_package() -> None:
    """See RFC 3464 and RFC 3834."""
    message, (text, status, returned) = parsed(compose())
    assert message["From"] == "Mail Delivery System <MAILER-DAEMON@relay1.example.org>"
    assert message["To"] == "<ada@example.org>"
    assert message["Auto-Submitted"] == "auto-replied"
    assert message["Message-ID"] == "<relay1.7@relay1.example.org>"
    assert message["References"] == message["In-Reply-To"] == "<orig@example.org>"
    assert text.get_content_type() == "text/plain"
    groups = status.get_payload()
    assert groups[0]["Reporting-MTA"] == "dns; relay1.example.org"  # type: ignore[index]  # messages
    assert groups[1]["Final-Recipient"] == "rfc822; gone@remote.example"  # type: ignore[index]  # messages
    assert returned.get_content_type() == "text/rfc822-headers"


def test_composing_a_dsn_is_deterministic() -> None:
    assert compose() == compose()


def test_failure_text_names_recipient_reason_and_message() -> None:
    text = text_of(compose())
    for expected_text in (
        "could not be delivered",
        "permanent failure",
        "gone@remote.example",
        "This mailbox does not exist",
        "mail.remote.example said: 550 5.1.1 no such user",
        "Subject: café",
        "2026-03-01 09:00 UTC",
    ):
        assert expected_text in text


def test_delay_notification_states_retry_deadline() -> None:
    content = compose("delay", ORIGINAL, DELAYED)
    assert parse_with_mtaq(content)["recipients"][0]["will-retry-until"] == "Mon, 02 Mar 2026 12:00:30 +0000"
    assert "do not need to resend" in text_of(content)
    assert "2026-03-02 12:00 UTC" in text_of(content)
    assert "mailbox is full" in text_of(content)


@pytest.mark.parametrize(
    ("action", "expected_text"),
    [
        ("delivered", "Delivered to the recipient's mailbox"),
        ("relayed", "Relayed to mail.remote.example"),
        ("expanded", "Forwarded"),
    ],
)
def test_success_notification_distinguishes_delivered_from_relayed(action: Any, expected_text: str) -> None:
    content = compose("success", ORIGINAL, replace(FAILED, action=action, status="2.0.0"))
    assert parse_with_mtaq(content)["recipients"][0]["action"] == action
    assert expected_text in text_of(content)
    assert (b"Subject: Your message was delivered\r\n" in content) is (action == "delivered")


def test_local_failure_has_explanation_but_no_diagnostic_code() -> None:
    reason = "no host took it before 2026-03-01 12:00 UTC"
    own = replace(FAILED, diagnostic=None, remote_mta=None, status="5.4.7", explanation=reason)
    content = compose("failure", ORIGINAL, own)
    assert "diagnostic-code" not in parse_with_mtaq(content)["recipients"][0]
    assert reason in text_of(content)


def test_each_recipient_gets_its_own_field_group() -> None:
    others = [replace(FAILED, recipient=f"r{number}@remote.example") for number in range(50)]
    content = compose("failure", ORIGINAL, *others)
    assert [one["final-recipient"] for one in parse_with_mtaq(content)["recipients"]] == [
        one.recipient for one in others
    ]
    assert "the recipients below" in text_of(content)


def returned(content: bytes) -> tuple[str, bytes]:
    """Return the type and content of the returned part."""
    part = parsed(content)[1][2]
    start = content.index(part.as_bytes().partition(b"\n\n")[2][:20].replace(b"\n", b"\r\n"), content.index(b"rfc822"))
    return part.get_content_type(), content[start : content.rindex(b"\r\n--=_")]


def test_full_message_is_returned_only_on_failure_with_ret_full() -> None:
    """See RFC 3461 §4.3."""
    full = replace(ORIGINAL, ret="FULL")
    header = CONTENT.partition(b"\r\n\r\n")[0] + b"\r\n"
    assert returned(compose("failure", full)) == ("message/rfc822", CONTENT)
    assert returned(compose("failure", ORIGINAL)) == ("text/rfc822-headers", header)
    assert returned(compose("delay", full, DELAYED)) == ("text/rfc822-headers", header)
    success = replace(FAILED, action="delivered", status="2.1.5")
    assert returned(compose("success", full, success)) == ("text/rfc822-headers", header)


@pytest.mark.parametrize(
    "body",
    [b"x" * 80 + b"\r\n", b"bare \r here\r\n", b"nul \0 here\r\n", b"x" * 999 + b"\r\n"],
    ids=["too large", "bare CR", "NUL", "long line"],
)
def test_large_or_binary_message_is_returned_as_headers_only(body: bytes) -> None:
    limit = MAX_RETURN_BYTES if len(body) != 82 else len(CONTENT) + 81
    full = replace(ORIGINAL, ret="FULL", content=CONTENT + body)
    assert returned(compose("failure", full, max_return_bytes=limit))[0] == "text/rfc822-headers"


def test_returned_headers_are_truncated_at_header_boundary() -> None:
    fields_ = b"".join(b"X-Field-%d: %s\r\n\t%s\r\n" % (number, b"x" * 50, b"y" * 50) for number in range(2000))
    kind, raw = returned(compose("failure", replace(ORIGINAL, content=CONTENT[:80] + b"\r\n" + fields_ + b"\r\n")))
    assert kind == "text/rfc822-headers"
    assert MAX_RETURN_HEADER_BYTES - 500 < len(raw) <= MAX_RETURN_HEADER_BYTES
    assert raw.endswith(b"y" * 50 + b"\r\n")


def test_returned_message_is_normalized_to_crlf() -> None:
    full = replace(ORIGINAL, ret="FULL", content=CONTENT.replace(b"\r\n", b"\n"))
    assert returned(compose("failure", full)) == ("message/rfc822", CONTENT)


def test_returned_8bit_content_is_labelled_8bit() -> None:
    full = replace(ORIGINAL, ret="FULL", content=CONTENT + b"\xff\xfe\r\n")
    message, parts = parsed(compose("failure", full))
    assert message["Content-Transfer-Encoding"] == parts[2]["Content-Transfer-Encoding"] == "8bit"
    assert parts[0]["Content-Transfer-Encoding"] == "quoted-printable"
    assert not needs_smtputf8(full, [FAILED])


UTF8 = replace(FAILED, recipient="幸@remote.example", original_recipient="utf-8;幸\\+@remote.example", status="5.6.7")


def test_smtputf8_sender_gets_internationalized_dsn() -> None:
    """See RFC 6533."""
    original = replace(ORIGINAL, smtputf8=True, envelope="ädä@example.org", ret="FULL")
    assert needs_smtputf8(original, [UTF8])
    content = compose("failure", original, UTF8)
    kinds = [part.get_content_type() for part in parsed(content)[1]]
    assert kinds == ["text/plain", "message/global-delivery-status", "message/global"]
    assert "Final-Recipient: utf-8; 幸@remote.example\r\n".encode() in content
    assert "To: <ädä@example.org>\r\n".encode() in content
    assert parse_with_mtaq(content)["recipients"][0]["final-recipient"] == "幸@remote.example"
    assert compose("delay", original, replace(UTF8, action="delayed")).count(b"message/global-headers") == 1


def test_non_ascii_addresses_are_escaped_without_smtputf8() -> None:
    assert not needs_smtputf8(ORIGINAL, [UTF8])
    content = compose("failure", ORIGINAL, UTF8)
    assert content.isascii()
    assert b"Original-Recipient: utf-8; \\x{5E78}\\x{5C}\\x{2B}@remote.example\r\n" in content
    recipient = parse_with_mtaq(content)["recipients"][0]
    assert recipient["final-recipient"] == "幸@remote.example"
    assert recipient["original-recipient"] == "幸\\+@remote.example"
    assert "幸@remote.example" in text_of(content)


def test_ascii_addresses_need_no_smtputf8() -> None:
    assert not needs_smtputf8(replace(ORIGINAL, smtputf8=True), [FAILED])


def test_null_sender_or_mismatched_recipients_raise() -> None:
    """See RFC 3464 §2."""
    with pytest.raises(ValueError, match="null sender"):
        compose("failure", replace(ORIGINAL, envelope=""))
    for kind, recipient in (("failure", DELAYED), ("delay", FAILED), ("success", FAILED)):
        with pytest.raises(ValueError, match="needs recipients"):
            compose(kind, ORIGINAL, recipient)  # type: ignore[arg-type]  # one of the kinds
    with pytest.raises(ValueError, match="needs recipients"):
        compose_dsn("failure", ORIGINAL, [], hostname="x", sender="x@y", unique_id="1", now=NOW)


HOSTILE = "x\r\nBcc: eve@example.net\r\n\r\n--=_0.relay1.7\r\n\u2028\u202e\0" + "y" * 5000


def test_hostile_values_cannot_inject_headers_or_parts() -> None:
    original = replace(
        ORIGINAL, envelope_id=HOSTILE, received_from=HOSTILE, content=f"Subject: {HOSTILE[:20]}\r\n".encode() + CONTENT
    )
    hostile = replace(FAILED, diagnostic=HOSTILE, remote_mta=HOSTILE, original_recipient=f"rfc822;{HOSTILE}",
                      explanation=HOSTILE, status=HOSTILE)  # fmt: skip
    content = compose("failure", original, hostile)
    message, _ = parsed(content)
    assert message["Bcc"] is None
    assert [field.name for field in iter_fields(content)].count(b"To") == 1
    assert len(parse_with_mtaq(content)["recipients"]) == 1
    assert len(text_of(content)) < 8000
    assert "\u202e" not in text_of(content)


def test_boundary_never_occurs_in_returned_message() -> None:
    guessed = b"".join(b"--=_%d.relay1.7\r\n" % number for number in range(5))
    content = compose("failure", replace(ORIGINAL, ret="FULL", content=CONTENT + guessed))
    assert returned(content) == ("message/rfc822", CONTENT + guessed)


@given(st.binary(max_size=300), st.text(max_size=50), st.text(max_size=50), st.booleans())
def test_arbitrary_input_yields_parsable_dsn(content: bytes, diagnostic: str, address: str, smtputf8: bool) -> None:
    original = replace(ORIGINAL, content=content, ret="FULL", smtputf8=smtputf8)
    one = replace(
        FAILED, diagnostic=diagnostic, recipient=f"{address}@x.example", original_recipient=f"utf-8;{address}"
    )
    assert len(parse_with_mtaq(compose("failure", original, one))["recipients"]) == 1
