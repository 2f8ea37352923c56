"""DKIM test vectors from other projects."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from mtaq.protocols.dns.resolver import Resolver, ResolverOptions
from mtaq.protocols.mailauth.dkim import DkimResult, check_dkim, find_signatures
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.protocols.mailauth.lookup import DnsSteps, run_dns_steps
from tests.conformance.vectors import departs, home, params
from tests.support.dns_server import DnsServer
from tests.support.zones import run_with_zones, split_zones

SUITES = ("dkim/chasquid", "dkim/dkim_verifier", "dkim/dkimpy", "dkim/mail-auth")
CASES = [pytest.param(suite, *one.values, id=f"{suite}/{one.id}") for suite in SUITES for one in params(suite)]
#: After the suites were collected, and before their valid signatures expire.
NOW = datetime(2026, 12, 1, tzinfo=UTC)


def steps(suite: str, case: dict[str, Any]) -> DnsSteps[DkimResult]:
    content = (home(suite) / case["file"]).read_bytes()
    return check_dkim(find_signatures(SignedMessage(content)), now=NOW)


def overall(result: DkimResult) -> str:
    """Return the result of the best signature, because the suites give one verdict per message."""
    words = [item["dkim"] for item in result.to_json()]
    return "pass" if "pass" in words else words[0]


def assert_conforms(suite: str, case: dict[str, Any], result: DkimResult) -> None:
    """Assert that the case passes, or that it fails if it is a listed departure."""
    assert (overall(result) in case["accept"]) is not departs(suite, case["id"]), result


@pytest.mark.parametrize(("suite", "case"), CASES)
def test_dkim_verification_matches_test_suites(suite: str, case: dict[str, Any]) -> None:
    assert_conforms(suite, case, run_with_zones(steps(suite, case), split_zones(case["zone"])))


@pytest.mark.slow
@pytest.mark.parametrize(("suite", "case"), CASES)
async def test_dkim_verification_matches_test_suites_with_real_resolver(suite: str, case: dict[str, Any]) -> None:
    async with DnsServer(split_zones(case["zone"])) as server:
        resolver = Resolver(
            ResolverOptions(
                nameservers=(server.address,), hosts=Path("/nonexistent"), min_ttl_s=0, interval_s=0.2, attempts=1
            )
        )
        assert_conforms(suite, case, await run_dns_steps(steps(suite, case), resolver.lookup))
