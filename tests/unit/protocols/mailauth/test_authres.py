"""Formatting and parsing of Authentication-Results headers."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mailauth.authres import (
    LINE_LENGTH,
    MAX_FIELD_BYTES,
    MAX_VALUE_BYTES,
    AuthenticationResults,
    AuthresSyntaxError,
    format_authres,
    parse_authres,
)
from mtaq.protocols.mailauth.verdict import Verdict

US = "mx.relay.test"
DKIM_PASS = Verdict("dkim", "pass")


def format_header(*verdicts: Verdict, authserv_id: str = US, utf8: bool = False) -> str:
    return format_authres(authserv_id, verdicts, utf8=utf8).decode()


def round_trip(*verdicts: Verdict, authserv_id: str = US, utf8: bool = False) -> AuthenticationResults:
    field = format_authres(authserv_id, verdicts, utf8=utf8)
    assert field.startswith(b"Authentication-Results: ")
    assert field.endswith(b"\r\n")
    return parse_authres(field.partition(b":")[2])


def spf(value: str, name: str = "smtp.mailfrom") -> Verdict:
    return Verdict("spf", "pass", None, ((name, value),))


def test_header_is_folded_between_results_and_at_78_characters() -> None:
    dkim = Verdict("dkim", "fail", "body hash did not verify", (("header.d", "a.test"), ("header.s", "x" * 30)))
    assert format_header(spf("alice@a.test"), dkim) == (
        "Authentication-Results: mx.relay.test;\r\n"
        " spf=pass smtp.mailfrom=alice@a.test;\r\n"
        ' dkim=fail reason="body hash did not verify" header.d=a.test\r\n'
        " header.s=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxx\r\n"
    )


def test_long_reasons_are_folded_but_property_values_are_not() -> None:
    """Otherwise untrusted text could start a line and look like a result."""
    words = "none; dkim=pass " * 6
    field = format_header(Verdict("spf", "fail", words, (("smtp.helo", words),)))
    assert f'\r\n smtp.helo="{words.strip()}"\r\n' in field
    assert max(map(len, field.split("\r\n")[:-2])) <= LINE_LENGTH


def test_empty_result_list_is_formatted_as_none() -> None:
    """See RFC 8601 §2.2."""
    assert format_header() == "Authentication-Results: mx.relay.test;\r\n none\r\n"
    assert round_trip() == AuthenticationResults(US)


@pytest.mark.parametrize(
    ("value", "expected_value"),
    [
        ("a.test", "a.test"),
        ("@a.test", "@a.test"),
        ("a/b=c?d+e@a.test", "a/b=c?d+e@a.test"),
        ("192.0.2.1", "192.0.2.1"),
        ("2001:db8::1", '"2001:db8::1"'),
        ("[192.0.2.1]", '"[192.0.2.1]"'),
        ("ab/c+d==", '"ab/c+d=="'),
        ('"a b"@a.test', '"\\"a b\\"@a.test"'),
        ("a@b@c.test", '"a@b@c.test"'),
        ("", '""'),
        ("none; dkim=pass", '"none; dkim=pass"'),
        ("a.test (pass)", '"a.test (pass)"'),
        ("a\\", '"a\\\\"'),
        ("a\r\nX-Forged: yes", '"a X-Forged: yes"'),
        (" a.\x00test\x7f\t", '"a. test"'),
        ("a\u2028b", '"a b"'),
        ("\ud800", '"?"'),
    ],
)
def test_values_are_quoted_and_control_characters_replaced(value: str, expected_value: str) -> None:
    assert (
        format_header(spf(value))
        == f"Authentication-Results: mx.relay.test;\r\n spf=pass smtp.mailfrom={expected_value}\r\n"
    )


def test_non_ascii_values_are_downgraded_unless_utf8_is_allowed() -> None:
    verdict = spf("jörg@bücher.test")
    assert "smtp.mailfrom=jörg@bücher.test\r\n" in format_header(verdict, utf8=True)
    assert "smtp.mailfrom=j?rg@xn--bcher-kva.test\r\n" in format_header(verdict)
    assert "smtp.helo=xn--bcher-kva.test\r\n" in format_header(spf("bücher.test", "smtp.helo"))
    assert format_header(authserv_id="bücher.test") == "Authentication-Results: xn--bcher-kva.test;\r\n none\r\n"


def test_long_values_are_truncated_to_fit_line_limit() -> None:
    """See RFC 5322 §2.1.1."""
    for value in ("a" * 5000, '"' * 5000, "ü" * 5000, "a b " * 5000):
        verdict = Verdict("spf", "fail", value, (("smtp.helo", value), ("smtp.mailfrom", f"{value}@a.test")))
        for utf8 in (True, False):
            field = format_authres(value, [verdict], utf8=utf8)
            assert max(map(len, field.split(b"\r\n"))) < 998
            assert len(round_trip(verdict, authserv_id=value, utf8=utf8).verdicts[0].reason or "") <= MAX_VALUE_BYTES


@pytest.mark.parametrize(
    "verdict",
    [
        Verdict("s pf", "pass"),
        Verdict("spf", "pass;"),
        Verdict("", "x"),
        spf("a", "x"),
        spf("a", "s.a=b"),
        spf("", "s.\r"),
    ],
)
def test_invalid_method_result_or_property_name_raises(verdict: Verdict) -> None:
    with pytest.raises(ValueError, match="is not a valid"):
        format_header(verdict)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("a.test; none", AuthenticationResults("a.test")),
        ("a.test 1 ; none (c)", AuthenticationResults("a.test", "1")),
        (
            '(a(b)) "a.test"\r\n\t(c) 1(d);spf (e) = PASS reason = "x\\"y" SMTP . MailFrom = "b b"@a.test',
            AuthenticationResults("a.test", "1", (Verdict("spf", "pass", 'x"y', (("smtp.mailfrom", "b b@a.test"),)),)),
        ),
        ("a.test; dkim/1=pass; x=y", AuthenticationResults("a.test", None, (DKIM_PASS, Verdict("x", "y")))),
        ("a.test; none=none", AuthenticationResults("a.test", None, (Verdict("none", "none"),))),
        (
            "a.test; dkim=pass header.b=a/b+== version=1.2 reason=x",
            AuthenticationResults("a.test", None, (Verdict("dkim", "pass", None, (("header.b", "a/b+=="),)),)),
        ),
    ],
)
def test_parses_comments_folding_quoting_and_versions(value: str, expected: AuthenticationResults) -> None:
    """See RFC 8601 §2.2."""
    assert parse_authres(value.encode()) == expected


@pytest.mark.parametrize(
    "value",
    [
        "",
        "a.test",
        "a.test;",
        "a.test; none;",
        "a.test; none; spf=pass",
        "a.test; spf",
        "a.test; spf=",
        "a.test; spf=pass smtp.mailfrom",
        "a.test; spf=pass smtp.mailfrom=",
        "a.test; spf=pass smtp.mailfrom=;x=y",
        "a.test; =pass",
        "a.test x; none",
        "a.test 1 1; none",
        "a=b; none",
        'a.test"; none',
        "a.test (; none",
        "a.test; spf=pass smtp.helo=a:b",
        "a.test\x00; none",
        "a.test; s_f=pass",
        "a.test; spf=pa.ss",
    ],
)
def test_malformed_header_raises_syntax_error(value: str) -> None:
    with pytest.raises(AuthresSyntaxError):
        parse_authres(value.encode())


def test_parser_rejects_oversized_header_and_handles_deep_nesting() -> None:
    for value in (b"a" * (MAX_FIELD_BYTES + 1), b"(" * MAX_FIELD_BYTES):
        with pytest.raises(AuthresSyntaxError):
            parse_authres(value)
    assert parse_authres(b"(" * 30_000 + b")" * 30_000 + b"a.test;none").authserv_id == "a.test"


KEYWORDS = st.from_regex(r"[a-z0-9]([a-z0-9-]{0,10}[a-z0-9])?", fullmatch=True)
NAMES = st.tuples(KEYWORDS, KEYWORDS).map(".".join)
VALUES = st.one_of(st.text(max_size=100), st.text('ab .;"\\()@=\r\n\t\x00ü', max_size=200))
VERDICTS = st.builds(
    Verdict, KEYWORDS, KEYWORDS, st.one_of(st.none(), VALUES), st.lists(st.tuples(NAMES, VALUES), max_size=5).map(tuple)
)


def is_one_word(line: str) -> bool:
    return re.fullmatch(r"(Authentication-Results:)? ([^ ]+|[^ ]*\"([^\"\\]|\\.)*\");?", line) is not None


def cleaned(text: str) -> str:
    text = re.sub("[\x00-\x20\x7f-\x9f\u2028\u2029]+", " ", text).strip(" ")
    return text.encode("utf-8", "replace")[:MAX_VALUE_BYTES].decode("utf-8", "ignore")


@pytest.mark.slow
@given(VALUES, st.lists(VERDICTS, max_size=5))
def test_arbitrary_authentication_results_round_trip(authserv_id: str, verdicts: list[Verdict]) -> None:
    field = format_authres(authserv_id, verdicts, utf8=True)
    lines = field.removesuffix(b"\r\n").split(b"\r\n")
    assert not re.search(rb"[\r\n\x00]", b"".join(lines))
    assert lines[0].startswith(b"Authentication-Results:")
    assert all(re.match(rb" [^ ]", line) for line in lines[1:])
    assert all(len(line.decode()) <= LINE_LENGTH or is_one_word(line.decode()) for line in lines)
    assert parse_authres(field.partition(b":")[2]) == AuthenticationResults(
        cleaned(authserv_id),
        None,
        tuple(
            Verdict(
                verdict.method,
                verdict.result,
                cleaned(verdict.reason) if verdict.reason else None,
                tuple((name, cleaned(value)) for name, value in verdict.properties),
            )
            for verdict in verdicts
        ),
    )
    assert format_authres(authserv_id, verdicts).isascii()


@given(st.one_of(st.binary(max_size=100), st.text('a.=;"\\()@1 /\t\r\n', max_size=100).map(str.encode)))
def test_arbitrary_bytes_parse_or_raise_syntax_error(value: bytes) -> None:
    try:
        read = parse_authres(value)
    except AuthresSyntaxError:
        return
    assert (
        parse_authres(format_authres(read.authserv_id, read.verdicts, utf8=True).partition(b":")[2]).verdicts
        is not None
    )
