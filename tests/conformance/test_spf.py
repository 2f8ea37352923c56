"""The openspf suite for RFC 7208, run with fake DNS, through the resolver, and against pyspf."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import spf as pyspf

from mtaq.model.address import Address
from mtaq.model.dns import DnsQuery, DnsStatus
from mtaq.protocols.dns.resolver import Resolver, ResolverOptions
from mtaq.protocols.mailauth.lookup import DnsSteps, run_dns_steps
from mtaq.protocols.mailauth.spf import SpfResult, check_spf
from tests.conformance.vectors import departs, params
from tests.support.dns_server import DnsServer
from tests.support.replay import LookUp, run_with_replay
from tests.support.zones import openspf_zones, run_with_zones

SUITE = "spf/rfc7208"
#: pyspf fails the check when the address lookup of a PTR name fails; RFC 7208 §5.5 says to skip the name.
PYSPF_FAILS = {"PTR mechanism syntax/ptr-cname-loop"}


def steps(case: dict[str, Any]) -> DnsSteps[SpfResult]:
    local_part, _, domain = case["mailfrom"].rpartition("@")
    envelope = Address(local_part, domain.lower()) if case["mailfrom"] else None
    return check_spf(client_ip=case["host"], helo=case["helo"], envelope=envelope, receiver="mx.test")


def assert_conforms(case: dict[str, Any], result: SpfResult) -> None:
    """Assert that the case passes, or that it fails if it is a listed departure."""
    is_met = result.result in case["result"]
    if "explanation" in case:
        wanted = None if case["explanation"] == "DEFAULT" else case["explanation"]
        is_met = is_met and result.identity.explanation == wanted
    assert is_met is not departs(SUITE, case["id"]), result


@pytest.mark.parametrize("case", params(SUITE))
def test_spf_result_and_exp_text_match_openspf_suite(case: dict[str, Any]) -> None:
    assert_conforms(case, run_with_zones(steps(case), openspf_zones(case["scenario"]["zonedata"])))


@pytest.mark.slow
@pytest.mark.parametrize("case", params(SUITE))
async def test_spf_result_and_exp_text_match_openspf_suite_with_real_resolver(case: dict[str, Any]) -> None:
    async with DnsServer(openspf_zones(case["scenario"]["zonedata"])) as server:
        resolver = Resolver(ResolverOptions(nameservers=(server.address,), hosts=Path("/nonexistent"), min_ttl_s=0))
        assert_conforms(case, await run_dns_steps(steps(case), resolver.lookup))


@pytest.mark.slow
@pytest.mark.parametrize("case", params(SUITE))
def test_pyspf_agrees_with_openspf_suite(case: dict[str, Any]) -> None:
    word, _, explanation = run_with_zones(
        run_with_replay(with_pyspf(case)), openspf_zones(case["scenario"]["zonedata"])
    )
    assert (word in case["result"]) is (case["id"] not in PYSPF_FAILS)
    if case.get("explanation", "DEFAULT") != "DEFAULT":
        assert explanation == case["explanation"]


def with_pyspf(case: dict[str, Any]) -> Any:
    """Return a function that checks *case* with pyspf, using the DNS lookup that it is given."""

    def check(look_up: LookUp) -> Any:
        def dns_lookup(name: str, kind: Any, strict: bool = True, timeout: int = 0) -> list[Any]:
            answer = look_up(DnsQuery(name, kind))
            if answer.status is DnsStatus.FAILED:
                raise pyspf.TempError("DNS")
            return [((name, kind), record) for record in answer.records]

        before, pyspf.DNSLookup = pyspf.DNSLookup, dns_lookup
        try:
            return pyspf.query(i=case["host"], s=case["mailfrom"], h=case["helo"], receiver="mx.test").check()
        finally:
            pyspf.DNSLookup = before

    return check
