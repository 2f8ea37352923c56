"""Encode and decode hook JSON without blocking the event loop on large messages."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import orjson

from mtaq.hooks.code import CONTENT_POINTS, HookFailure, Point
from mtaq.model.codec import CONTENT_PROPERTIES

T = TypeVar("T")

#: Processing this much takes about a millisecond; anything larger uses a thread.
LARGE_BYTES = 256 * 1024

#: The response size limit at points that have no message.
SHORT_ANSWER_BYTES = 64 * 1024


def size_of(data: Mapping[str, Any]) -> int:
    """Return the approximate size of the content in *data*, in characters."""
    return sum(len(data.get(name) or "") for name in CONTENT_PROPERTIES)


async def aside(size: int, function: Callable[[], T]) -> T:
    """Call *function*, in a thread if *size* is over the threshold."""
    return await asyncio.to_thread(function) if size > LARGE_BYTES else function()


async def encoded(point: Point, data: Mapping[str, Any]) -> bytes:
    """Serialize *data* for a hook, adding the ``hook`` property with the name of *point*."""
    return await aside(size_of(data), lambda: orjson.dumps({**data, "hook": point}))


async def decoded(text: bytes) -> Any:
    """Parse a JSON response; return ``None`` if it is empty. Raises ``HookFailure`` if it is invalid."""
    try:
        return await aside(len(text), lambda: orjson.loads(text)) if text.strip() else None
    except orjson.JSONDecodeError as error:
        raise HookFailure(f"the response is not JSON: {error}") from error


def longest_answer(point: Point, given: bytes) -> int:
    """Return the response size limit in bytes, leaving room for a modified message to grow."""
    return 2 * len(given) + 2**20 if point in CONTENT_POINTS else SHORT_ANSWER_BYTES
