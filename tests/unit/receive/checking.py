"""Fake DNS, a fake spam filter and a sample sender for the message checks."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from mtaq.model.address import Address
from mtaq.model.dns import DnsAnswer, DnsLookup, DnsQuery, DnsStatus
from mtaq.protocols.mailauth.origin import Origin
from mtaq.protocols.mailauth.spam import SpamResult
from tests.unit.receive.fakes import NOW

#: DNS records under which the envelope sender, the author and the client all pass.
RECORDS: Mapping[tuple[str, str], Any] = {
    ("example.org", "TXT"): ((b"v=spf1 ip4:198.51.100.7 -all",),),
    ("_dmarc.example.org", "TXT"): ((b"v=DMARC1; p=reject",),),
    ("7.100.51.198.in-addr.arpa", "PTR"): ("client.test",),
    ("client.test", "A"): ("198.51.100.7",),
}

CONTENT = b"From: Ada <ada@example.org>\r\nSubject: hello\r\n\r\nhello\r\n"

ORIGIN = Origin(
    client_ip="198.51.100.7",
    helo="client.test",
    envelope=Address("ada", "example.org"),
    recipients=("grace@example.com",),
    receiver="relay.test",
    queue_id="srv.id",
    received_at=NOW,
)

HAM = SpamResult("ham", "spamassassin", 0.1, 5.0, ("RULE",))
SPAM = SpamResult("spam", "spamassassin", 9.0, 5.0, ("RULE",))


@dataclass
class Dns:
    """Answers from *records*. Names in *silent* hang, and names in *failing* get a failure."""

    records: Mapping[tuple[str, str], Any] = field(default_factory=lambda: RECORDS)
    silent: frozenset[str] = frozenset()
    failing: frozenset[str] = frozenset()
    asked: list[str] = field(default_factory=list)

    def bounded_lookup(self, *, timeout_s: float) -> DnsLookup:
        """Return the lookup function, without a time limit."""
        return self.lookup

    async def lookup(self, query: DnsQuery) -> DnsAnswer:
        """Return the configured answer."""
        self.asked.append(query.name)
        if query.name in self.silent:
            await asyncio.Event().wait()
        if query.name in self.failing:
            return DnsAnswer(DnsStatus.FAILED, reason="SERVFAIL")
        records = self.records.get((query.name, query.record_type))
        return DnsAnswer(DnsStatus.NO_NAME) if records is None else DnsAnswer(DnsStatus.RECORDS, records)


@dataclass
class Filter:
    """A spam filter that always gives the same result, or hangs."""

    answer: SpamResult | None = HAM
    seen: list[bytes] = field(default_factory=list)

    async def scan(self, content: bytes, origin: Origin, stored_body: object = None) -> SpamResult:
        """Record the content and return the result."""
        self.seen.append(content)
        if self.answer is None:
            await asyncio.Event().wait()
        assert self.answer is not None
        return self.answer
