"""Scan messages with a spam filter, with time and concurrency limits.

A filter failure is reported and gives ``temperror``; an oversized message gives ``none``. Large messages have a lower
concurrency limit, and waiting for a slot counts toward the timeout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from mtaq.config import ReceiveOptions
from mtaq.mailauth.origin import Origin
from mtaq.mailauth.spam import SpamResult
from mtaq.model.errors import StoreError
from mtaq.model.message import StoredBody
from mtaq.spam.rspamd import Rspamd
from mtaq.spam.spamassassin import SpamAssassin

#: Shorter than the timeout for all checks, so that a timeout is attributed to the filter.
TIMEOUT_S = 18.0
AT_ONCE = 32
LARGE_BYTES = 512 * 1024
LARGE_AT_ONCE = 2


class Engine(Protocol):
    """A spam filter client."""

    @property
    def name(self) -> str:
        """The value of ``engine`` in the JSON."""

    @property
    def max_bytes(self) -> int:
        """The size of the largest message to scan."""

    async def judge(self, content: bytes, origin: Origin, *, timeout_s: float) -> SpamResult:
        """Scan *content*. Raises ``OSError`` if the filter is unavailable or its response is invalid."""


class SpamFilter:
    """A spam filter, shared by all sessions of a process."""

    def __init__(
        self, engine: Engine, *, on_unavailable: Callable[[str, str], None], timeout_s: float = TIMEOUT_S
    ) -> None:
        """Wrap *engine*.

        Args:
            on_unavailable: Called with the engine name and reason whenever a scan fails.
            timeout_s: The scan timeout, including waiting for a slot.
        """
        self._engine = engine
        self._on_unavailable = on_unavailable
        self._timeout_s = timeout_s
        self._room = asyncio.Semaphore(AT_ONCE)
        self._large_room = asyncio.Semaphore(LARGE_AT_ONCE)

    async def judge_stored(self, header: bytes, body: StoredBody, origin: Origin) -> SpamResult:
        """Like ``scan``, for a *body* in the message store. It is loaded only if it is small enough to scan."""
        name, most_bytes = self._engine.name, self._engine.max_bytes
        if len(header) + body.size_bytes > most_bytes:
            return SpamResult("none", name, reason=f"larger than {most_bytes} bytes")
        try:
            content = b"".join([header, *[block async for block in body.stream()]])
        except StoreError as error:
            return SpamResult("temperror", name, reason=str(error))
        return await self.judge(content, origin)

    async def judge(self, content: bytes, origin: Origin) -> SpamResult:
        """Scan *content*. Never raises."""
        name = self._engine.name
        if len(content) > self._engine.max_bytes:
            return SpamResult("none", name, reason=f"larger than {self._engine.max_bytes} bytes")
        room = self._large_room if len(content) > LARGE_BYTES else self._room
        try:
            async with asyncio.timeout(self._timeout_s) as limit, room:
                return await self._engine.judge(content, origin, timeout_s=self._timeout_s)
        except OSError as error:
            silent = isinstance(error, TimeoutError) and (limit.expired() or not str(error))
            reason = "no answer in time" if silent else str(error)
        except Exception as error:  # a bug must not lose mail; the exception text may contain content
            reason = f"internal error: {type(error).__name__}"
        self._on_unavailable(name, reason)
        return SpamResult("temperror", name, reason="the filter did not answer")


def spam_filter_for(options: ReceiveOptions, on_unavailable: Callable[[str, str], None]) -> SpamFilter:
    """Create the configured spam filter. *on_unavailable* receives the engine name and reason on failure."""
    engine = (
        Rspamd(options.rspamd_address)
        if options.rspamd_address
        else SpamAssassin(options.spamassassin_host, options.spamassassin_port)
    )
    return SpamFilter(engine, on_unavailable=on_unavailable)
