"""Extraction of author domains from the From header."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mailauth.from_field import (
    MAX_DOMAINS,
    MAX_FIELD_BYTES,
    AuthorDomains,
    find_author_domains,
    parse_from_header,
    to_a_label_domain,
)
from mtaq.protocols.mime.headers import MAX_TRACE_BYTES

CEO = ("bank.test",)


@pytest.mark.parametrize(
    "value",
    [
        "ceo@bank.test",
        "CEO <ceo@bank.test>",
        '"Doe, John" <j@bank.test>, a@BANK.test',
        "Doe, John <j@bank.test>",
        "John Q. Public <j@bank.test>",
        "a@bank.test (Comment (nested \\) ) <x@evil.test>)",
        "=?utf-8?Q?J=C3=B6rg?= <j@bank.test>",
        "=?utf-8?Q?user@evil.test?= <j@bank.test>",
        "=?utf-8?Q?user=40evil.test?= Jr. <j@bank.test>",
        '"user@evil.test" Jr. <j@bank.test>, "B" <b@bank.test>',
        "Jörg [Jack] <j@bank.test>",
        '"ceo@evil.test"@bank.test',
        '"a\\"@evil.test" <ceo@bank.test>',
        "<@evil.test,@[192.0.2.1]:ceo@bank.test>",
        "Group: a@bank.test, B <b@bank.test>;",
        "Group: a@bank.test",
        ", a@bank.test,,",
        "ceo@bank.test.",
        "ceo@bank .test",
        "ceo@(x)bank(y) .\r\n\ttest(z)",
        "ceo @ bank . test",
        "CEO <ceo@bank.test",
        "@bank.test",
        "ceo@bank\u200b.test",
        "ceo@ｂａｎｋ。test",
    ],
)
def test_finds_domain_in_valid_and_common_malformed_addresses(value: str) -> None:
    """See RFC 5322."""
    assert find_author_domains(f"Subject: x\r\nFrom: {value}\r\n\r\n".encode()) == AuthorDomains(CEO)


@pytest.mark.parametrize(
    "value",
    [
        "ceo@bank.test, x@evil.test",
        "ceo@bank.test <x@evil.test>",
        "ceo@bank.test; x@evil.test",
        "<ceo@bank.test> x@evil.test",
        "CEO <ceo@bank.test> <x@evil.test>",
        "ceo@bank.test@evil.test",
        "=?utf-8?q?<ceo@bank.test>?= <x@evil.test>",
        "ceo\\@bank.test@evil.test",
        "<@bank.test@evil.test>",
        "G: ceo@bank.test;, x@evil.test",
    ],
)
def test_every_domain_a_client_might_display_is_an_author_domain(value: str) -> None:
    assert parse_from_header(value.encode()) == AuthorDomains(("bank.test", "evil.test"))


def test_internationalized_domains_become_a_labels() -> None:
    """See RFC 9989 §5.3.1."""
    assert parse_from_header("a@Bücher.test, b@xn--bcher-kva.test".encode()) == AuthorDomains(("xn--bcher-kva.test",))


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"<>",
        b"Mailer-Daemon",
        b"undisclosed-recipients:;",
        b'"ceo@bank.test"',
        b'"ceo@bank.test',
        b'"ceo@bank.test", x@evil.test',
        b"[ceo@bank.test] <x@evil.test>",
        b"<=?utf-8?q?ceo=40bank.test?=><x@evil.test>",
        b"=?utf-8?q?ceo=40bank.test?=><x@evil.test>",
        b"=?x-unknown?q?ceo@bank.test?=, x@evil.test",
        b'x@evil.test "ceo@bank.test"',
        b'<x@evil.test> "ceo@bank.test"',
        b"=?utf-8?q?ceo=40bank.test?=, x@evil.test",
        b"=?utf-8?q?ceo=40bank.test?=x; x@evil.test",
        b"<x@evil.test> =?utf-8?B?Y2VvQGJhbmsudGVzdA==?=",
        b"=?utf-8?q?ceo=40bank.test?=@evil.test",
        b'"=?utf-8?q?ceo=40bank.test?="@evil.test',
        b'"=?utf-8?b?Y2VvQGJhbmsudGVzdA==?==?utf-8?q?=0A=00?="@evil.test',
        b"ceo@bank.test (comment",
        b"a@[192.0.2.1]",
        b"a@[1.2.3.4",
        b"u@",
        b"u@.",
        b"u@.bank.test",
        b"a@bank..test",
        b"ceo@bank example",
        b"ceo@bank.test evil",
        b"ceo@bank.test x@evil.test",
        b'u@bank"x".test',
        b"ceo@bank\x00.test",
        b"ceo@bank.test\x7f",
        b"(\x00) ceo@bank.test",
        "ceo@bank\u3000.test".encode(),
        "ceo@bank\u00a0.test".encode(),
        b"ceo@b\xfccher.test",
        b"ceo@=?utf-8?q?bank.test?=",
        b"ceo@" + b"a" * 64 + b".test",
        b"ceo@" + b"a." * 127 + b"test",
        b"good@bank.test, bad@[192.0.2.1]",
    ],
)
def test_missing_or_ambiguous_from_domain_is_reported_as_problem(value: bytes) -> None:
    found = parse_from_header(value)
    assert not found.domains
    assert found.problem


@pytest.mark.parametrize(
    "content",
    [
        b"Subject: x\r\n\r\nFrom: ceo@bank.test\r\n",
        b"From: ceo@bank.test\r\nFrom: ceo@bank.test\r\n\r\n",
        b"From: ceo@bank.test\r\nFROM : x@evil.test\r\n\r\n",
        b"From: ceo@bank.test\nfrom:\n x@evil.test\n\n",
        b"Subject: x\r\n From: ceo@bank.test\r\n\r\n",
        b"",
        b"\r\nFrom: ceo@bank.test\r\n",
    ],
)
def test_exactly_one_from_header_is_required(content: bytes) -> None:
    """See RFC 9989 §4.4."""
    found = find_author_domains(content)
    assert not found.domains
    assert found.problem


@pytest.mark.parametrize(
    "other",
    [
        b" From: ceo@bank.test",
        b"\tFrom: ceo@bank.test",
        b"From\r\n : ceo@bank.test",
        b"From\r\n\t: ceo@bank.test",
        b"From\xc2\xa0: ceo@bank.test",
        b"\xef\xbb\xbfFROM: ceo@bank.test",
        b"Fr\0om: ceo@bank.test",
        b"From\x01 : ceo@bank.test",
        b"X: y\rFrom: ceo@bank.test",
        b"X: y\x0cfrom\0: ceo@bank.test",
    ],
)
def test_second_from_visible_only_to_lenient_parsers_is_detected(other: bytes) -> None:
    assert find_author_domains(other + b"\r\nFrom: x@evil.test\r\n\r\n").problem == "multiple From headers"
    if not other.startswith((b" ", b"\t")):
        assert find_author_domains(b"From: x@evil.test\r\n" + other + b"\r\n\r\n").problem == "multiple From headers"


@pytest.mark.parametrize(
    "other",
    [
        b"DKIM-Signature: h=date:\r\n\tfrom:to; d=bank.test",
        b"Subject: Fwd:\r\n From: ceo@bank.test",
        b"From ceo@bank.test Thu Jan  1 00:00:00 1970",
        b">From: ceo@bank.test",
        b"X-From: ceo@bank.test",
        b"From-Line: ceo@bank.test",
        "Gr\u00fc\u00dfe from: all".encode(),
    ],
)
def test_word_from_inside_other_headers_is_ignored(other: bytes) -> None:
    assert find_author_domains(other + b"\r\nFrom: ceo@bank.test\r\n\r\n") == AuthorDomains(CEO)


def test_second_from_is_detected_after_thousands_of_headers() -> None:
    filler = b"X-A: b\r\n" * 40_000
    assert (
        find_author_domains(b"From: a@bank.test\r\n" + filler + b"From: x@evil.test\r\n\r\n").problem
        == "multiple From headers"
    )


@pytest.mark.parametrize(
    "content",
    [
        b"From: " + b"(" * MAX_FIELD_BYTES + b"\r\n\r\n",
        b"From: " + b"a@b.test," * 100_000 + b"\r\n\r\n",
        b"From: " + b"a," * (MAX_FIELD_BYTES // 2) + b"\r\n\r\n",
        b"From: a@b.test\r\n" + b"X: y\r\n" * (MAX_TRACE_BYTES // 6) + b"\r\n",
        b"From: " + b", ".join(b"a@b%d.test" % number for number in range(MAX_DOMAINS + 1)) + b"\r\n\r\n",
    ],
)
def test_oversized_from_header_or_too_many_domains_is_a_problem(content: bytes) -> None:
    found = find_author_domains(content)
    assert not found.domains
    assert "too" in (found.problem or "") or "unterminated" in (found.problem or "")


@pytest.mark.parametrize(
    ("text", "domain"),
    [
        ("Example.TEST.", "example.test"),
        ("a_b.test", "a_b.test"),
        ("BÜCHER.test", "xn--bcher-kva.test"),
        ("localhost", "localhost"),
        ("", None),
        (".", None),
        ("a..b", None),
        ("-a.test", None),
        ("a b.test", None),
        ("a.test\n", None),
        ("\ud800.test", None),
        ("ü" * 10_000, None),
    ],
)
def test_to_a_label_domain_normalizes_or_returns_none(text: str, domain: str | None) -> None:
    assert to_a_label_domain(text) == domain


PIECES = st.sampled_from([*'@<>(),;:.\\"[] \t\x00', "a", "b.test", "=?utf-8?q?x?=", "ü", "\r\n "])


@given(st.one_of(st.binary(max_size=60), st.lists(PIECES, max_size=30).map(lambda parts: "".join(parts).encode())))
def test_arbitrary_from_header_yields_author_domains_or_a_problem(value: bytes) -> None:
    for found in (parse_from_header(value), find_author_domains(b"From: " + value + b"\r\n\r\nbody")):
        assert bool(found.domains) is (found.problem is None)
        assert all(to_a_label_domain(domain) == domain for domain in found.domains)
