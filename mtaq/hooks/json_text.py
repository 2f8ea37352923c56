"""Encode and decode hook JSON without blocking the event loop on large messages."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import orjson

from mtaq.hooks.code import CONTENT_POINTS, HookFailure, HookPoint
from mtaq.model.codec import CONTENT_PROPERTIES

T = TypeVar("T")

#: Processing this much takes about a millisecond; anything larger uses a thread.
THREAD_THRESHOLD_BYTES = 256 * 1024

#: The response size limit at points that have no message.
MAX_SHORT_RESPONSE_BYTES = 64 * 1024


def estimate_content_size(data: Mapping[str, Any]) -> int:
    """Return the approximate size of the content in *data*, in characters."""
    return sum(len(data.get(name) or "") for name in CONTENT_PROPERTIES)


async def offload_if_large(size: int, function: Callable[[], T]) -> T:
    """Call *function*, in a thread if *size* is over the threshold."""
    return await asyncio.to_thread(function) if size > THREAD_THRESHOLD_BYTES else function()


async def encode_request(point: HookPoint, data: Mapping[str, Any]) -> bytes:
    """Serialize *data* for a hook, adding the ``hook`` property with the name of *point*."""
    return await offload_if_large(estimate_content_size(data), lambda: orjson.dumps({**data, "hook": point}))


async def decode_response(text: bytes) -> Any:
    """Parse a JSON response; return ``None`` if it is empty. Raises ``HookFailure`` if it is invalid."""
    try:
        return await offload_if_large(len(text), lambda: orjson.loads(text)) if text.strip() else None
    except orjson.JSONDecodeError as error:
        raise HookFailure(f"the response is not JSON: {error}") from error


def compute_response_size_limit(point: HookPoint, request: bytes) -> int:
    """Return the response size limit in bytes, leaving room for a modified message to grow."""
    return 2 * len(request) + 2**20 if point in CONTENT_POINTS else MAX_SHORT_RESPONSE_BYTES
