"""Validation of the patterns, networks and notes in rules."""

from __future__ import annotations

import contextlib
from datetime import UTC, datetime, timedelta
from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.config.addresses import parse_smtp_name
from mtaq.model.address import Address
from mtaq.rules.patterns import PatternKind, compile_pattern
from mtaq.rules.types.local import LocalAddress, LocalAddresses
from mtaq.rules.values import (
    client_network,
    expiry_after,
    parse_ip,
    parse_network,
    parse_pattern,
    parse_plain_text,
)

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
ANN = Address("ann", "example.com")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Ann@Example.COM", ("ann@example.com", "exact")),
        ("*@Example.COM", ("*@example.com", "wildcard")),
        ("a?@example.com", ("a?@example.com", "wildcard")),
        ("*@*.xn--bcher-kva.example", ("*@*.bücher.example", "wildcard")),
        ("*@[192.0.2.1]", ("*@[192.0.2.1]", "wildcard")),
        ("POSTMASTER", ("postmaster", "exact")),
    ],
)
def test_address_pattern_type_is_detected_and_pattern_normalized(text, expected):
    assert parse_pattern(text) == expected


def test_explicit_pattern_type_overrides_detection():
    assert parse_pattern("a*b@example.com", "exact") == ("a*b@example.com", "exact")
    assert parse_pattern(r"A.+@example\.com", "regex") == (r"A.+@example\.com", "regex")


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("", None),
        ("ann", None),
        ("@example.com", None),
        ("ann@", None),
        ("ann@exa mple.com", None),
        ("*", None),
        ("*@", None),
        ("@*", None),
        ("*@exa..mple", None),
        ("*@[x]", None),
        ("", "regex"),
        ("a\nb", "regex"),
        ("a\x00@example.com", None),
        ("*\x1b@example.com", None),
        ("\ud800*@example.com", None),
        ("a" * 501, "regex"),
    ],
)
def test_invalid_pattern_is_rejected(text, kind):
    with pytest.raises(ValueError, match=r"expected|valid"):
        parse_pattern(text, kind)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("192.0.2.1", "192.0.2.1/32"),
        ("192.0.2.0/24", "192.0.2.0/24"),
        ("2001:DB8::1", "2001:db8::1/128"),
        ("::ffff:192.0.2.1", "192.0.2.1/32"),
    ],
)
def test_network_is_normalized(text, expected):
    assert str(parse_network(text)) == expected


@pytest.mark.parametrize("text", ["192.0.2.1/24", "192.0.2", "x", "", "192.0.2.0/33", "1" * 10_000])
def test_invalid_network_is_rejected(text):
    with pytest.raises(ValueError, match="expected"):
        parse_network(text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("192.0.2.1", "192.0.2.1/32"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ("2001:db8::/48", "2001:db8::/48"),
        ("::ffff:192.0.2.1", "192.0.2.1/32"),
    ],
)
def test_client_network_is_ipv4_address_or_ipv6_64_prefix(text, expected):
    assert str(client_network(text)) == expected


def test_expiry_is_rounded_up_to_whole_seconds():
    now = datetime(2026, 3, 1, 12, 0, 0, 1, tzinfo=UTC)
    assert expiry_after(now, 10) == datetime(2026, 3, 1, 12, 0, 11, tzinfo=UTC)
    assert expiry_after(now.replace(microsecond=0), 10) - now.replace(microsecond=0) == timedelta(seconds=10)


def test_ip_and_ehlo_name_are_normalized_and_validated():
    assert parse_ip("2001:DB8:0::1") == "2001:db8::1"
    assert parse_smtp_name("Mail.Example.COM") == "mail.example.com"
    for parse, text in ((parse_ip, "192.0.2.1/24"), (parse_smtp_name, "no name"), (parse_smtp_name, "a\r\nb")):
        with pytest.raises(ValueError, match="expected"):
            parse(text)


@pytest.mark.parametrize("text", ["a\nb", "\x1b[31mred", "x" * 501])
def test_note_with_control_characters_or_excess_length_is_rejected(text):
    with pytest.raises(ValueError, match="expected"):
        parse_plain_text(text, "the reason")


@given(st.text(max_size=60), st.sampled_from([None, *get_args(PatternKind)]))
def test_arbitrary_pattern_parses_or_raises_value_error(text, kind):
    try:
        pattern, found = parse_pattern(text, kind)
        if found != "exact":
            compile_pattern(pattern, found)
    except ValueError:
        return
    LocalAddresses([LocalAddress(pattern=pattern, kind=found, created_at=NOW)]).find(ANN)
    if found == "wildcard":
        assert parse_pattern(pattern, found) == (pattern, found)


@given(st.text(max_size=60))
def test_arbitrary_text_parses_or_raises_value_error(text):
    for parse in (
        parse_network,
        client_network,
        parse_ip,
        parse_smtp_name,
        lambda note: parse_plain_text(note, "the note"),
    ):
        with contextlib.suppress(ValueError):
            parse(text)
