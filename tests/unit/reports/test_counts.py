"""What a report comes to: numbers by domain, and nothing from one that is odd."""

from __future__ import annotations

from typing import Any

import pytest

from mtaq.reports import parse_report
from mtaq.reports.counts import MAX_DOMAINS, count_by_domain
from tests.unit.reports.mails import aggregate_mail


def test_a_dmarc_report_is_counted_by_domain() -> None:
    """One of DKIM and SPF is enough."""
    report = parse_report(aggregate_mail(), envelope="a@reporter.example", recipient=None)
    assert report is not None
    assert count_by_domain(report.to_json()) == [("local.example", 3, 0, "")]


def test_failures_say_what_they_were() -> None:
    """The commonest kind of each policy; policies of one domain are one."""
    policy = {"policy": {"policy-domain": "Example.com"}, "summary": {"total-failure-session-count": 4}}
    failures = [
        {"result-type": "other", "failed-session-count": 1},
        {"result-type": "expired", "failed-session-count": 3},
    ]
    safe = {"policy": {"policy-domain": "example.com"}, "summary": {"total-successful-session-count": 7}}
    policies = [policy | {"failure-details": failures}, safe]
    assert count_by_domain({"type": "tlsrpt", "tls-report": {"policies": policies}}) == [
        ("example.com", 7, 4, "expired")
    ]


@pytest.mark.parametrize(
    "report",
    [
        {"type": "dsn"},
        {"type": "dmarc", "truncated": True},
        {"type": "dmarc", "feedback": {"record": [{"row": 7}]}},
        {"type": "tlsrpt", "tls-report": {"policies": [{"summary": {"total-failure-session-count": "many"}}]}},
    ],
)
def test_what_is_odd_counts_nothing(report: dict[str, Any]) -> None:
    """Anybody may write one."""
    assert count_by_domain(report) == []


def test_a_long_report_keeps_the_worst() -> None:
    """So many domains as the history has room for."""
    policies = [
        {"policy": {"policy-domain": f"{number}.example"}, "summary": {"total-failure-session-count": number}}
        for number in range(MAX_DOMAINS + 50)
    ]
    found = count_by_domain({"type": "tlsrpt", "tls-report": {"policies": policies}})
    assert len(found) == MAX_DOMAINS
    assert found[0].failed == MAX_DOMAINS + 49
