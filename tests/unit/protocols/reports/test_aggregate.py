"""DMARC aggregate reports, from XML to JSON."""

from __future__ import annotations

from typing import Any

import pytest

from mtaq.protocols.reports import aggregate
from mtaq.protocols.reports.aggregate import parse_aggregate
from mtaq.protocols.reports.report import NotAReport
from tests.unit.protocols.reports.mails import AGGREGATE

RECORD = b"<record><row><source_ip>192.0.2.1</source_ip><count>1</count></row></record>"


def feedback(document: bytes) -> dict[str, Any]:
    return dict(parse_aggregate([document]).properties["feedback"])


def with_records(records: bytes) -> bytes:
    return AGGREGATE.replace(b"</feedback>", records + b"</feedback>")


def test_report_is_converted_to_json_with_typed_values() -> None:
    assert feedback(AGGREGATE) == {
        "version": "1.0",
        "report_metadata": {
            "org_name": "reporter.example",
            "report_id": "17",
            "date_range": {"begin": 1700000000, "end": 1700086399},
        },
        "policy_published": {"domain": "local.example", "p": "reject", "pct": 100},
        "record": [
            {
                "row": {
                    "source_ip": "192.0.2.1",
                    "count": 3,
                    "policy_evaluated": {"disposition": "none", "dkim": "pass", "spf": "fail"},
                },
                "identifiers": {"header_from": "local.example"},
                "auth_results": {"dkim": [{"domain": "local.example", "result": "pass"}]},
            }
        ],
    }


@pytest.mark.parametrize(
    "document",
    [
        b"\xef\xbb\xbf\r\n " + AGGREGATE,
        AGGREGATE.replace(b"<feedback>", b'<feedback xmlns="urn:ietf:params:xml:ns:dmarc-2.0">'),
        AGGREGATE.replace(b"<feedback>", b'<d:feedback xmlns:d="x">').replace(b"</feedback>", b"</d:feedback>"),
        AGGREGATE.replace(b"<feedback>", b'<x:schema xmlns:x="y"><feedback>'),
        AGGREGATE.decode().replace('"1.0"?', '"1.0" encoding="utf-16"?').encode("utf-16"),
        AGGREGATE.replace(b'"1.0"?', b'"1.0" encoding="windows-1252"?'),
        AGGREGATE.replace(b"<feedback>", b"<!-- x --><?y z?><feedback>"),
        AGGREGATE + b"<",
    ],
    ids=["mark", "namespace", "prefix", "in a schema", "utf-16", "windows-1252", "comment", "garbage behind"],
)
def test_bom_namespaces_and_encoding_do_not_affect_result(document: bytes) -> None:
    assert feedback(document) == feedback(AGGREGATE)


def test_report_can_be_parsed_byte_by_byte() -> None:
    pieces = (AGGREGATE[at : at + 1] for at in range(len(AGGREGATE)))
    assert parse_aggregate(pieces) == parse_aggregate([AGGREGATE])


def test_empty_elements_are_omitted() -> None:
    assert "record" not in feedback(AGGREGATE.partition(b"<record>")[0] + b"<record/></feedback>")


DOCTYPES = [
    b'<!DOCTYPE feedback [<!ENTITY a "b">]>',
    b'<!DOCTYPE feedback [<!ENTITY a SYSTEM "file:///etc/hostname">]>',
    b'<!DOCTYPE feedback [<!ENTITY % p SYSTEM "http://127.0.0.1:1/x"> %p;]>',
    b'<!DOCTYPE feedback [<!ENTITY l "ha"><!ENTITY m "&l;&l;&l;&l;"><!ENTITY n "&m;&m;&m;&m;">]>',
]


@pytest.mark.parametrize("doctype", DOCTYPES, ids=["entity", "external", "parameter", "laughs"])
def test_entity_declarations_are_rejected(doctype: bytes) -> None:
    document = AGGREGATE.replace(b"<feedback>", doctype + b"<feedback>")
    with pytest.raises(NotAReport, match="entities"):
        parse_aggregate([document])


def test_external_dtd_is_not_loaded() -> None:
    document = AGGREGATE.replace(b"<feedback>", b'<!DOCTYPE feedback SYSTEM "http://127.0.0.1:1/x"><feedback>')
    assert feedback(document) == feedback(AGGREGATE)
    with pytest.raises(NotAReport):
        parse_aggregate([document.replace(b"17", b"&x;")])


@pytest.mark.parametrize(
    "document",
    [
        b"",
        b"text",
        b"<html><feedback/></html>",
        b"<feedback/>",
        AGGREGATE[:-30],
        AGGREGATE.replace(b"policy_published", b"policy"),
        b"<feedback>" * 10_000,
        AGGREGATE.replace(b'"1.0"?', b'"1.0" encoding="no-such"?'),
        AGGREGATE.replace(b"<feedback>", b"<feedback a='" + b"x" * 400_000 + b"'>"),
        AGGREGATE.replace(b"<version>", b"<" + b"v" * 200 + b"/><version>"),
        AGGREGATE.replace(b"17", b"\xff\xfe"),
    ],
    ids=["empty", "text", "html", "bare", "cut", "no policy", "deep", "encoding", "long tag", "long name", "octets"],
)
def test_malformed_or_unrelated_xml_is_not_a_report(document: bytes) -> None:
    with pytest.raises(NotAReport):
        parse_aggregate(document[at : at + 65536] for at in range(0, len(document), 65536))


def test_dmarc_report_records_beyond_limit_are_truncated() -> None:
    report = parse_aggregate([with_records(RECORD * (aggregate.MAX_RECORDS + 100))])
    assert report.properties["truncated"] is True
    assert len(report.properties["feedback"]["record"]) == aggregate.MAX_RECORDS
    as_json = report.to_json(100_000)
    assert 500 < len(as_json["feedback"]["record"]) < aggregate.MAX_RECORDS
    assert as_json["feedback"]["report_metadata"]["report_id"] == "17"


@pytest.mark.slow
def test_dmarc_report_xml_elements_beyond_limit_are_truncated() -> None:
    document = with_records(b"<record>" + b"<a/>" * (aggregate.MAX_ELEMENTS + 10))
    report = parse_aggregate([document])
    assert report.properties["truncated"] is True
    assert len(report.properties["feedback"]["record"]) == 1


def test_long_text_in_dmarc_report_is_truncated() -> None:
    assert len(feedback(AGGREGATE.replace(b"17", b"x" * 100_000))["report_metadata"]["report_id"]) == 2000
