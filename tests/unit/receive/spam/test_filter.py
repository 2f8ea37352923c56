"""Spam filter errors, timeouts and limits."""

from __future__ import annotations

import asyncio

import pytest

from mtaq.protocols.mailauth.spam import SpamResult
from mtaq.receive.spam import filter as module
from mtaq.receive.spam.filter import SpamFilter
from tests.unit.receive.spam.fakes import ORIGIN, Scripted

HAM = SpamResult("ham", "scripted", 1.0, 5.0)


async def scan(engine: Scripted, content: bytes = b"x", timeout_s: float = 5.0) -> tuple[SpamResult, list[str]]:
    errors: list[str] = []
    spam_filter = SpamFilter(
        engine, on_unavailable=lambda name, reason: errors.append(f"{name}: {reason}"), timeout_s=timeout_s
    )
    return await spam_filter.scan(content, ORIGIN), errors


async def test_spam_filter_result_is_passed_through() -> None:
    assert await scan(Scripted(HAM)) == (HAM, [])


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (ConnectionRefusedError(111, "refused"), "scripted: [Errno 111] refused"),
        (TimeoutError(), "scripted: timed out"),
        (RuntimeError("the content"), "scripted: internal error: RuntimeError"),
    ],
)
async def test_filter_error_is_temperror_and_reported_without_content(error: Exception, reason: str) -> None:
    result, errors = await scan(Scripted(error))
    assert result.result == "temperror"
    assert result.to_json() == [
        {"spam": "temperror", "engine": "scripted", "reason": "the spam filter is unavailable"},
    ]
    assert errors == [reason]


async def test_filter_timeout_is_temperror() -> None:
    result, errors = await scan(Scripted(None), timeout_s=0.01)
    assert (result.result, errors) == ("temperror", ["scripted: timed out"])


async def test_oversized_message_is_not_scanned() -> None:
    engine = Scripted(HAM, max_bytes=10)
    result, errors = await scan(engine, b"x" * 11)
    assert (result.result, result.reason, errors, engine.seen) == ("none", "larger than 10 bytes", [], [])
    assert (await scan(engine, b"x" * 10))[0] == HAM


@pytest.mark.parametrize(
    ("size", "limit"), [(10, module.MAX_CONCURRENT_SCANS), (module.LARGE_BYTES + 1, module.MAX_CONCURRENT_LARGE_SCANS)]
)
async def test_concurrent_scans_are_limited(size: int, limit: int) -> None:
    engine = Scripted(HAM, max_bytes=2**20)
    spam_filter = SpamFilter(engine, on_unavailable=lambda name, reason: None)
    content = b"x" * size
    results = await asyncio.gather(*(spam_filter.scan(content, ORIGIN) for _ in range(3 * module.MAX_CONCURRENT_SCANS)))
    assert set(results) == {HAM}
    assert engine.peak_concurrency == limit
