"""Fields that nobody is to read, and fields that are missing."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.mime.headers import find_special_headers
from mtaq.mime.received import build_missing_headers
from mtaq.mime.tidy import HIDDEN_HEADERS, remove_hidden_headers

NOW = datetime(2026, 5, 1, 5, 59, 58, 123456, tzinfo=UTC)


def missing(content: bytes) -> dict[str, bytes]:
    return build_missing_headers(content, find_special_headers(content), now=NOW, message_id="1@mx.test")


def test_noted_names() -> None:
    """Fields of the header section count, in any spelling; other fields and the body do not."""
    content = b"Received: a\r\nRECEIVED : b\r\n x\r\nX-Received: c\r\nBcC: d\r\nA: Received:\r\n\r\nReceived: e\r\n"
    assert find_special_headers(content) == [b"received", b"received", b"bcc"]
    assert find_special_headers(b"") == []


def test_hops_are_counted_at_the_top() -> None:
    """A loop shows at the top, where each host adds its field; what is far below it is not looked at."""
    padding = b"X-Padding: " + b"x" * 100 + b"\r\n"
    hops = b"Received: from a by b\r\n" * 60
    assert find_special_headers(hops + padding * 20_000 + b"\r\n").count(b"received") == 60
    assert b"received" not in find_special_headers(padding * 20_000 + hops + b"\r\n")


def test_what_nobody_may_forge_is_noted_in_any_disguise() -> None:
    """Orders and results count wherever they may stand; below the top of a huge section they are taken for granted."""
    orders, results = b"x-mq-", b"authentication-results"
    for content in (b"X-MQ-Tag: a\r\n\r\n", b"A: b\nx-Mq-no field\n\n"):
        assert find_special_headers(content) == [orders]
    assert find_special_headers(b"Authentication\x00-Results\x01: a\r\n\r\n") == [b"", results]
    assert find_special_headers(b"A: b\r\n\r\nX-MQ-Tag: a\r\nAuthentication-Results: a\r\n") == []
    assert set(find_special_headers(b"X-Padding: x\r\n" * 100_000 + b"\r\n")) >= {orders, results}


@pytest.mark.parametrize("name", [b"Bcc", b"BCC ", b"resent-bcc", b"Content-Length", b"Return-Path"])
def test_hidden_fields_are_taken_out_whole(name: bytes) -> None:
    """With their folded lines, wherever they stand; the rest stays byte for byte, the body too."""
    field = name + b": eve@example.net,\r\n\tmallory@example.net\r\n"
    content = field + b"To: bob\r\n" + field + b"X-Bcc: stays\r\n" + field + b"\r\n" + field
    assert remove_hidden_headers(content) == b"To: bob\r\nX-Bcc: stays\r\n\r\n" + field


@given(st.binary(max_size=300))
def test_any_bytes(content: bytes) -> None:
    """Nothing hidden is left in any octets."""
    assert HIDDEN_HEADERS.isdisjoint(find_special_headers(remove_hidden_headers(content)))


def test_missing_fields() -> None:
    """Only what is not there, in any spelling, is written."""
    assert missing(b"Subject: x\r\n\r\nDate: body\r\n") == {
        "date": b"Date: Fri, 01 May 2026 05:59:58 +0000\r\n",
        "message-id": b"Message-ID: <1@mx.test>\r\n",
    }
    assert missing(b"DATE : x\r\nmessage-Id: <y>\r\n\r\n") == {}


def test_a_signature_over_a_missing_field_stays_whole() -> None:
    """A field that is signed as not being there is not written."""
    signed = b"DKIM-Signature: v=1; bh=x; h=From:\r\n\tMessage-ID : To; b=x\r\nFrom: a\r\n\r\n"
    assert list(missing(signed)) == ["date"]
