"""Conversion between text and DNS names."""

from __future__ import annotations

import dns.name
import pytest

from mtaq.protocols.dns.records import format_dns_name, parse_dns_name


@pytest.mark.parametrize("text", ["a.test", "_25._tcp.mx.a.test", "a b.test", "@.test", "x" * 63 + ".test"])
def test_dns_labels_are_parsed_literally(text: str) -> None:
    assert parse_dns_name(text).labels == (*text.encode().split(b"."), b"")


def test_backslash_in_dns_name_is_not_an_escape() -> None:
    assert parse_dns_name(r"a\046b.test").labels == (rb"a\046b", b"test", b"")


@pytest.mark.parametrize(
    "text", ["", ".", "a..b", ".a", "a.", "x" * 64, ".".join(["x" * 60] * 5), "bücher.test", "\udcff.test"]
)
def test_invalid_dns_name_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not a domain name"):
        parse_dns_name(text)


@pytest.mark.parametrize(
    ("labels", "text"),
    [
        ((b"MX", b"A", b"Test", b""), "mx.a.test"),
        ((b"",), ""),
        ((b"a.b", b"test", b""), r"a\.b.test"),
        ((b"\x00\n\xff", b"test", b""), r"\000\010\255.test"),
    ],
)
def test_names_are_formatted_lowercase_with_escapes_and_no_trailing_dot(labels: tuple[bytes, ...], text: str) -> None:
    assert format_dns_name(dns.name.Name(labels)) == text
