"""Per-domain pass and fail counts from DMARC and TLS reports, for the history and console."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

#: Domains kept per report, those with the most failures first.
MOST_DOMAINS = 100
#: Clamps implausible counts.
_MOST = 10**12
_MOST_TEXT = 200


class DomainCount(NamedTuple):
    """One report's totals for a domain.

    Attributes:
        passed: Messages that passed DMARC, or successful TLS sessions.
        failed: Messages or sessions that failed.
        top_cause: The top failing source IP (DMARC) or failure type (TLS).
    """

    domain: str
    passed: int
    failed: int
    why: str


def counts_of(report: Mapping[str, Any]) -> list[DomainCount]:
    """Summarize a DMARC or TLS ``report`` property; other or malformed reports give an empty list."""
    read = {"dmarc": _dmarc, "tlsrpt": _tls}.get(str(report.get("type")))
    numbers: defaultdict[str, list[int]] = defaultdict(lambda: [0, 0])
    reasons: defaultdict[str, Counter[str]] = defaultdict(Counter)
    try:
        for domain, passed, failed, why in read(report) if read else ():
            domain = domain.lower()[:_MOST_TEXT]
            numbers[domain][0] += min(passed, _MOST)
            numbers[domain][1] += min(failed, _MOST)
            if failed and why:
                reasons[domain][why[:_MOST_TEXT]] += failed
    except (KeyError, TypeError, ValueError, AttributeError):  # reports are untrusted input
        return []
    found = [
        DomainCount(domain, passed, failed, next((why for why, _ in reasons[domain].most_common(1)), ""))
        for domain, (passed, failed) in numbers.items()
    ]
    return sorted(found, key=lambda each: (-each.failed, -each.passed, each.domain))[:MOST_DOMAINS]


def _dmarc(report: Mapping[str, Any]) -> Iterator[tuple[str, int, int, str]]:
    for one in report["feedback"].get("record", ()):
        row, number = one["row"], max(0, int(one["row"]["count"]))
        checked = row["policy_evaluated"]
        passed = "pass" in (checked.get("dkim"), checked.get("spf"))
        yield one["identifiers"]["header_from"], number * passed, number * (not passed), str(row.get("source_ip", ""))


def _tls(report: Mapping[str, Any]) -> Iterator[tuple[str, int, int, str]]:
    for one in report["tls-report"]["policies"]:
        summary, failures = one["summary"], one.get("failure-details") or [{}]
        worst = max(failures, key=lambda each: int(each.get("failed-session-count", 0)))
        passed, failed = (int(summary.get(f"total-{word}-session-count", 0)) for word in ("successful", "failure"))
        yield one["policy"]["policy-domain"], max(0, passed), max(0, failed), str(worst.get("result-type", ""))
