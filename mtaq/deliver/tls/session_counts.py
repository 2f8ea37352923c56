"""Per-process daily TLS session counts for TLS-RPT (RFC 8460 §4).

Each process periodically rewrites its own file and reloads it on restart; if it is killed, the counts since the last
write are lost. Only domains with a TLS-RPT record are kept. Sessions beyond the size limits are dropped and counted in
a metric.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any

from mtaq.deliver.tls.session import AppliedPolicy, ResultType, TlsSession
from mtaq.model.dns import DnsLookup, DnsQuery, DnsStatus
from mtaq.protocols.reports.tlsrpt_compose import MAX_TEXT_CHARS, FailureDetail, PolicyCount, parse_destinations
from mtaq.storage import catalogue
from mtaq.telemetry.metrics import counter

_FORMAT_VERSION = 1
#: Maximum policies per process and day, and distinct failures per policy.
MAX_POLICIES = 20_000
MAX_FAILURES = 100
#: Read limit per file; larger than any file that we write.
MAX_BYTES = 256 * 1024 * 1024
#: How long after midnight to keep retrying failed TLS-RPT lookups. Reports are built after this.
LOOKUP_GRACE = timedelta(minutes=10)
#: Concurrent TLS-RPT record lookups.
MAX_CONCURRENT_LOOKUPS = 20

DROPPED_SESSIONS = counter(
    "mtaq_tls_reports_dropped", "TLS sessions omitted from reports because a size limit was reached."
)

SessionCounts = dict[str, dict[AppliedPolicy, PolicyCount]]
"""Session counts by domain and policy."""


class TlsSessionCounter:
    """Counts the TLS sessions of one process.

    Args:
        directory: Shared by all processes.
        process: A name for this process that is stable across restarts.
        lookup: Looks up TLS-RPT records.
    """

    def __init__(self, directory: Path, process: str, *, lookup: DnsLookup, clock: Callable[[], datetime]) -> None:
        self._directory = directory
        self._process_name = process
        self._lookup = lookup
        self._clock = clock
        self._counts_by_day: dict[date, SessionCounts] = {}
        self._policy_count_by_day: dict[date, int] = {}
        self._reporting_domains: set[str] = set()
        self._dirty_days: set[date] = set()

    def count(self, domain: str, session: TlsSession) -> None:
        """Add a TLS session to the recipient domain's counts."""
        if session.failure is None:
            self._count(domain, session.applied_policy, None)
            return
        failure = FailureDetail(
            session.failure,
            session.local_ip,
            session.mx_host,
            session.mx_helo[:MAX_TEXT_CHARS],
            session.remote_ip,
            session.reason[:MAX_TEXT_CHARS],
        )
        self._count(domain, session.applied_policy, failure)

    def count_policy_failure(self, domain: str, result_type: ResultType, reason: str) -> None:
        """Count a failure to fetch the MTA-STS policy of *domain*."""
        self._count(domain, AppliedPolicy("sts"), FailureDetail(result_type, reason=reason[:MAX_TEXT_CHARS]))

    def _count(self, domain: str, applied_policy: AppliedPolicy, failure: FailureDetail | None) -> None:
        day = self._clock().astimezone(UTC).date()
        policies = self._counts_by_day.setdefault(day, {}).setdefault(domain, {})
        count = policies.get(applied_policy)
        if count is None:
            if self._policy_count_by_day.get(day, 0) >= MAX_POLICIES:
                DROPPED_SESSIONS.inc()
                return
            self._policy_count_by_day[day] = self._policy_count_by_day.get(day, 0) + 1
            count = policies[applied_policy] = PolicyCount(*applied_policy)
        if failure is None:
            count.successes += 1
        elif failure in count.failures or len(count.failures) < MAX_FAILURES:
            count.failures[failure] = count.failures.get(failure, 0) + 1
        else:
            DROPPED_SESSIONS.inc()
        self._dirty_days.add(day)

    async def load(self) -> None:
        """Reload today's counts after a restart."""
        today = self._clock().astimezone(UTC).date()
        existing_counts = await asyncio.to_thread(read_counts, [self._get_path(today)])
        if existing_counts:
            self._reporting_domains.update(existing_counts)
            self._counts_by_day[today] = _merge_counts([existing_counts, self._counts_by_day.get(today, {})])
            self._policy_count_by_day[today] = sum(map(len, self._counts_by_day[today].values()))

    async def flush(self) -> None:
        """Save the counts of domains that request reports; discard other domains and past days.

        Raises:
            OSError: The write failed; the counts are kept for the next call.
        """
        now = self._clock().astimezone(UTC)
        for day in sorted(self._dirty_days):
            self._dirty_days.discard(day)  # sessions counted during the awaits mark the day dirty again
            try:
                if not await self._drop_non_reporting_domains(day):
                    self._dirty_days.add(day)
                rows = list(_to_rows(self._counts_by_day[day], self._reporting_domains))
                if rows:
                    await asyncio.to_thread(_write_counts_file, self._get_path(day), rows)
            except BaseException:
                self._dirty_days.add(day)
                raise
        for day in [day for day in self._counts_by_day if day < now.date()]:
            if day not in self._dirty_days or day < (now - LOOKUP_GRACE).date():
                self._discard_day(day)

    def _discard_day(self, day: date) -> None:
        del self._counts_by_day[day]
        self._policy_count_by_day.pop(day, None)
        self._dirty_days.discard(day)
        self._reporting_domains.intersection_update(
            domain for counts in self._counts_by_day.values() for domain in counts
        )

    async def _drop_non_reporting_domains(self, day: date) -> bool:
        """Drop domains without a TLS-RPT record; return whether all lookups succeeded."""
        unknown_domains = [domain for domain in self._counts_by_day[day] if domain not in self._reporting_domains]
        for start in range(0, len(unknown_domains), MAX_CONCURRENT_LOOKUPS):
            batch = unknown_domains[start : start + MAX_CONCURRENT_LOOKUPS]
            answers = await asyncio.gather(*(self._lookup(DnsQuery(f"_smtp._tls.{domain}", "TXT")) for domain in batch))
            for domain, answer in zip(batch, answers, strict=True):
                if parse_destinations(answer.records if answer.status is DnsStatus.RECORDS else ()):
                    self._reporting_domains.add(domain)
                elif answer.status is not DnsStatus.FAILED:
                    self._policy_count_by_day[day] -= len(self._counts_by_day[day].pop(domain))
        return all(
            domain in self._reporting_domains or domain not in self._counts_by_day[day] for domain in unknown_domains
        )

    def _get_path(self, day: date) -> Path:
        return self._directory / catalogue.TLS_SESSION_COUNTS.name.format(day=day, process=self._process_name)


