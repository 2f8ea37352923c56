"""Summarizing DMARC and TLS reports by domain."""

from __future__ import annotations

from typing import Any

import pytest

from mtaq.protocols.reports import parse_report
from mtaq.protocols.reports.counts import MAX_DOMAINS, count_by_domain
from tests.unit.protocols.reports.mails import aggregate_mail


def test_dmarc_report_is_counted_by_domain() -> None:
    report = parse_report(aggregate_mail(), envelope="a@reporter.example", recipient=None)
    assert report is not None
    assert count_by_domain(report.to_json()) == [("local.example", 3, 0, "")]


def test_tls_report_sums_policies_and_names_most_common_failure() -> None:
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
def test_only_well_formed_dmarc_and_tls_reports_have_per_domain_counts(report: dict[str, Any]) -> None:
    assert count_by_domain(report) == []


def test_report_summary_keeps_domains_with_most_failures_at_limit() -> None:
    policies = [
        {"policy": {"policy-domain": f"{number}.example"}, "summary": {"total-failure-session-count": number}}
        for number in range(MAX_DOMAINS + 50)
    ]
    found = count_by_domain({"type": "tlsrpt", "tls-report": {"policies": policies}})
    assert len(found) == MAX_DOMAINS
    assert found[0].failed == MAX_DOMAINS + 49
