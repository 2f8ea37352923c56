"""Scan messages with a spam filter, with time and concurrency limits.

A filter failure is reported and gives ``temperror``; an oversized message gives ``none``. Large messages have a lower
concurrency limit, and waiting for a slot counts toward the timeout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from mtaq.config import ReceiveOptions
from mtaq.model.errors import StoreError
from mtaq.model.message import StoredBody
from mtaq.protocols.mailauth.origin import Origin
from mtaq.protocols.mailauth.spam import SpamResult
from mtaq.receive.spam.rspamd import Rspamd
from mtaq.receive.spam.spamassassin import SpamAssassin

#: Shorter than the timeout for all checks, so that a timeout is attributed to the filter.
TIMEOUT_S = 18.0
MAX_CONCURRENT_SCANS = 32
LARGE_BYTES = 512 * 1024
MAX_CONCURRENT_LARGE_SCANS = 2


class SpamEngine(Protocol):
    """A spam filter client."""

    @property
    def name(self) -> str:
        """The spam filter's name, as reported in the ``engine`` property of the JSON scan result."""

    @property
    def max_bytes(self) -> int:
        """The size of the largest message to scan."""

    async def scan(self, content: bytes, origin: Origin, *, timeout_s: float) -> SpamResult:
        """Scan *content*. Raises ``OSError`` if the filter is unavailable or its response is invalid."""


class SpamFilter:
    """A spam filter, shared by all sessions of a process."""

    def __init__(
        self, engine: SpamEngine, *, on_unavailable: Callable[[str, str], None], timeout_s: float = TIMEOUT_S
    ) -> None:
        """Apply time and concurrency limits to a spam filter client.

        Args:
            on_unavailable: Called with the engine name and reason whenever a scan fails.
            timeout_s: The scan timeout, including waiting for a slot.
        """
        self._engine = engine
        self._on_unavailable = on_unavailable
        self._timeout_s = timeout_s
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_SCANS)
        self._large_slots = asyncio.Semaphore(MAX_CONCURRENT_LARGE_SCANS)

    async def scan(self, content: bytes, origin: Origin, stored_body: StoredBody | None = None) -> SpamResult:
        """Scan a message for spam. A filter failure gives the result ``temperror`` instead of raising.

        A *stored_body* follows *content*. It is loaded only once the scan has a slot, which bounds memory use.
        """
        name, size_bytes = self._engine.name, len(content) + (0 if stored_body is None else stored_body.size_bytes)
        if size_bytes > self._engine.max_bytes:
            return SpamResult("none", name, reason=f"larger than {self._engine.max_bytes} bytes")
        slots = self._large_slots if size_bytes > LARGE_BYTES else self._slots
        try:
            async with asyncio.timeout(self._timeout_s) as timeout, slots:
                if stored_body is not None:
                    content = await stored_body.read(content)
                return await self._engine.scan(content, origin, timeout_s=self._timeout_s)
        except StoreError as store_error:
            return SpamResult("temperror", name, reason=str(store_error))
        except OSError as error:
            is_timeout = isinstance(error, TimeoutError) and (timeout.expired() or not str(error))
            reason = "timed out" if is_timeout else str(error)
        except Exception as error:  # a bug must not lose mail; the exception text may contain content
            reason = f"internal error: {type(error).__name__}"
        self._on_unavailable(name, reason)
        return SpamResult("temperror", name, reason="the spam filter is unavailable")


def build_spam_filter(options: ReceiveOptions, on_unavailable: Callable[[str, str], None]) -> SpamFilter:
    """Create the configured spam filter. *on_unavailable* receives the engine name and reason on failure."""
    engine = (
        Rspamd(options.rspamd_address)
        if options.rspamd_address
        else SpamAssassin(options.spamassassin_host, options.spamassassin_port)
    )
    return SpamFilter(engine, on_unavailable=on_unavailable)