def read_counts(paths: Iterable[Path]) -> SessionCounts:
    """Merge the count files of a day, skipping unreadable ones. Blocks on disk I/O."""
    return _merge_counts(_read_counts_file(path) for path in paths)


def _merge_counts(partial_counts: Iterable[Mapping[str, Mapping[AppliedPolicy, PolicyCount]]]) -> SessionCounts:
    merged_counts: SessionCounts = {}
    for counts_by_domain in partial_counts:
        for domain, policies in counts_by_domain.items():
            domain_counts = merged_counts.setdefault(domain, {})
            for applied_policy, count in policies.items():
                total = domain_counts.setdefault(applied_policy, PolicyCount(*applied_policy))
                total.successes += count.successes
                for failure, session_count in count.failures.items():
                    total.failures[failure] = total.failures.get(failure, 0) + session_count
    return merged_counts


def _write_counts_file(path: Path, rows: Iterable[Any]) -> None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    temp_path = path.with_suffix(".unfinished")
    with temp_path.open("w", encoding="utf-8") as file:
        file.write(json.dumps({"format": _FORMAT_VERSION}) + "\n")
        for row in rows:
            file.write(json.dumps(row) + "\n")
    os.replace(temp_path, path)


def _to_rows(counts: SessionCounts, reporting_domains: Container[str]) -> Iterator[list[Any]]:
    for domain, policies in counts.items():
        if domain not in reporting_domains:
            continue
        for applied_policy, count in policies.items():
            failures = [[*failure, session_count] for failure, session_count in count.failures.items()]
            yield [
                domain,
                applied_policy.type,
                applied_policy.strings,
                applied_policy.patterns,
                count.successes,
                failures,
            ]


def _read_counts_file(path: Path) -> SessionCounts:
    counts: SessionCounts = {}
    with contextlib.suppress(OSError, ValueError, TypeError, KeyError), path.open(encoding="utf-8") as file:
        lines = file.read(MAX_BYTES).splitlines()
        if not lines or json.loads(lines[0])["format"] != _FORMAT_VERSION:
            return {}
        for line in lines[1:]:
            domain, policy_type, strings, patterns, successes, failures = json.loads(line)
            applied_policy = AppliedPolicy(policy_type, tuple(strings), tuple(patterns))
            failure_counts = {FailureDetail(*row[:-1]): int(row[-1]) for row in failures}
            counts.setdefault(domain, {})[applied_policy] = PolicyCount(*applied_policy, int(successes), failure_counts)
    return counts
