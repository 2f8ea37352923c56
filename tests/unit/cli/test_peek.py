"""Human-readable display of queued messages."""

from __future__ import annotations

import json

import pytest

from mtaq.broker.embedded.scan import EmbeddedScannedMessage
from mtaq.cli.queue.command import format_message


def render(body: object, *, whole: bool = False, delay_s: float = 0.0, **headers: str) -> str:
    raw = body if isinstance(body, bytes) else json.dumps(body).encode()
    return format_message(EmbeddedScannedMessage("outbox", 0, raw, "", "", "", headers, delay_s), full=whole)


def test_shows_decoded_subject_text_and_delivery_state() -> None:
    content = (
        "From: =?utf-8?q?J=C3=BCrgen?= <j@example.org>\r\nSubject: =?utf-8?b?R3LDvMOfZQ==?=\r\n"
        "Content-Type: text/html; charset=utf-8\r\nContent-Transfer-Encoding: quoted-printable\r\n\r\n"
        "<style>p {}</style><p>sch=C3=B6n &amp; gut</p>\r\n"
    )
    message = {
        "recipient": "bob@example.com", "received": "2026-03-01 12:00:00", "mime": content,
        "results": [{"code": 451, "description": "greylisted"}],
    }  # fmt: skip
    found = render(message, delay_s=600, reason="no route")
    for words in (
        "Grüße",
        "Jürgen",
        "schön & gut",
        "bob@example.com",
        "2026-03-01",
        "greylisted",
        "no route",
        "10 min",
    ):
        assert words in found
    assert "{}" not in found


@pytest.mark.parametrize(
    "body",
    [
        b"\xff\x1b[2J",
        [],
        {"mime": 5},
        {"mime": {"html": "<b>x\x1b"}},
        {"mime": "Subject: \x1b]0;x\x07\r\n\r\n\x1b"},
        {"results": [3], "refused": 1, "connection": [], "extracted": 2, "recipient": {}},
        {"mime": "Content-Type: x/\x00;;=\r\n"},
        {"recipient": "\x1b[31m", "mime": "Content-Type: text/plain; charset=nothing\r\n\r\n\x1b"},
    ],
)
def test_malformed_message_is_shown_without_control_characters(body: object) -> None:
    found = render(body)
    assert found
    assert found.replace("\n", "").isprintable()


def test_long_text_is_truncated_unless_full_is_requested() -> None:
    body = {"mime": "Subject: x\r\n\r\n" + "a word\r\n" * 50}
    assert render(body).count("a word") < 20
    assert render(body, whole=True).count("a word") == 50
