"""The contents of the ARC-Authentication-Results header."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mailauth.arc_seal_results import format_results_from_checks, merge_results_headers
from mtaq.protocols.mailauth.authres import parse_authres
from mtaq.protocols.mailauth.dkim import DkimResult, SignatureResult
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.protocols.mailauth.dkim_signature import SignatureId
from mtaq.protocols.mailauth.iprev import IprevResult
from mtaq.protocols.mailauth.verdict import Verdict

NOW = datetime(2025, 12, 1, tzinfo=UTC)


def verdicts_from_checks(checks: list[Any], **changes: Any) -> list[Verdict]:
    read = parse_authres(format_results_from_checks("mx.example.com", checks, **changes))
    assert read.authserv_id == "mx.example.com"
    return list(read.verdicts)


def test_authentication_results_rebuilt_from_json_checks_match_the_originals() -> None:
    named = SignatureId("example.com", "s1", "@example.com", "b" * 40, "rsa-sha256")
    results = DkimResult((SignatureResult("pass", named, "bbbbbbbb"), SignatureResult("fail", named, "cc", "why not")))
    iprev = IprevResult("pass", "192.0.2.1", "mx.example.net")
    assert verdicts_from_checks([*results.to_json()]) == [*results.verdicts()]
    assert verdicts_from_checks([*iprev.to_json()])[0].properties == iprev.verdicts()[0].properties


def test_all_check_types_are_formatted_in_order() -> None:
    """See RFC 8601."""
    checks = [
        {"spf": "pass", "smtp.mailfrom": "a@example.net", "smtp.helo": "h.example", "explanation": "x"},
        {"dmarc": "fail", "header.from": "example.org", "policy": "reject", "disposition": "reject", "aligned": {}},
        {"arc": "pass", "instances": 2, "oldest-pass": 1, "sealers": ["a.example"]},
        {"spam": "ham", "score": 1.5, "threshold": 5, "engine": "rspamd"},
        {"other": "pass"}, {"spf": 5}, {"spf": "no word; x=y"}, "x", None,
    ]  # fmt: skip
    assert verdicts_from_checks(checks) == [
        Verdict("spf", "pass", None, (("smtp.mailfrom", "a@example.net"), ("smtp.helo", "h.example"))),
        Verdict("dmarc", "fail", None, (("header.from", "example.org"), ("policy.dmarc", "reject"))),
        Verdict("arc", "pass", None, (("header.oldest-pass", "0"),)),
        Verdict("x-spam", "ham", None, (("policy.score", "1.5"), ("policy.threshold", "5"))),
    ]


def test_arc_result_at_sealing_time_replaces_earlier_one() -> None:
    assert verdicts_from_checks([{"spf": "pass"}], arc="fail") == [Verdict("arc", "fail"), Verdict("spf", "pass")]
    assert verdicts_from_checks([{"arc": "none"}], arc="fail") == [Verdict("arc", "fail")]
    assert format_results_from_checks("mx.example.com", []) == b"mx.example.com;\r\n none"


@given(st.dictionaries(st.sampled_from(["spf", "smtp.helo", "dkim", "domain", "header.i"]), st.text()))
def test_json_check_values_cannot_inject_authentication_results_or_line_breaks(item: dict[str, str]) -> None:
    results = format_results_from_checks("mx.example.com", [item | {"spf": "pass"}])
    assert len(parse_authres(results).verdicts) == 1
    assert b"\n" not in results.replace(b"\r\n ", b"")


def fields(*values: str) -> SignedMessage:
    section = "".join(f"Authentication-Results: {value}\r\n" for value in values)
    return SignedMessage(f"{section}From: a@b.test\r\n\r\n".encode())


def test_only_own_authentication_results_headers_are_merged() -> None:
    """See RFC 8617 §4.1.1."""
    message = fields(
        "(we) MX.example.com 1 (say); spf=pass (a; \"b\") smtp.mfrom=x@y.test \r\n\t",
        "mx.example.net; spf=fail", "garbage here", "mx.example.com; none",
        'mx.example.com; dkim=fail reason="a; b" header.d=y.test',
    )  # fmt: skip
    assert merge_results_headers(message, "mx.example.com").replace(b"\r\n\t", b" ") == (
        b'mx.example.com; spf=pass (a; "b") smtp.mfrom=x@y.test; dkim=fail reason="a; b" header.d=y.test'
    )


@pytest.mark.parametrize(
    ("values", "arc", "expected"),
    [
        ([], None, b"mx.example.com; none"),
        ([], "none", b"mx.example.com; arc=none"),
        (["mx.example.com; spf=pass"], "fail", b"mx.example.com; arc=fail; spf=pass"),
        (["mx.example.com; arc=pass"], "fail", b"mx.example.com; arc=pass"),
    ],
)
def test_arc_result_is_added_only_if_headers_have_none(values: list[str], arc: str | None, expected: bytes) -> None:
    assert merge_results_headers(fields(*values), "mx.example.com", arc=arc) == expected
