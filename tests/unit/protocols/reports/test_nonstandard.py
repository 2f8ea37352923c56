"""Nonstandard bounces and VERP addresses."""

from __future__ import annotations

import builtins
from collections.abc import Iterator
from typing import Any

import pytest

from mtaq.model.address import Address
from mtaq.protocols.reports import may_be_report, nonstandard
from mtaq.protocols.reports.verp import decode_verp_recipient
from tests.unit.protocols.reports.mails import dsn_mail, read

QMAIL = (
    b"From: MAILER-DAEMON@mx.remote.example\r\nTo: bounces@local.example\r\nSubject: failure notice\r\n\r\n"
    b"Hi. This is the qmail-send program at mx.remote.example.\r\nI'm afraid I wasn't able to deliver.\r\n\r\n"
    b"<gone@remote.example>:\r\nThis address no longer accepts mail.\r\n\r\n--- Below this line\r\n"
)
IN_WORDS = b"From: Mail Delivery <postmaster@remote.example>\r\nSubject: Oh\r\n\r\nIt did not work.\r\n"
VERP = Address("bounces+gone+list=remote.example", "local.example")


@pytest.fixture(autouse=True)
def _fresh() -> Iterator[None]:
    """Detect the optional package again in each test."""
    nonstandard._load_scanner.cache_clear()
    yield
    nonstandard._load_scanner.cache_clear()


def test_nonstandard_bounce_is_recognized_by_flufl_bounce() -> None:
    assert read(QMAIL, "") == {
        "type": "dsn",
        "recipients": [{"final-recipient": "gone@remote.example", "action": "failed"}],
        "recognised-by": "flufl.bounce",
    }


def test_bounce_text_from_ordinary_sender_is_not_a_report() -> None:
    content = QMAIL.replace(b"MAILER-DAEMON@", b"joe@")
    assert not may_be_report(content, "joe@remote.example")
    assert read(content, "joe@remote.example") is None
    assert read(QMAIL, "joe@remote.example") is not None


def test_only_verp_is_used_without_flufl_bounce(monkeypatch: pytest.MonkeyPatch) -> None:
    real = builtins.__import__

    def without(name: str, *arguments: Any, **named: Any) -> Any:
        if name.startswith("flufl"):
            raise ImportError(name)
        return real(name, *arguments, **named)

    monkeypatch.setattr(builtins, "__import__", without)
    assert read(QMAIL, "") is None
    report = read(QMAIL, "", recipient=VERP)
    assert report is not None
    assert report["recognised-by"] == "verp"


def test_verp_address_identifies_recipient_of_unparsable_bounce() -> None:
    assert read(IN_WORDS, "") is None
    assert read(IN_WORDS, "", recipient=Address("bounces", "local.example")) is None
    assert read(IN_WORDS, "", recipient=VERP) == {
        "type": "dsn",
        "recipients": [{"final-recipient": "gone+list@remote.example"}],
        "recognised-by": "verp",
        "verp": "gone+list@remote.example",
    }


def test_out_of_office_reply_is_not_a_bounce() -> None:
    absent = b"From: joe@remote.example\r\nAuto-Submitted: auto-replied\r\n\r\nI am away.\r\n"
    assert read(absent, "", recipient=VERP) is None
    assert read(absent.replace(b"joe@", b"postmaster@"), "", recipient=VERP) is None


def test_standard_dsn_also_includes_verp_recipient() -> None:
    report = read(dsn_mail(), "", recipient=VERP)
    assert report is not None
    assert report["verp"] == "gone+list@remote.example"
    assert report["recipients"][0]["final-recipient"] == "gone@remote.example"


@pytest.mark.parametrize(
    ("local_part", "recipient"),
    [
        ("bounces+ada=example.com", "ada@example.com"),
        ("b+a.d-a+x=mail.example.co.uk", "a.d-a+x@mail.example.co.uk"),
        ("list-return-17-ada=example.com", "ada@example.com"),
        ("LIST-RETURN-17-ada=example.com", "ada@example.com"),
        ("bounces+ada", None),
        ("ada=example.com", None),
        ("bounces+ada=localhost", None),
        ("bounces+a=b=example.com", None),
        ("bounces+=example.com", None),
        ("+ada=example.com", None),
        ("bounces+" + "a" * 70 + "=example.com", None),
    ],
)
def test_decodes_both_common_verp_forms(local_part: str, recipient: str | None) -> None:
    assert decode_verp_recipient(Address(local_part, "local.example")) == recipient


def test_hostile_bounce_neither_raises_nor_logs(caplog: pytest.LogCaptureFixture) -> None:
    for text in (b"\xff\xfe" * 3000, b"<" * 40_000, b"Your message\r\n" * 3000, b"=?x?q?" * 900, b"\0" * 9000):
        for head in (b"", b"From: MAILER-DAEMON@x\r\nContent-Type: multipart/mixed; boundary=\xff\r\n\r\n"):
            read(head + QMAIL[:60] + b"\r\n\r\n" + text, "")
            read(head + text, "")
    assert caplog.records == []


@pytest.mark.parametrize(
    "header",
    [
        b"From: ann@remote.example\r\nAuto-Submitted: auto-replied",
        b"From: ann@remote.example\r\nAuto-Submitted: auto-generated",
        b"From: ann@remote.example\r\nX-Autoreply: yes",
        b"From: ann@remote.example\r\nPrecedence: auto_reply",
        b"From: ann@remote.example\r\nSubject: Out of Office: Spring",
        b"From: postmaster@remote.example\r\nSubject: Automatic reply: Spring",
    ],
)
def test_auto_reply_that_names_a_colleague_is_not_a_bounce(header: bytes) -> None:
    text = b"\r\n\r\nI have left the company. Please resend your message to:\r\n\r\nsales@remote.example\r\n"
    assert read(header + text, "", recipient=VERP) is None


@pytest.mark.parametrize("author", [b"MAILER-DAEMON@", b"Server\r\n <MAILER-DAEMON@"])
def test_bounce_from_a_daemon_may_be_marked_as_auto_replied(author: bytes) -> None:
    report = read(b"Auto-Submitted: auto-replied\r\n" + QMAIL.replace(b"MAILER-DAEMON@", author), "")
    assert report["recipients"] == [{"final-recipient": "gone@remote.example", "action": "failed"}]
