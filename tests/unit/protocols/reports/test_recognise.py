"""Recognizing reports among incoming mail."""

from __future__ import annotations

import gzip

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.reports import Report, may_be_report, parse_report
from tests.unit.protocols.reports.mails import (
    AGGREGATE,
    TLS_REPORT,
    aggregate_mail,
    attachment,
    dsn_mail,
    mixed,
    part,
    read,
    zipped,
)

NAME = "reporter.example!local.example!1700000000!1700086399"


@pytest.mark.parametrize(
    ("carrier", "kind"),
    [
        (attachment("application/gzip", gzip.compress(AGGREGATE)), "dmarc"),
        (attachment("application/octet-stream", gzip.compress(AGGREGATE), f"{NAME}.xml.gz"), "dmarc"),
        (attachment("application/octet-stream", zipped(("r.xml", AGGREGATE)), f"{NAME}.zip"), "dmarc"),
        (attachment("application/x-zip-compressed", zipped(("r.xml", AGGREGATE))), "dmarc"),
        (attachment("application/whatever", AGGREGATE, f"{NAME}.xml"), "dmarc"),
        (part("text/xml", AGGREGATE), "dmarc"),
        (attachment("text/xml", AGGREGATE.decode().encode("utf-16")), "dmarc"),
        (attachment("application/tlsrpt+gzip", gzip.compress(TLS_REPORT)), "tlsrpt"),
        (part("application/tlsrpt+json", TLS_REPORT), "tlsrpt"),
        (attachment("application/gzip", gzip.compress(TLS_REPORT), "r.json.gz"), "tlsrpt"),
    ],
)
@pytest.mark.parametrize("alone", [True, False])
def test_report_is_found_in_every_attachment_format(carrier: bytes, kind: str, alone: bool) -> None:
    content = b"From: a@reporter.example\r\n" + carrier if alone else mixed(part("text/plain", "see"), carrier)
    assert may_be_report(content, "a@reporter.example")
    report = read(content)
    assert report is not None
    assert report["type"] == kind


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"Subject: hello\r\n\r\nhello\r\n",
        b"Subject: Report Domain: x\r\n\r\nhello\r\n",
        mixed(part("text/plain", "hello"), part("text/html", "<p>hello"), top="multipart/alternative"),
        mixed(part("text/plain", "hello"), attachment("application/pdf", b"%PDF-1.7", "a.pdf")),
        mixed(part("text/plain", "hello"), attachment("application/octet-stream", zipped(("a", b"b")), "a.docx")),
        mixed(part("text/plain", "hello"), attachment("application/octet-stream", b"MZ", "a.zip")),
    ],
)
def test_quick_check_for_bounces_and_reports_skips_ordinary_mail(content: bytes) -> None:
    assert not may_be_report(content, "ada@example.org")
    assert parse_report(content, envelope="ada@example.org") is None


@pytest.mark.parametrize(
    "content",
    [
        mixed(part("text/plain", "x"), attachment("application/zip", zipped(("thesis.xml", b"<thesis/>")))),
        mixed(part("text/plain", "x"), attachment("application/gzip", gzip.compress(bytes(30_000_000)))),
        mixed(part("text/plain", "x"), attachment("application/json", b'{"a":1}')),
        aggregate_mail(AGGREGATE[:-20]),
        mixed(part("text/plain", "x"), top="multipart/report; report-type=delivery-status"),
    ],
    ids=["other XML", "bomb", "other JSON", "cut", "no machine-readable part"],
)
def test_mail_that_only_resembles_a_report_passes_quick_check_but_not_parser(content: bytes) -> None:
    assert may_be_report(content, "ada@example.org")
    assert parse_report(content, envelope="ada@example.org") is None


def test_report_is_found_after_unrelated_attachment() -> None:
    carriers = [attachment("application/zip", zipped(("a.xml", b"<a/>"))), attachment("text/xml", AGGREGATE)]
    assert read(mixed(*carriers)) is not None


def nested(depth: int, inner: bytes) -> bytes:
    for level in range(depth):
        mark = f"b{level}".encode()
        head = b'Content-Type: multipart/mixed; boundary="' + mark + b'"\r\n\r\n--' + mark + b"\r\n"
        inner = head + inner + b"\r\n--" + mark + b"--\r\n"
    return inner


def test_mime_nesting_is_limited_to_thirty_levels() -> None:
    carrier = attachment("text/xml", AGGREGATE)
    assert read(nested(30, carrier)) is not None
    assert read(nested(31, carrier)) is None
    assert not may_be_report(nested(31, carrier), "a@b.example")
    assert read(nested(5000, b"\r\nx"), "") is None


def test_mail_with_over_a_thousand_parts_is_not_a_report() -> None:
    empty = [b"\r\n"] * 1100
    assert read(mixed(attachment("text/xml", AGGREGATE), *empty[:900])) is not None
    assert read(mixed(attachment("text/xml", AGGREGATE), *empty)) is None


def test_quick_check_treats_large_multipart_as_possible_report() -> None:
    assert may_be_report(mixed(part("text/plain", "x" * 100_000)), "a@b.example")


@pytest.mark.parametrize("room", [30, 64, 200, 1000, 3000, 10**6])
def test_report_json_is_truncated_to_size_limit(room: int) -> None:
    report = Report("dsn", {"reporting-mta": "x" * 100, "recipients": [{"a": "b" * 50}] * 40}, ("recipients",))
    as_json = report.to_json(room)
    assert as_json["type"] == "dsn"
    assert len(orjson.dumps(as_json)) <= max(room, 40)
    assert as_json.get("truncated") is (True if room < 3000 else None)
    assert len(report.properties["recipients"]) == 40
    assert Report("mdn", {"a": "b" * 5000}).to_json(100) == {"type": "mdn", "truncated": True}


WHOLE = [dsn_mail(), aggregate_mail(), mixed(part("application/tlsrpt+json", TLS_REPORT))]


@pytest.mark.slow
@pytest.mark.parametrize("content", WHOLE, ids=["dsn", "dmarc", "tlsrpt"])
def test_truncated_report_does_not_raise(content: bytes) -> None:
    for end in range(0, len(content), 3):
        orjson.dumps(read(content[:end], ""))
        orjson.dumps(read(content[end:], ""))


@given(st.sampled_from(WHOLE), st.data())
def test_corrupted_report_does_not_raise(content: bytes, data: st.DataObject) -> None:
    at = data.draw(st.integers(0, len(content)))
    changed = content[:at] + data.draw(st.binary(max_size=8)) + content[at + data.draw(st.integers(0, 8)) :]
    may_be_report(changed, "")
    orjson.dumps(read(changed, ""))
