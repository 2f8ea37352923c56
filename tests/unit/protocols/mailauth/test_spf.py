"""SPF checks of the MAIL FROM and HELO identities, beyond the openspf test suite."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.address import Address
from mtaq.model.dns import DnsQuery
from mtaq.protocols.mailauth.lookup import MAX_QUERIES
from mtaq.protocols.mailauth.spf import SpfResult, check_spf
from tests.support.zones import run_with_zones

ALICE = Address("alice", "x.test")
NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)


def check(
    zones: dict[str, Any],
    *,
    ip: str = "192.0.2.1",
    helo: str = "mail.x.test",
    sender: Address | None = ALICE,
    queries: list[DnsQuery] | None = None,
) -> SpfResult:
    steps = check_spf(client_ip=ip, helo=helo, envelope=sender, receiver="mx.our.test", now=NOW)
    result = run_with_zones(steps, zones, queries)
    assert isinstance(result, SpfResult)
    return result


def record(*terms: str) -> dict[str, Any]:
    return {"TXT": [" ".join(("v=spf1", *terms))]}


def test_mail_from_is_checked_before_helo() -> None:
    steps = check_spf(client_ip="192.0.2.1", helo="mail.x.test", envelope=Address("a", "x.test"), receiver="mx")
    assert list(next(steps)) == [DnsQuery("x.test", "TXT")]
    result = check({"x.test": record("-all"), "mail.x.test": record("ip4:192.0.2.1", "-all")})
    assert (result.result, result.domain, result.helo_identity.result) == ("fail", "x.test", "pass")


def test_helo_failure_does_not_affect_mail_from_result() -> None:
    result = check({"x.test": record("+all"), "mail.x.test": record("-all")})
    assert result.to_json() == [
        {
            "spf": "pass",
            "smtp.mailfrom": "alice@x.test",
            "smtp.helo": "mail.x.test",
            "explanation": "192.0.2.1 matches +all in the SPF record of x.test",
            "helo-spf": "fail",
        }
    ]
    assert [(verdict.result, verdict.properties) for verdict in result.verdicts()] == [
        ("pass", (("smtp.mailfrom", "x.test"),)),
        ("fail", (("smtp.helo", "mail.x.test"),)),
    ]


def test_null_sender_uses_helo_identity() -> None:
    """See RFC 7208 §2.4."""
    zones = {"mail.x.test": record("-all", "exp=e.x.test"), "e.x.test": {"TXT": ["not %{s}"]}}
    result = check(zones, sender=None)
    assert (result.result, result.domain) == ("fail", "mail.x.test")
    assert result.explanation == "not postmaster@mail.x.test"
    assert result.to_json()[0]["smtp.mailfrom"] == ""
    assert [(v.method, v.result, v.properties) for v in result.verdicts()] == [
        ("spf", "fail", (("smtp.helo", "mail.x.test"),))
    ]


def test_empty_local_part_is_checked_as_postmaster() -> None:
    """See RFC 7208 §4.3."""
    zones = {"x.test": record("exists:%{l}.x.test", "-all"), "postmaster.x.test": {"A": ["127.0.0.2"]}}
    assert check(zones, sender=Address("", "x.test")).result == "pass"


@pytest.mark.parametrize(
    "helo",
    ["", "mail", "[192.0.2.1]", "192.0.2.1",
     "a b.test", "%{d}.test", "x.test\r\nX: y", "\x00.test", "é.test", "a..test",
     "." * 300, "a." * 5000 + "test", "a" * 64 + ".test", "a" * 10_000, "\ud800.test", ".x.test"],
)  # fmt: skip
def test_invalid_helo_name_is_sanitized_and_not_queried(helo: str) -> None:
    queries: list[DnsQuery] = []
    zones = {"x.test": record("a:%{h}", "exists:%{H1}.x.test", "-all", "exp=e.x.test"), "e.x.test": {"TXT": ["h %{h}"]}}
    result = check(zones, helo=helo, queries=queries)
    assert (result.result, result.helo_identity.result, result.helo_identity.domain) == ("fail", "none", "")
    assert not any(query.record_type == "TXT" and query.name not in zones for query in queries)
    for text in (result.helo, result.explanation, result.reply_text):
        assert len(text) < 450
        assert text.isascii()
        assert not text or text.isprintable()


def test_helo_name_ignores_case_and_trailing_dot() -> None:
    assert check({"mail.x.test": record("+all")}, helo="MAIL.X.TEST.", sender=None).result == "pass"


@pytest.mark.parametrize("domain", ["bücher.test", "xn--bcher-kva.test"])
def test_internationalized_domain_is_converted_to_a_labels(domain: str) -> None:
    """See RFC 8616 §4."""
    zones = {
        "xn--bcher-kva.test": record("exists:%{o}.x.test", "-all"),
        "xn--bcher-kva.test.x.test": {"A": ["127.0.0.2"]},
    }
    result = check(zones, sender=Address("a", domain))
    assert (result.result, result.domain) == ("pass", "xn--bcher-kva.test")


@pytest.mark.parametrize("domain", ["\u2024.test", "a\u0300" * 200 + ".test", "", "[192.0.2.1]", "localhost"])
def test_spf_result_is_none_for_invalid_or_single_label_domain(domain: str) -> None:
    result = check({}, sender=Address("a", domain))
    assert (result.result, result.domain) == ("none", "")
    assert result.verdicts()[0].properties[0][1].isascii()


def test_non_ascii_local_part_macro_never_matches() -> None:
    """See RFC 8616 §4."""
    queries: list[DnsQuery] = []
    zones = {"x.test": record("exists:%{l}.x.test", "a:%{s}.x.test", "?all")}
    assert check(zones, sender=Address("bücher", "x.test"), queries=queries).result == "neutral"
    assert {query.record_type for query in queries} == {"TXT"}


def test_at_sign_in_quoted_local_part_does_not_split_address() -> None:
    zones = {"x.test": record("exists:%{l}.x.test", "-all"), r"\"a\@b\".x.test": {"A": ["127.0.0.2"]}}
    assert check(zones, sender=Address('"a@b"', "x.test")).result == "pass"


@pytest.mark.parametrize("ip", ["::ffff:192.0.2.1", "192.0.2.1"])
def test_ipv4_mapped_client_is_treated_as_ipv4(ip: str) -> None:
    result = check({"x.test": record("ip6:::/0", "-ip4:192.0.2.0/24")}, ip=ip)
    assert (result.result, result.client_ip) == ("fail", "192.0.2.1")


def test_ipv6_scope_id_is_dropped() -> None:
    zones = {"x.test": record("-ip6:fe80::/10", "exp=e.x.test"), "e.x.test": {"TXT": ["%{c}"]}}
    assert check(zones, ip="fe80::1%eth0").explanation == "fe80::1"


def test_invalid_client_ip_raises_value_error() -> None:
    with pytest.raises(ValueError, match="does not appear"):
        next(check_spf(client_ip="nobody", helo="", envelope=None, receiver=""))


@pytest.mark.parametrize("place", ["x.test", "i.test", "mx.x.test", "e.x.test", "h.test"])
def test_dns_failure_at_any_step_is_temperror(place: str) -> None:
    zones: dict[str, Any] = {
        "x.test": record("include:i.test", "exists:e.x.test", "a:h.test", "mx", "-all") | {"MX": [[1, "mx.x.test"]]},
        "i.test": record("-all"),
        "mx.x.test": {"A": ["192.0.2.9"]},
    }
    zones[place] = "SERVFAIL"
    assert check(zones).result == "temperror"


def test_dns_failure_after_matching_mx_host_is_ignored() -> None:
    zones = {"x.test": record("mx", "-all") | {"MX": [[2, "b.test"], [1, "a.test"]]}, "b.test": "SERVFAIL"}
    assert check(zones | {"a.test": {"A": ["192.0.2.1"]}}).result == "pass"


@pytest.mark.parametrize(
    ("texts", "word"),
    [
        (["v=spf1 +all", "v=spf1 -all"], "permerror"),
        (["v=spf1 +all", "V=SPF1 +all"], "permerror"),
        (["v=spf10 -all", "other", "v=spf1 +all"], "pass"),
        ([["v=spf1 +", "all"]], "pass"),
        (["v=spf1 +all \xff".encode("latin-1")], "permerror"),
        ([b"\xff\xfe", "v=spf1 +all"], "pass"),
        (["v=spf1 " + "ip4:198.51.100.7 " * 3000 + "+all"], "pass"),
    ],
)
def test_exactly_one_ascii_spf_record_is_required(texts: list[Any], word: str) -> None:
    assert check({"x.test": {"TXT": texts}}).result == word


def chain(length: int, term: str) -> dict[str, Any]:
    zones = {f"d{n}.test": record(f"{term}d{n + 1}.test") for n in range(length)}
    return zones | {f"d{length}.test": record("+all"), "x.test": record(f"{term}d0.test")}


@pytest.mark.parametrize("term", ["include:", "redirect="])
def test_more_than_ten_dns_terms_is_permerror(term: str) -> None:
    """See RFC 7208 §4.6.4."""
    assert check(chain(9, term)).result == "pass"
    assert check(chain(10, term)).result == "permerror"
    assert check({"x.test": record(f"{term}x.test")}).result == "permerror"


def test_third_void_lookup_is_permerror() -> None:
    """PTR lookups, which the client's network controls, do not count."""
    zones: dict[str, Any] = {"x.test": record("a:a.test", "mx:b.test", "+all")}
    assert check(zones).result == "pass"
    zones["x.test"] = record("a:a.test", "mx:b.test", "exists:c.test", "+all")
    assert check(zones).result == "permerror"
    zones["1.2.0.192.in-addr.arpa"] = {"PTR": [f"n{n}.test" for n in range(10)]}
    zones["x.test"] = record("ptr", "exists:%{p}.test", "-all")
    assert check(zones).result == "fail"


