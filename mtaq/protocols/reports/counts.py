"""Per-domain pass and fail counts from DMARC and TLS reports, for the history and console."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

#: Domains kept per report, those with the most failures first.
MAX_DOMAINS = 100
#: Clamps implausible counts.
_MAX_COUNT = 10**12
_MAX_TEXT_CHARS = 200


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
    top_cause: str


def count_by_domain(report: Mapping[str, Any]) -> list[DomainCount]:
    """Summarize a DMARC or TLS ``report`` property; other or malformed reports give an empty list."""
    iter_rows = {"dmarc": _iter_dmarc_rows, "tlsrpt": _iter_tls_rows}.get(str(report.get("type")))
    totals: defaultdict[str, list[int]] = defaultdict(lambda: [0, 0])
    causes_by_domain: defaultdict[str, Counter[str]] = defaultdict(Counter)
    try:
        for domain, passed, failed, cause in iter_rows(report) if iter_rows else ():
            domain = domain.lower()[:_MAX_TEXT_CHARS]
            totals[domain][0] += min(passed, _MAX_COUNT)
            totals[domain][1] += min(failed, _MAX_COUNT)
            if failed and cause:
                causes_by_domain[domain][cause[:_MAX_TEXT_CHARS]] += failed
    except (KeyError, TypeError, ValueError, AttributeError):  # reports are untrusted input
        return []
    counts = [
        DomainCount(domain, passed, failed, next((cause for cause, _ in causes_by_domain[domain].most_common(1)), ""))
        for domain, (passed, failed) in totals.items()
    ]
    return sorted(counts, key=lambda item: (-item.failed, -item.passed, item.domain))[:MAX_DOMAINS]


def _iter_dmarc_rows(report: Mapping[str, Any]) -> Iterator[tuple[str, int, int, str]]:
    for record in report["feedback"].get("record", ()):
        row, count = record["row"], max(0, int(record["row"]["count"]))
        policy_evaluated = row["policy_evaluated"]
        passed = "pass" in (policy_evaluated.get("dkim"), policy_evaluated.get("spf"))
        yield record["identifiers"]["header_from"], count * passed, count * (not passed), str(row.get("source_ip", ""))


def _iter_tls_rows(report: Mapping[str, Any]) -> Iterator[tuple[str, int, int, str]]:
    for policy in report["tls-report"]["policies"]:
        summary, failures = policy["summary"], policy.get("failure-details") or [{}]
        top_failure = max(failures, key=lambda item: int(item.get("failed-session-count", 0)))
        passed, failed = (
            int(summary.get(f"total-{outcome}-session-count", 0)) for outcome in ("successful", "failure")
        )
        yield policy["policy"]["policy-domain"], max(0, passed), max(0, failed), str(top_failure.get("result-type", ""))
