"""A fake spam filter and a sample sender."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, datetime

from mtaq.model.address import Address
from mtaq.protocols.mailauth.origin import Origin
from mtaq.protocols.mailauth.spam import SpamResult

ORIGIN = Origin(
    client_ip="198.51.100.7",
    helo="client.test",
    envelope=Address("ada", "example.org"),
    recipients=("grace@example.com", "joan@example.com"),
    receiver="relay.test",
    queue_id="srv.id",
    received_at=datetime(2026, 5, 1, 5, 59, 58, tzinfo=UTC),
)


@dataclass
class Scripted:
    """A filter that returns or raises *answer*, or hangs if it is ``None``."""

    answer: SpamResult | Exception | None
    name: str = "scripted"
    max_bytes: int = 1000
    max_concurrency: int = 0
    peak_concurrency: int = 0
    seen: list[bytes] = field(default_factory=list)

    async def scan(self, content: bytes, origin: Origin, *, timeout_s: float) -> SpamResult:
        """Record the content and give the scripted answer."""
        self.seen.append(content)
        self.max_concurrency += 1
        self.peak_concurrency = max(self.peak_concurrency, self.max_concurrency)
        try:
            await asyncio.sleep(0)
            if self.answer is None:
                await asyncio.Event().wait()
            if isinstance(self.answer, Exception):
                raise self.answer
            assert self.answer is not None
            return self.answer
        finally:
            self.max_concurrency -= 1