def test_mx_hosts_of_other_address_family_are_not_void_lookups() -> None:
    hosts: dict[str, Any] = {f"h{n}.test": {"A": [f"192.0.2.{n}"]} for n in range(4)}
    mail = {"MX": [[n, f"h{n}.test"] for n in range(4)]}
    zones = hosts | {"x.test": record("mx", "ip6:2001:db8::/32", "-all") | mail}
    assert check(zones, ip="2001:db8::25").result == "pass"
    zones = {"x.test": record("mx", "a:a.test", "ip6:2001:db8::/32", "-all") | mail}
    assert check(zones, ip="2001:db8::25").result == "pass"
    zones = {"x.test": record("mx", "a:a.test", "a:b.test", "ip6:2001:db8::/32", "-all") | mail}
    assert check(zones, ip="2001:db8::25").result == "permerror"


def test_more_than_ten_mx_hosts_is_permerror() -> None:
    hosts: dict[str, Any] = {f"h{n}.test": {"A": [f"192.0.2.{n}"]} for n in range(2, 12)}
    zones = hosts | {"x.test": record("mx", "?all") | {"MX": [[n, f"h{n}.test"] for n in range(2, 12)]}}
    assert check(zones).result == "neutral"
    assert check(zones, ip="192.0.2.11").result == "pass"
    zones["x.test"]["MX"].append([1, "h1.test"])
    assert check(zones, ip="192.0.2.11").result == "permerror"


