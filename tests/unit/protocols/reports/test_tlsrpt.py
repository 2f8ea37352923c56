"""Parsing SMTP TLS reports."""

from __future__ import annotations

import orjson
import pytest

from mtaq.protocols.reports.report import NotAReport
from mtaq.protocols.reports.tlsrpt import MAX_DOCUMENT_BYTES, MAX_FAILURES, parse_tlsrpt
from tests.unit.protocols.reports.mails import TLS_REPORT


@pytest.mark.parametrize("size", [1, 7, 10**6])
def test_tls_report_is_parsed_unchanged_at_any_chunk_size(size: int) -> None:
    document = b"\xef\xbb\xbf" + TLS_REPORT
    report = parse_tlsrpt(document[at : at + size] for at in range(0, len(document), size))
    assert report.to_json() == {"type": "tlsrpt", "tls-report": orjson.loads(TLS_REPORT)}


@pytest.mark.parametrize(
    "document",
    [
        b"",
        b"{",
        b"[]",
        b"{}",
        b'{"policies":[]}',
        b'{"policies":{},"report-id":"1"}',
        b'{"report-id":"\xff","policies":[]}',
        b'{"report-id":"\\ud800","policies":[]}',
        b'{"report-id":"1","policies":[' + b"[" * 50 + b"]" * 50 + b"]}",
        b'{"report-id":"1","policies":' + b"[" * 100_000,
        b'{"report-id":"1","policies":[' + b"0," * (MAX_DOCUMENT_BYTES // 2) + b"0]}",
    ],
)
def test_malformed_or_oversized_json_is_not_a_report(document: bytes) -> None:
    with pytest.raises(NotAReport):
        parse_tlsrpt([document])


def test_tls_report_with_malformed_policy_entries_is_still_recognized() -> None:
    assert parse_tlsrpt([b'{"report-id":"1","policies":[1,null,{"failure-details":3}]}']).type == "tlsrpt"


def test_tls_report_failure_details_and_policies_are_truncated() -> None:
    policy = {"failure-details": [{"result-type": "x"}] * (MAX_FAILURES + 1)}
    report = parse_tlsrpt([orjson.dumps({"report-id": "1", "policies": [policy] * 30})])
    as_json = report.to_json(100_000)
    assert as_json["truncated"] is True
    assert 1 <= len(as_json["tls-report"]["policies"]) < 30
    assert len(as_json["tls-report"]["policies"][0]["failure-details"]) == MAX_FAILURES
