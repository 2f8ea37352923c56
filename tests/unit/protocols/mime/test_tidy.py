"""Removing private headers such as Bcc, and adding missing ones."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mime.headers import find_special_headers
from mtaq.protocols.mime.received import build_missing_headers
from mtaq.protocols.mime.tidy import HIDDEN_HEADERS, remove_hidden_headers

NOW = datetime(2026, 5, 1, 5, 59, 58, 123456, tzinfo=UTC)


def missing(content: bytes) -> dict[str, bytes]:
    return build_missing_headers(content, find_special_headers(content), now=NOW, message_id="1@mx.test")


def test_received_and_bcc_headers_are_found_only_in_header_section() -> None:
    content = b"Received: a\r\nRECEIVED : b\r\n x\r\nX-Received: c\r\nBcC: d\r\nA: Received:\r\n\r\nReceived: e\r\n"
    assert find_special_headers(content) == [b"received", b"received", b"bcc"]
    assert find_special_headers(b"") == []


def test_received_headers_are_counted_only_near_start_of_huge_header_section() -> None:
    padding = b"X-Padding: " + b"x" * 100 + b"\r\n"
    hops = b"Received: from a by b\r\n" * 60
    assert find_special_headers(hops + padding * 20_000 + b"\r\n").count(b"received") == 60
    assert b"received" not in find_special_headers(padding * 20_000 + hops + b"\r\n")


def test_mq_and_authentication_results_headers_are_always_detected() -> None:
    """In a header section too large to scan, they are assumed to be present."""
    orders, results = b"x-mq-", b"authentication-results"
    for content in (b"X-MQ-Tag: a\r\n\r\n", b"A: b\nx-Mq-no field\n\n"):
        assert find_special_headers(content) == [orders]
    assert find_special_headers(b"Authentication\x00-Results\x01: a\r\n\r\n") == [b"", results]
    assert find_special_headers(b"A: b\r\n\r\nX-MQ-Tag: a\r\nAuthentication-Results: a\r\n") == []
    assert set(find_special_headers(b"X-Padding: x\r\n" * 100_000 + b"\r\n")) >= {orders, results}


@pytest.mark.parametrize("name", [b"Bcc", b"BCC ", b"resent-bcc", b"Content-Length", b"Return-Path"])
def test_private_headers_such_as_bcc_are_removed_with_continuation_lines(name: bytes) -> None:
    field = name + b": eve@example.net,\r\n\tmallory@example.net\r\n"
    content = field + b"To: bob\r\n" + field + b"X-Bcc: stays\r\n" + field + b"\r\n" + field
    assert remove_hidden_headers(content) == b"To: bob\r\nX-Bcc: stays\r\n\r\n" + field


@given(st.binary(max_size=300))
def test_no_private_header_such_as_bcc_remains_in_arbitrary_content(content: bytes) -> None:
    assert HIDDEN_HEADERS.isdisjoint(find_special_headers(remove_hidden_headers(content)))


def test_date_and_message_id_are_added_only_if_missing() -> None:
    assert missing(b"Subject: x\r\n\r\nDate: body\r\n") == {
        "date": b"Date: Fri, 01 May 2026 05:59:58 +0000\r\n",
        "message-id": b"Message-ID: <1@mx.test>\r\n",
    }
    assert missing(b"DATE : x\r\nmessage-Id: <y>\r\n\r\n") == {}


def test_header_signed_as_absent_is_not_added() -> None:
    """Adding it would break the DKIM signature."""
    signed = b"DKIM-Signature: v=1; bh=x; h=From:\r\n\tMessage-ID : To; b=x\r\nFrom: a\r\n\r\n"
    assert list(missing(signed)) == ["date"]
