"""Fetching, caching and refreshing MTA-STS policies."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from mtaq.deliver.tls import mta_sts_policies, mta_sts_store
from mtaq.deliver.tls.mta_sts import parse_policy
from mtaq.deliver.tls.mta_sts_fetch import PolicyUnavailable
from mtaq.deliver.tls.mta_sts_policies import StsPolicyCache
from mtaq.deliver.tls.mta_sts_store import CachedPolicy, PolicyStore
from mtaq.model.dns import DnsAnswer, DnsQuery, DnsStatus
from mtaq.telemetry.events import EventLog
from tests.support.delivery import START, Clock, Lines
from tests.support.policy_server import policy

pytestmark = pytest.mark.compiled

ENFORCE = policy("enforce", "mx.a.test")
TESTING = policy("testing", "mx.a.test")


class Site:
    """A domain's TXT record and policy, and a policy cache that reads them."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.clock = Clock()
        self.lines = Lines()
        self.record: DnsAnswer = txt("1")
        self.served: str | Exception = ENFORCE
        self.fetched: list[str] = []
        self.failures: list[tuple[str, str]] = []
        self.gate = asyncio.Event()
        self.gate.set()
        self.policies = self.sender()

    def sender(self) -> StsPolicyCache:
        """Return a new cache, as another process or a restarted one would have."""
        return StsPolicyCache(
            lookup=self.lookup,
            fetch=self.fetch,
            store=PolicyStore(self.directory / "mta-sts"),
            clock=self.clock,
            events=EventLog(self.lines, node="test", clock=self.clock, level="debug"),
            on_failure=lambda domain, kind, reason: self.failures.append((domain, kind)),
        )

    async def lookup(self, query: DnsQuery) -> DnsAnswer:
        """Act as the DNS server."""
        assert query == DnsQuery("_mta-sts.a.test", "TXT")
        return self.record

    async def fetch(self, domain: str) -> bytes:
        """Act as the web server."""
        self.fetched.append(domain)
        await self.gate.wait()
        if isinstance(self.served, Exception):
            raise self.served
        return self.served.encode()

    async def mode(self, policies: StsPolicyCache | None = None) -> str | None:
        """Return the mode of the policy in effect."""
        found = await (policies or self.policies).get("a.test")
        return found.mode if found is not None else None

    async def refreshed(self, until: Callable[[], bool]) -> None:
        """Run background tasks until the condition holds."""
        for _ in range(1000):
            if until():
                return
            await asyncio.sleep(0.01)
        raise AssertionError("nothing happened")


def txt(identity: str) -> DnsAnswer:
    """Return a TXT answer with this policy ID."""
    return DnsAnswer(DnsStatus.RECORDS, ((f"v=STSv1; id={identity};".encode(),),))


@pytest.fixture
def site(tmp_path: Path) -> Site:
    """A domain with an enforcing policy."""
    return Site(tmp_path)


async def test_mta_sts_policy_is_fetched_once(site):
    assert [await site.mode() for _ in range(3)] == ["enforce"] * 3
    assert site.fetched == ["a.test"]


async def test_concurrent_lookups_share_one_fetch(site):
    site.gate.clear()
    waiting = [asyncio.create_task(site.mode()) for _ in range(3)]
    await site.refreshed(lambda: bool(site.fetched))
    waiting.append(asyncio.create_task(site.mode()))
    site.gate.set()
    assert await asyncio.gather(*waiting) == ["enforce"] * 4
    assert site.fetched == ["a.test"]


async def test_policy_is_not_fetched_without_txt_record(site):
    site.record = DnsAnswer(DnsStatus.NO_NAME)
    assert await site.mode() is None
    assert site.fetched == []


@pytest.mark.parametrize("found", [DnsStatus.NO_DATA, DnsStatus.NO_NAME, DnsStatus.FAILED])
async def test_cached_policy_applies_until_expiry_after_record_disappears(site, found):
    """See RFC 8461 §3.1."""
    assert await site.mode() == "enforce"
    site.record, site.served = DnsAnswer(found), PolicyUnavailable("sts-policy-fetch-error", "away")
    assert await site.mode() == "enforce"
    site.clock.forward(604_800 + 1)
    assert await site.mode() is None


async def test_cached_policy_survives_restart(site):
    assert await site.mode() == "enforce"
    site.record, site.served = DnsAnswer(DnsStatus.FAILED), PolicyUnavailable("sts-policy-fetch-error", "away")
    assert await site.mode(site.sender()) == "enforce"
    assert len(site.fetched) == 1


async def test_policy_fetched_by_one_process_is_used_by_others(site):
    site.record, other = DnsAnswer(DnsStatus.NO_NAME), site.sender()
    assert await site.mode(other) is None
    site.record = txt("1")
    assert await site.mode() == "enforce"
    assert await site.mode(other) == "enforce"
    assert len(site.fetched) == 1
    late = site.sender()
    site.record = DnsAnswer(DnsStatus.NO_NAME)
    assert await site.mode(late) == "enforce"


async def test_new_policy_id_triggers_fetch(site):
    assert await site.mode() == "enforce"
    site.record, site.served = txt("2"), TESTING
    assert await site.mode() == "testing"
    assert len(site.fetched) == 2


