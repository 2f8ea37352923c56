"""The DNSSEC resolver setup in docs/guide/tls.md, with a real Unbound."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from mtaq.config import load
from mtaq.model.dns import DnsAnswer, DnsQuery, DnsStatus
from mtaq.protocols.dns.resolver import Resolver, create_resolver
from tests.support.guide import blocks, section
from tests.support.unbound import PROGRAM, Unbound

TEXT = section("tls.md", "DNS resolvers")

SIGNED = """\
@ IN MX 10 mx
mx IN A 127.0.0.9
mx IN AAAA ::1
_25._tcp.mx IN TLSA 3 1 1 e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855
alias IN CNAME mx
out IN CNAME mx.insecure.test.
"""
INSECURE = "mx IN A 127.0.0.8\n"

pytestmark = [
    pytest.mark.peers,
    pytest.mark.skipif(PROGRAM is None, reason="install unbound (Debian package) to run this"),
]


@pytest.fixture(scope="module")
def unbound(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Unbound]:
    directory = tmp_path_factory.mktemp("unbound")
    [configuration] = blocks(TEXT, "unbound")
    configuration = configuration.replace("    interface: 127.0.0.1\n", "")
    with Unbound(directory, signed=SIGNED, insecure=INSECURE, configuration=configuration) as running:
        yield running


@pytest.fixture
def resolver(unbound: Unbound, tmp_path: Path) -> Resolver:
    host, port = unbound.address
    file = tmp_path / "mtaq.conf"
    [configuration] = blocks(TEXT)
    file.write_text(configuration.replace(f"dns-nameserver: {host}", f"dns-nameserver: {host}:{port}"))
    return create_resolver(load(path=str(file), environ={}, overrides=[]))


async def test_answers_from_dnssec_signed_zone_are_marked_secure(resolver: Resolver) -> None:
    tlsa = await resolver.lookup(DnsQuery("_25._tcp.mx.signed.test", "TLSA"))
    assert (tlsa.status, tlsa.secure, tlsa.records[0][:3]) == (DnsStatus.RECORDS, True, (3, 1, 1))
    assert await resolver.lookup(DnsQuery("none.signed.test", "TXT")) == DnsAnswer(DnsStatus.NO_NAME, secure=True)
    assert await resolver.lookup(DnsQuery("mx.signed.test", "TXT")) == DnsAnswer(DnsStatus.NO_DATA, secure=True)
    assert (await resolver.resolve_mx_with_dnssec("signed.test")).secure
    assert (await resolver.addresses_with_dnssec("alias.signed.test")).secure


async def test_answers_from_unsigned_zone_are_insecure_even_via_signed_cname(resolver: Resolver) -> None:
    for name in ("mx.insecure.test", "out.signed.test"):
        assert await resolver.lookup(DnsQuery(name, "A")) == DnsAnswer(DnsStatus.RECORDS, ("127.0.0.8",), secure=False)
