"""mailauth's DMARC test vectors, run with fake DNS and through the resolver."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from mtaq.protocols.dns.resolver import Resolver, ResolverOptions
from mtaq.protocols.mailauth.dmarc import DmarcResult
from mtaq.protocols.mailauth.lookup import DnsSteps, run_dns_steps
from tests.conformance.vectors import departs, params
from tests.support.dmarc import check_dmarc
from tests.support.dns_server import DnsServer
from tests.support.zones import run_with_zones

SUITE = "dmarc/mailauth"


def steps(case: dict[str, Any]) -> DnsSteps[DmarcResult]:
    addresses = [case["from"]] if isinstance(case["from"], str) else case["from"]
    content = f"From: {', '.join(addresses)}\r\n\r\n".encode()
    # Like a real message, each case has at most one MAIL FROM domain.
    (spf,) = [(domain, "pass") for domain in case["spf_pass"]] or [None]
    return check_dmarc(content, spf=spf, dkim=[(domain, "pass") for domain in case["dkim_pass"]])


def zones(case: dict[str, Any]) -> dict[str, Any]:
    """Return the zone's TXT records. One case also lists them under other types, where they are invalid."""
    return {name: {kind: value for kind, value in types.items() if kind == "TXT" or "v=" not in str(value)}
            for name, types in case["zone"].items()}  # fmt: skip


def assert_conforms(case: dict[str, Any], result: DmarcResult) -> None:
    """Assert that the case passes, or that it fails if it is a listed departure."""
    expected = case["expect"]
    met = [
        result.result == expected.get("result", result.result),
        result.effective_policy == expected.get("disposition_policy", result.effective_policy),
        result.policy_domain == expected.get("record_domain", result.policy_domain),
        result.policy == expected.get("record", {}).get("p", result.policy),
    ]
    assert all(met) is not departs(SUITE, case["id"]), result


@pytest.mark.parametrize("case", params(SUITE))
def test_dmarc_result_and_policy_match_test_suite(case: dict[str, Any]) -> None:
    assert_conforms(case, run_with_zones(steps(case), zones(case)))


@pytest.mark.parametrize("case", params(SUITE))
async def test_dmarc_result_and_policy_match_test_suite_with_real_resolver(case: dict[str, Any]) -> None:
    async with DnsServer(zones(case)) as server:
        resolver = Resolver(ResolverOptions(nameservers=(server.address,), hosts=Path("/nonexistent"), min_ttl_s=0))
        assert_conforms(case, await run_dns_steps(steps(case), resolver.lookup))
