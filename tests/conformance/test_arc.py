"""The ARC test suite, run with fake DNS and through the resolver."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from mtaq.protocols.dns.resolver import Resolver, ResolverOptions
from mtaq.protocols.mailauth.arc import ArcResult, check_arc
from mtaq.protocols.mailauth.arc_chain import find_chain
from mtaq.protocols.mailauth.arc_seal import ChainVerdict, build_arc_set
from mtaq.protocols.mailauth.arc_seal_results import merge_results_headers
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.protocols.mailauth.dkim_sign import Signer
from mtaq.protocols.mailauth.dkim_sign_key import load_key
from mtaq.protocols.mailauth.dkim_tags import parse_tags
from mtaq.protocols.mailauth.lookup import DnsSteps, run_dns_steps
from tests.conformance.vectors import departs, params
from tests.support.dns_server import DnsServer
from tests.support.zones import run_with_zones, split_zones

SUITE = "arc/validation"
SEALING = "arc/signing"
NOW = datetime(2026, 12, 1, tzinfo=UTC)


def steps(case: dict[str, Any]) -> DnsSteps[ArcResult]:
    content = case["message"].replace("\n", "\r\n").encode()
    return check_arc(find_chain(SignedMessage(content)), now=NOW)


def assert_conforms(case: dict[str, Any], result: ArcResult) -> None:
    """Assert that the case passes, or that it fails if it is a listed departure."""
    assert (result.result in case["accept"]) is not departs(SUITE, case["id"]), result


@pytest.mark.parametrize("case", params(SUITE))
def test_arc_verification_matches_test_suite(case: dict[str, Any]) -> None:
    assert_conforms(case, run_with_zones(steps(case), split_zones(case["scenario"]["zone"])))


@pytest.mark.slow
@pytest.mark.parametrize("case", params(SUITE))
async def test_arc_verification_matches_test_suite_with_real_resolver(case: dict[str, Any]) -> None:
    async with DnsServer(split_zones(case["scenario"]["zone"])) as server:
        resolver = Resolver(ResolverOptions(nameservers=(server.address,), hosts=Path("/nonexistent"), min_ttl_s=0))
        assert_conforms(case, await run_dns_steps(steps(case), resolver.lookup))


@pytest.mark.parametrize("case", params(SEALING))
def test_arc_sealing_matches_test_suite(case: dict[str, Any]) -> None:
    scenario, content = case["scenario"], case["message"].replace("\n", "\r\n").encode()
    message = SignedMessage(content)
    found = run_with_zones(check_arc(find_chain(message), now=NOW), split_zones(scenario["zone"])).result
    verdicts: dict[str, ChainVerdict] = {"none": "none", "pass": "pass", "fail": "fail"}
    added = build_arc_set(
        content,
        Signer(domain=scenario["domain"], selector=scenario["sel"], key=load_key(scenario["privatekey"])),
        verdict=verdicts[found],
        results=merge_results_headers(message, case["srv-id"]),
        now=datetime.fromtimestamp(case["t"], UTC),
        names=case["sig-headers"].encode().split(b":"),
    )
    by_name = {field.name: field.value for field in SignedMessage(added).fields}
    is_met = (
        tags(by_name[b"arc-seal"]) == tags(case["AS"].encode())
        and tags(by_name[b"arc-message-signature"]) == tags(case["AMS"].encode())
        and by_name[b"arc-authentication-results"].split() == case["AAR"].encode().split()
    )
    assert is_met is not departs(SEALING, case["id"]), added


def tags(raw: bytes) -> dict[str, str]:
    """Parse a tag list and remove the whitespace from its values."""
    return {name: "".join(value.split()) for name, value in parse_tags(raw).items()}
