"""Message IDs, headers and compression of published messages."""

from __future__ import annotations

import gzip
import itertools
import uuid

import pytest

from mtaq.broker.rabbitmq.content import application_headers, deflate, generate_message_ids, inflate

pytestmark = pytest.mark.compiled


def test_message_ids_are_unique_uuids() -> None:
    ids = [*itertools.islice(generate_message_ids(), 1000), *itertools.islice(generate_message_ids(), 1000)]
    assert len(set(ids)) == 2000
    assert {uuid.UUID(each).version for each in ids} == {4}


def test_application_headers_exclude_broker_headers() -> None:
    table = {
        "traceparent": "t",
        "attempt": 3,
        "kept": True,
        "x-mtaq-reason": "no recipient",
        "x-death": [{"queue": "q"}],
        "x-first-death-queue": "q",
        "x-last-death-reason": "expired",
        "x-delivery-count": 1,
        "bytes": b"x",
        "nothing": None,
        "table": {},
    }
    expected = {"traceparent": "t", "attempt": 3, "kept": True, "x-mtaq-reason": "no recipient"}
    assert application_headers(table) == expected


@pytest.mark.parametrize("body", [b"", b"{}", b"\xff" * 100_000])
def test_compression_round_trips_and_is_deterministic(body: bytes) -> None:
    assert inflate(deflate(body), limit_bytes=len(body)) == body
    assert deflate(body) == deflate(body)


@pytest.mark.parametrize(
    "body",
    [b"", b"{}", gzip.compress(b"abc")[:-1], gzip.compress(b"a" * 1001), b"\x1f\x8b" + b"\0" * 30],
    ids=["empty", "plain", "cut", "beyond the limit", "broken"],
)
def test_invalid_or_oversized_gzip_is_returned_unchanged(body: bytes) -> None:
    assert inflate(body, limit_bytes=1000) == body
