"""Slow DNS for the sender's own domains must not weaken the verdict for another domain."""

from __future__ import annotations

import asyncio
import base64
import hashlib
from dataclasses import dataclass, replace

import pytest

from mtaq.model.address import Address
from mtaq.model.dns import DnsAnswer, DnsLookup, DnsQuery
from mtaq.protocols.dns.budget import BoundedLookup
from mtaq.protocols.mailauth.dkim import MAX_SIGNATURES
from mtaq.receive.checks import CheckRunner
from tests.unit.receive.checking import ORIGIN, Dns
from tests.unit.receive.fakes import event_log

pytestmark = pytest.mark.compiled

#: Much longer than an immediate answer, but short enough for a test.
TIMEOUT_S = 1.0

ZONE = {
    ("bank.test", "TXT"): ((b"v=spf1 include:spf.bank.test -all",),),
    ("spf.bank.test", "TXT"): ((b"v=spf1 ip4:192.0.2.1 -all",),),
    ("_dmarc.bank.test", "TXT"): ((b"v=DMARC1; p=reject",),),
    ("old.bank.test", "TXT"): ((b"v=spf1 ptr include:spf.bank.test -all",),),
}
BODY = b"hi\r\n"
BANK, SLOW = Address("ceo", "bank.test"), Address("x", "slow.test")


@dataclass
class SlowDns(Dns):
    """A resolver that never answers for names under ``slow.test``."""

    def bounded_lookup(self, *, timeout_s: float) -> DnsLookup:
        """Return the time-limited lookup function for one check."""
        return BoundedLookup(self.lookup, timeout_s=timeout_s).lookup

    async def lookup(self, query: DnsQuery) -> DnsAnswer:
        """Return the answer, or hang."""
        await asyncio.sleep(0)  # like a real answer, it is not immediate, so none arrives after the deadline
        if query.name.endswith("slow.test"):
            self.silent |= {query.name}
        return await super().lookup(query)


def signature(domain: str) -> bytes:
    """Return an invalid signature that can only be rejected after its key is looked up."""
    body_hash = base64.b64encode(hashlib.sha256(BODY).digest()).decode()
    return f"DKIM-Signature: v=1; a=rsa-sha256; d={domain}; s=k; h=from; bh={body_hash}; b=AAAA\r\n".encode()


SIGNATURES = b"".join(signature(f"{number}.slow.test") for number in range(MAX_SIGNATURES - 1)) + signature("bank.test")


@pytest.mark.parametrize(
    ("fields", "authors", "envelope", "helo"),
    [
        (b"", "ceo@bank.test", Address("x", "other.test"), "other.test"),
        (b"", "ceo@bank.test", SLOW, "other.test"),
        (b"", "ceo@mail.bank.test", SLOW, "other.test"),
        (b"", "ceo@bank.test", BANK, "slow.test"),
        (b"", "ceo@bank.test", None, "slow.test"),
        (SIGNATURES, "ceo@bank.test", BANK, "other.test"),
        (b"", "x@slow.test, ceo@bank.test", BANK, "other.test"),
        (b"", "x@slow.test, y@1.slow.test, z@2.slow.test, ceo@bank.test", BANK, "other.test"),
        (SIGNATURES, "x@slow.test, ceo@bank.test", BANK, "slow.test"),
    ],
    ids=["nothing", "mail-from", "mail-from-below", "helo", "null", "signers", "author", "authors", "all"],
)
async def test_dmarc_fails_despite_other_dns_timeouts(
    fields: bytes, authors: str, envelope: Address | None, helo: str
) -> None:
    content = fields + f"From: {authors}\r\n\r\n".encode() + BODY
    checks = CheckRunner(SlowDns(ZONE), events=event_log()[0], timeout_s=TIMEOUT_S)
    report = await checks.run(content, replace(ORIGIN, envelope=envelope, helo=helo), ("spf", "dmarc"))
    [dmarc] = report.items["dmarc"]
    assert (dmarc["dmarc"], dmarc["disposition"]) == ("fail", "reject")
    if envelope == BANK:
        assert report.result_codes("spf") == ["fail"]


async def test_reverse_dns_timeout_leaves_time_for_rest_of_spf_record() -> None:
    reverse = "7.100.51.198.in-addr.arpa"
    checks = CheckRunner(SlowDns(ZONE, silent=frozenset((reverse,))), events=event_log()[0], timeout_s=TIMEOUT_S)
    origin = replace(ORIGIN, envelope=Address("ceo", "old.bank.test"), helo="other.test")
    report = await checks.run(b"From: ceo@bank.test\r\n\r\n" + BODY, origin, ("spf", "dmarc"))
    assert (report.result_codes("spf"), report.result_codes("dmarc")) == (["fail"], ["fail"])