@pytest.mark.parametrize(
    ("served", "kind"),
    [
        (PolicyUnavailable("sts-policy-fetch-error", "404"), "sts-policy-fetch-error"),
        (PolicyUnavailable("sts-webpki-invalid", "another name"), "sts-webpki-invalid"),
        ("nonsense", "sts-policy-invalid"),
    ],
)
async def test_old_policy_is_kept_if_new_one_cannot_be_fetched(site, served, kind):
    assert await site.mode() == "enforce"
    site.record, site.served = txt("2"), served
    assert [await site.mode() for _ in range(3)] == ["enforce"] * 3
    assert site.failures == [("a.test", kind)]
    site.clock.forward(301)
    site.served = TESTING
    assert await site.mode() == "testing"


async def test_failed_first_fetch_means_no_policy_and_is_retried_later(site):
    """See RFC 8461 §3.3."""
    site.served = PolicyUnavailable("sts-policy-fetch-error", "away")
    assert [await site.mode() for _ in range(3)] == [None] * 3
    assert len(site.fetched) == 1
    assert site.lines.of("mta_sts.unavailable")[0]["domain"] == "a.test"
    site.record = txt("2")
    assert await site.mode() is None
    site.clock.forward(301)
    site.served = ENFORCE
    assert await site.mode() == "enforce"


async def test_fetch_timeout_means_no_policy(site, monkeypatch):
    monkeypatch.setattr(mta_sts_policies, "FETCH_TIMEOUT_S", 0.01)
    site.gate.clear()
    assert await site.mode() is None
    assert site.failures == [("a.test", "sts-policy-fetch-error")]


async def test_mode_none_is_cached_and_disables_enforcement(site):
    site.served = policy("none")
    assert await site.mode() is None
    assert await site.mode() is None
    assert len(site.fetched) == 1


async def test_policy_in_use_is_refreshed_daily(site):
    for day in range(1, 10):
        assert await site.mode() == "enforce"
        await site.refreshed(lambda times=day: len(site.fetched) == times and not site.policies._fetch_tasks)
        site.clock.forward(86_400 + 1)


async def test_unused_policy_is_refreshed_before_expiry_and_removed_after(site):
    assert await site.mode() == "enforce"
    site.clock.forward(5 * 86_400)
    await site.policies.refresh_expiring()
    assert len(site.fetched) == 1
    site.clock.forward(1.5 * 86_400)
    await site.policies.refresh_expiring()
    assert len(site.fetched) == 2
    site.served = PolicyUnavailable("sts-policy-fetch-error", "away")
    site.clock.forward(8 * 86_400)
    await site.policies.refresh_expiring()
    assert list((site.directory / "mta-sts").iterdir()) == []


async def test_policy_applies_even_if_it_cannot_be_saved(site):
    (site.directory / "mta-sts").write_text("a file in the folder's place")
    assert [await site.mode() for _ in range(2)] == ["enforce"] * 2
    assert "cannot save" in site.lines.of("mta_sts.unavailable")[0]["reason"]


async def test_in_memory_mta_sts_cache_is_bounded(site, monkeypatch):
    monkeypatch.setattr(mta_sts_policies, "MAX_DOMAINS", 1)
    site.policies._cache["other.test"] = (None, site.clock())
    assert await site.mode() == "enforce"
    assert list(site.policies._cache) == ["a.test"]


def kept(domain: str, *, max_age: int = 604_800) -> CachedPolicy:
    """A policy fetched at the start."""
    return CachedPolicy(domain, parse_policy(policy("enforce", "mx.a.test", max_age=max_age).encode()), "1", START)


def test_policy_files_round_trip_and_corrupt_ones_are_ignored(tmp_path):
    store = PolicyStore(tmp_path / "folder")
    long = ".".join(["x" * 62] * 4)
    for domain in ("a.test", long):
        assert store.read(domain) is None
        store.write(kept(domain))
        assert store.read(domain) == kept(domain)
    assert {each.domain for each in store.all()} == {"a.test", long}
    for path in (tmp_path / "folder").iterdir():
        whole = path.read_bytes()
        for broken in (whole[:40], b"[]", b"{}", whole.replace(b'"format": 1', b'"format": 2'), b"[" * 10_000):
            path.write_bytes(broken)
            assert store.read("a.test") is None or path.read_bytes() != broken
    assert list(store.all()) == []


def test_mta_sts_cache_prunes_earliest_expiring_policies_and_half_written_files(tmp_path, monkeypatch):
    monkeypatch.setattr(mta_sts_store, "MAX_FILES", 2)
    store = PolicyStore(tmp_path)
    for domain, days in (("a", 3), ("b", 2), ("c", 4), ("d", 1)):
        store.write(kept(domain, max_age=days * 86_400))
    half: Any = tmp_path / "x.0123"
    half.write_text("{")
    store.prune(START + timedelta(days=1.5))
    assert {each.domain for each in store.all()} == {"a", "c"}
    assert half.exists()
    store.prune(START + timedelta(days=40_000))
    assert not any(tmp_path.iterdir())
