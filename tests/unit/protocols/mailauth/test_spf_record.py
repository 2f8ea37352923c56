"""Parsing of SPF records and expansion of macros."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mailauth.spf_record import (
    Directive,
    SpfSyntaxError,
    expand,
    is_spf_record,
    parse_explanation,
    parse_record,
    uses_macro,
)

VALUES = {"s": "a.b-c@x.test", "l": "a.b-c", "d": "mail.x.test", "i": "192.0.2.1", "h": "host"}.__getitem__


@pytest.mark.parametrize("text", ["v=spf1", "v=spf1 ", "V=SPF1 -all", "v=spf1  a"])
def test_record_is_recognized_by_version_prefix(text: str) -> None:
    assert is_spf_record(text)


@pytest.mark.parametrize("text", ["", "v=spf10", "v=spf1\t-all", " v=spf1", "v=spf1\n", "v=spf2 -all", "x v=spf1 -all"])
def test_text_without_exact_version_prefix_is_not_a_record(text: str) -> None:
    assert not is_spf_record(text)


def test_directives_keep_order_and_unknown_modifiers_are_ignored() -> None:
    record = parse_record("v=spf1 +A/24//64 ~include:%{d}.x.test ip4:192.0.2.0/24 ?ip6:2001:db8::/32 x=1 x=2 -ALL")
    assert [(d.result, d.mechanism) for d in record.directives] == [
        ("pass", "a"),
        ("softfail", "include"),
        ("pass", "ip4"),
        ("neutral", "ip6"),
        ("fail", "all"),
    ]
    assert record.directives[0] == Directive("+A/24//64", "pass", "a", None, 24, 64)
    assert record.directives[2].network == 0xC0000200
    assert record.directives[3].bits6 == 32
    assert record.redirect is None
    assert record.explanation is None


@pytest.mark.parametrize(
    "terms",
    [
        "moo", "=a", "-", "all:", "all/8", "-all.", "include", "include:", "include/8", "exists", "ptr/24", "ptr:",
        "ip4", "ip4:", "ip4:1.2.3", "ip4:1.2.3.256", "ip4:01.2.3.4", "ip4:1.2.3.4/33", "ip4:1.2.3.4//32",
        "ip4:1.2.3.4/032", "ip6", "ip6::::", "ip6:1.2.3.4", "ip6:2001:db8::/129", "ip6:fe80::1%eth0",
        "ip6:2001:db8:://64", "a/33", "a//129", "a/", "a:", "a:test", "a:test.", "a:x.1", "a:x.-y", "a:x.y-", "a:x.y_z",
        "a:x.test%",
        "a:x.%test", "a:x.test/024", "a:%{d", "a:%{}", "a:%{z}", "a:%{d0}", "a:%{dr9}", "a:%{c}", "a:%{d}x",
        "a:%%{d}",
        "redirect=", "redirect=x", "redirect=x.test redirect=x.test", "exp=", "exp=x.test exp=y.test", "x=%", "x=%{c}",
        "1x=y", "a:\x7f.test", "a:x.test\ty", "a:é.test",
    ],
)  # fmt: skip
def test_invalid_term_anywhere_is_a_syntax_error(terms: str) -> None:
    with pytest.raises(SpfSyntaxError) as caught:
        parse_record(f"v=spf1 +all {terms}")
    assert len(str(caught.value)) < 150


@pytest.mark.parametrize(
    "terms",
    ["a:x.test.", "a:x.%{d}", "a:x.%%", "a:foo:bar/baz.x.test/24", "a:x.a-1", "a/0//0", "mx//128",
     "exists:%{l1r+-}.x.t0", "ptr:%{p}", "ip6:::ffff:1.2.3.4", "moo.cow-far_out=man:dog/cat", "x=",
     "a:x.test//64", "A:X.TEST"],
)  # fmt: skip
def test_unusual_but_valid_terms_are_accepted(terms: str) -> None:
    parse_record(f"v=spf1 {terms}")


@pytest.mark.parametrize(
    ("text", "expanded"),
    [
        ("%{l}", "a.b-c"),
        ("%{lr}", "b-c.a"),
        ("%{l1}", "b-c"),
        ("%{l-}", "a.b.c"),
        ("%{l1r-}", "a.b"),
        ("%{l9.-}", "a.b.c"),
        ("%{l2r.-}", "b.a"),
        ("%{d2}", "x.test"),
        ("%{d99999999999999999999}", "mail.x.test"),
        ("%{ir}.%{h}", "1.2.0.192.host"),
        ("%{S}", "a.b-c%40x.test"),
        ("%%%_%-%{h}}", "% %20host}"),
    ],
)
def test_macros_are_split_reversed_truncated_and_escaped(text: str, expanded: str) -> None:
    assert expand(parse_explanation(text), VALUES) == expanded


def test_macro_values_are_not_expanded_recursively() -> None:
    assert expand(parse_explanation("%{h}"), {"h": "%{s}%"}.__getitem__) == "%{s}%"


def test_spf_macro_detection_ignores_literal_text() -> None:
    pieces = parse_explanation("s %{L} d")
    assert uses_macro(pieces, "sl")
    assert not uses_macro(pieces, "sd")


@given(st.text(alphabet=" %{}=:/.-+~?_,abeimnopqrsxall0123456789\r\né", max_size=60))
def test_arbitrary_text_parses_or_raises_syntax_error(text: str) -> None:
    try:
        record = parse_record("v=spf1 " + text)
    except SpfSyntaxError:
        return
    assert len(record.directives) <= len(text)


@pytest.mark.parametrize("piece", ["a ", "%", "%{d", ".", "ip4:1.2.3.4/", "%{d" + "1" * 50, "a:" + "a" * 50, "x=%% "])
def test_64_kb_invalid_record_is_rejected_with_short_error(piece: str) -> None:
    with pytest.raises(SpfSyntaxError) as caught:
        parse_record("v=spf1 a:" + piece * (65_000 // len(piece)) + "_")
    assert len(str(caught.value)) < 150


def test_term_limit_does_not_apply_to_ip_mechanisms() -> None:
    assert len(parse_record("v=spf1 " + "ip4:192.0.2.1 " * 4600).directives) == 4600
    assert len(parse_record("v=spf1" + " a" * 50).directives) == 50
    with pytest.raises(SpfSyntaxError):
        parse_record("v=spf1" + " a" * 25 + " x=y" * 26)
