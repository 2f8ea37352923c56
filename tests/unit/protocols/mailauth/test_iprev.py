"""The iprev check (forward-confirmed reverse DNS)."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.dns import DnsQuery
from mtaq.protocols.mailauth.iprev import IprevResult, check_iprev
from tests.support.zones import run_with_zones

REVERSE = "1.2.0.192.in-addr.arpa"
REVERSE6 = "1" + ".0" * 23 + ".8.b.d.0.1.0.0.2.ip6.arpa"


def check(zones: dict[str, Any], ip: str = "192.0.2.1", queries: list[DnsQuery] | None = None) -> IprevResult:
    result = run_with_zones(check_iprev(ip), zones, queries)
    assert isinstance(result, IprevResult)
    return result


@pytest.mark.parametrize(
    ("zones", "word", "name"),
    [
        ({REVERSE: {"PTR": ["a.test"]}, "a.test": {"A": ["192.0.2.9", "192.0.2.1"]}}, "pass", "a.test"),
        ({REVERSE: {"PTR": ["a.test", "b.test"]}, "b.test": {"A": ["192.0.2.1"]}}, "pass", "b.test"),
        ({REVERSE: {"PTR": ["a.test", "b.test"]}, "a.test": "SERVFAIL", "b.test": {"A": ["192.0.2.1"]}}, "pass",
         "b.test"),
        ({REVERSE: {"PTR": ["a.test"]}, "a.test": {"A": ["192.0.2.9"], "AAAA": ["::1"]}}, "fail", "a.test"),
        ({REVERSE: {"PTR": ["a.test"]}}, "fail", "a.test"),
        ({REVERSE: {"PTR": ["a.test"]}, "a.test": "SERVFAIL"}, "temperror", "a.test"),
        ({REVERSE: "SERVFAIL"}, "temperror", ""),
        ({REVERSE: "NODATA"}, "permerror", ""),
        ({}, "permerror", ""),
        ({REVERSE: {"PTR": ["a b.test", "a\r\n.test", "", "x" * 300, "(c).test"]}}, "permerror", ""),
    ],
)  # fmt: skip
def test_result_depends_on_ptr_and_forward_lookups(zones: dict[str, Any], word: str, name: str) -> None:
    """See RFC 8601 §2.7.3."""
    result = check(zones)
    assert (result.result, result.name) == (word, name)


@pytest.mark.parametrize("ip", ["2001:db8::1", "2001:DB8:0::1%eth0"])
def test_ipv6_client_uses_ip6_arpa_and_aaaa_records(ip: str) -> None:
    result = check({REVERSE6: {"PTR": ["a.test"]}, "a.test": {"AAAA": ["2001:0db8::0001"]}}, ip)
    assert result.to_json() == [{"iprev": "pass", "policy.iprev": "2001:db8::1", "name": "a.test"}]
    assert result.verdicts()[0].properties == (("policy.iprev", "2001:db8::1"),)


def test_ipv4_mapped_client_is_treated_as_ipv4() -> None:
    result = check({REVERSE: {"PTR": ["a.test"]}, "a.test": {"A": ["192.0.2.1"]}}, "::ffff:192.0.2.1")
    assert (result.result, result.client_ip) == ("pass", "192.0.2.1")


def test_only_first_ten_ptr_names_are_checked() -> None:
    names = [f"n{n}.test" for n in range(11)]
    zones: dict[str, Any] = {REVERSE: {"PTR": names}, "n10.test": {"A": ["192.0.2.1"]}}
    queries: list[DnsQuery] = []
    assert check(zones, queries=queries).result == "fail"
    assert len(queries) == 11


def test_invalid_client_ip_raises_value_error() -> None:
    with pytest.raises(ValueError, match="does not appear"):
        next(check_iprev("nobody"))


@given(names=st.lists(st.text(max_size=20), min_size=1, max_size=20))
def test_arbitrary_ptr_names_are_sanitized(names: list[str]) -> None:
    result = check({REVERSE: {"PTR": names}})
    assert result.result in ("fail", "permerror")
    assert result.name.isascii()
    assert not set(result.name) & set(' \r\n()";\\')