def test_null_mx_matches_nothing() -> None:
    assert check({"x.test": record("mx/0", "-all") | {"MX": [[0, "."]]}}).result == "fail"


def test_worst_case_record_stays_within_dns_query_limit() -> None:
    zones: dict[str, Any] = {}
    for domain in ("x.test", "mail.x.test"):
        zones[domain] = record(*(f"mx:m{n}.{domain}" for n in range(9)), "exists:%{p}.x.test", "~all")
        for n in range(9):
            zones[f"m{n}.{domain}"] = {"MX": [[1, f"h{m}.m{n}.{domain}"] for m in range(10)]}
            zones |= {f"h{m}.m{n}.{domain}": {"A": ["192.0.2.9"]} for m in range(10)}
    zones["1.2.0.192.in-addr.arpa"] = {"PTR": [f"n{n}.test" for n in range(20)]}
    queries: list[DnsQuery] = []
    result = check(zones, queries=queries)
    assert (result.result, result.helo_identity.result) == ("softfail", "permerror")
    assert len(queries) <= MAX_QUERIES
    assert len(queries) == len(set(queries))


def explained(text: Any, *terms: str) -> SpfResult:
    zones = {
        "x.test": record("include:i.test", *(terms or ("-all", "exp=e.x.test"))),
        "i.test": record("-all exp=w.test"),
    }
    return check(zones | {"e.x.test": {"TXT": text}, "w.test": {"TXT": ["wrong"]}})


def test_spf_exp_text_is_macro_expanded_and_reply_names_the_domain_that_wrote_it() -> None:
    result = explained([["%{i} is not ", "%{d}'s, says %{r} at %{t}"]])
    assert result.explanation == f"192.0.2.1 is not x.test's, says mx.our.test at {int(NOW.timestamp())}"
    assert result.reply_text == f"SPF: x.test explains: {result.explanation}"
    assert result.to_json()[0]["explanation"] == result.explanation


@pytest.mark.parametrize(
    "text", [["one", "two"], ["%{x}"], ["a\r\nb"], ["\x1b[31m"], [b"\xc3\xa9"], [""], ["%"], ["%{d}" * 200], "SERVFAIL"]
)
def test_invalid_spf_exp_text_falls_back_to_default_explanation(text: Any) -> None:
    """See RFC 7208 §6.2."""
    result = explained(text)
    assert result.identity.explanation is None
    assert result.explanation == "192.0.2.1 matches -all in the SPF record of x.test"
    assert result.reply_text == "SPF: 192.0.2.1 is not allowed to send mail for x.test"


def test_long_spf_exp_text_is_truncated_to_fit_smtp_reply_line() -> None:
    result = explained(["x" * 500])
    assert len(result.explanation) == 400
    assert len(f"550 5.7.23 {result.reply_text}\r\n") < 512


def test_spf_exp_record_is_not_looked_up_on_softfail() -> None:
    queries: list[DnsQuery] = []
    check({"x.test": record("~all", "exp=e.x.test")}, queries=queries)
    assert DnsQuery("e.x.test", "TXT") not in queries


NAMES = st.sampled_from(
    ["x.test", "mail.x.test", "i.test", "h.test", "%{d}", "%{p}", "%{h}.x.test", "%{ir}.%{l1r-}.i.test"]
)
TERMS = st.one_of(
    st.builds(
        "{}{}{}".format,
        st.sampled_from(["", "-", "~", "?"]),
        st.sampled_from(["a", "mx", "ptr", "a/8", "mx//0", "all", "ip4:198.51.100.0/24", "ip6:::/1", "a:", "bad"]),
        st.just(""),
    ),
    st.builds("{}:{}".format, st.sampled_from(["include", "a", "mx", "exists", "-ptr"]), NAMES),
    st.builds("{}={}".format, st.sampled_from(["redirect", "exp", "x"]), NAMES),
)
TEXTS = st.lists(TERMS, max_size=6).map(lambda terms: " ".join(["v=spf1", *terms]))
ENTRIES = st.one_of(
    st.just("SERVFAIL"),
    st.just("NODATA"),
    st.fixed_dictionaries(
        {},
        optional={
            "TXT": st.lists(st.one_of(TEXTS, st.binary(max_size=20)), min_size=1, max_size=2),
            "A": st.lists(st.sampled_from(["192.0.2.1", "192.0.2.2"]), min_size=1, max_size=3),
            "AAAA": st.just(["2001:db8::1"]),
            "MX": st.lists(
                st.tuples(st.integers(0, 9), st.sampled_from([".", "h.test", "i.test"])), min_size=1, max_size=12
            ),
            "PTR": st.lists(st.sampled_from(["h.test", "mail.x.test", "x.test"]), min_size=1, max_size=12),
            "CNAME": st.sampled_from([["h.test"], ["x.test"]]),
        },
    ),
)
ZONES = st.dictionaries(
    st.sampled_from(["x.test", "mail.x.test", "i.test", "h.test", "1.2.0.192.in-addr.arpa"]), ENTRIES, max_size=5
)


@given(zones=ZONES, helo=st.one_of(st.just("mail.x.test"), st.text(max_size=30)), local_part=st.text(max_size=10))
def test_arbitrary_dns_zones_yield_an_spf_result_within_query_limit(
    zones: dict[str, Any], helo: str, local_part: str
) -> None:
    queries: list[DnsQuery] = []
    result = check(zones, helo=helo, sender=Address(local_part, "x.test"), queries=queries)
    assert result.result in ("none", "pass", "fail", "softfail", "neutral", "temperror", "permerror")
    assert len(queries) <= MAX_QUERIES
    assert len(queries) == len(set(queries))
    assert result.explanation.isascii()
    assert result.explanation.isprintable()
