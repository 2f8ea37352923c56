"""DMARC evaluation, from the From header to the disposition, with fake DNS."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.dns import DnsQuery
from mtaq.protocols.mailauth.dmarc import DmarcResult
from mtaq.protocols.mailauth.dmarc_walk import list_tree_walk_names
from mtaq.protocols.mailauth.lookup import MAX_QUERIES
from mtaq.protocols.mailauth.verdict import Verdict
from tests.support.dmarc import check_dmarc
from tests.support.zones import run_with_zones

PASS = "pass"


def record(*tags: str) -> dict[str, Any]:
    return {"TXT": ["; ".join(("v=DMARC1", *tags))]}


def check(
    zones: dict[str, Any],
    sender: str | bytes = "a@example.test",
    *,
    spf: str | tuple[str, str] | None = None,
    dkim: Sequence[str | tuple[str, str]] = (),
    queries: list[DnsQuery] | None = None,
) -> DmarcResult:
    """Check a message from *sender*. An identifier given as a bare domain counts as a pass."""
    content = sender if isinstance(sender, bytes) else f"From: {sender}\r\n\r\nbody\r\n".encode()
    steps = check_dmarc(
        content,
        spf=(spf, PASS) if isinstance(spf, str) else spf,
        dkim=[(name, PASS) if isinstance(name, str) else name for name in dkim],
    )
    result = run_with_zones(steps, zones, queries)
    assert isinstance(result, DmarcResult)
    return result


REJECT = {"_dmarc.example.test": record("p=reject")}


def test_identifier_equal_to_author_domain_needs_no_extra_tree_walk() -> None:
    """See RFC 9989 §4.10.2."""
    queries: list[DnsQuery] = []
    result = check(REJECT, spf="example.test", dkim=["other.org"], queries=queries)
    assert (result.result, result.spf_aligned, result.dkim_aligned) == ("pass", True, False)
    assert (result.policy, result.disposition) == ("reject", "none")
    assert queries == [DnsQuery("_dmarc.example.test", "TXT"), DnsQuery("_dmarc.test", "TXT")]


def test_dmarc_result_is_the_same_in_json_and_authentication_results() -> None:
    result = check(REJECT, "a@news.example.test", spf="evil.test")
    reason = "not aligned: spf evil.test; policy from example.test"
    assert result.to_json() == [
        {
            "dmarc": "fail",
            "header.from": "news.example.test",
            "policy": "reject",
            "reason": reason,
            "disposition": "reject",
            "aligned": {"spf": False, "dkim": False},
        }
    ]
    properties = (("header.from", "news.example.test"), ("policy.dmarc", "reject"))
    assert result.verdicts() == [Verdict("dmarc", "fail", reason, properties)]


def test_dmarc_result_is_none_for_domain_without_record() -> None:
    result = check({}, spf="example.test")
    assert result.to_json() == [
        {
            "dmarc": "none",
            "header.from": "example.test",
            "disposition": "none",
            "aligned": {"spf": False, "dkim": False},
        }
    ]
    assert result.verdicts() == [Verdict("dmarc", "none", None, (("header.from", "example.test"),))]


def test_tree_walk_queries_at_most_eight_names() -> None:
    """See RFC 9989 §4.10."""
    assert list_tree_walk_names("test") == ["test"]
    assert list_tree_walk_names("a.b.test") == ["a.b.test", "b.test", "test"]
    assert list_tree_walk_names("a.b.c.d.e.f.g.h.i.j.mail.example.com") == [
        "a.b.c.d.e.f.g.h.i.j.mail.example.com",
        "g.h.i.j.mail.example.com",
        "h.i.j.mail.example.com",
        "i.j.mail.example.com",
        "j.mail.example.com",
        "mail.example.com",
        "example.com",
        "com",
    ]
    for labels in (7, 8, 9):
        names = list_tree_walk_names(".".join("abcdefghi"[:labels]))
        assert len(names) == min(labels, 8)
        assert names[1].count(".") == min(labels - 2, 6)


def test_record_with_fewest_labels_is_organizational_domain() -> None:
    """See RFC 9989 §4.10.2."""
    zones = {"_dmarc.b.example.test": record("p=none"), "_dmarc.example.test": record("p=reject")}
    result = check(zones, "a@a.b.example.test")
    assert (result.policy_domain, result.policy) == ("example.test", "reject")


def test_duplicate_records_are_discarded_and_tree_walk_continues() -> None:
    """See RFC 9989 §4.10."""
    zones = {
        "_dmarc.mail.example.test": {"TXT": ["v=DMARC1; p=none", "v=DMARC1; p=quarantine"]},
        "_dmarc.example.test": record("p=reject"),
    }
    assert check(zones, "a@mail.example.test").policy == "reject"


@pytest.mark.parametrize(
    ("adkim", "signer", "aligned"),
    [
        ("r", "example.test", True),
        ("r", "x.example.test", True),
        ("r", "EXAMPLE.test.", True),
        ("s", "example.test", False),
        ("s", "mail.example.test", True),
        ("r", "test", False),
        ("r", "badexample.test", False),
        ("r", "example.org", False),
    ],
)
def test_relaxed_and_strict_dkim_alignment(adkim: str, signer: str, aligned: bool) -> None:
    result = check({"_dmarc.example.test": record("p=reject", f"adkim={adkim}")}, "a@mail.example.test", dkim=[signer])
    assert (result.dkim_aligned, result.result) == (aligned, "pass" if aligned else "fail")


def test_aspf_applies_only_to_spf() -> None:
    zones = {"_dmarc.example.test": record("p=reject", "aspf=s")}
    assert check(zones, "a@mail.example.test", spf="example.test").result == "fail"
    assert check(zones, "a@mail.example.test", dkim=["example.test"]).result == "pass"


def test_u_label_and_a_label_domains_align() -> None:
    zones = {"_dmarc.xn--bcher-kva.test": record("p=reject")}
    result = check(zones, "a@bücher.test", spf="Bücher.test")
    assert (result.domain, result.result) == ("xn--bcher-kva.test", "pass")


def test_only_passing_identifiers_can_align() -> None:
    words = ("none", "fail", "softfail", "neutral", "policy", "permerror")
    dkim = [("example.test", word) for word in words]
    assert check(REJECT, spf=("example.test", "softfail"), dkim=[*dkim, "not a domain"]).result == "fail"


def test_psd_n_marks_an_organizational_domain() -> None:
    zones = {"_dmarc.mail.example.test": record("p=quarantine", "psd=n"), "_dmarc.example.test": record("p=reject")}
    result = check(zones, "a@mail.example.test", dkim=["example.test"])
    assert (result.result, result.policy) == ("fail", "quarantine")
    assert check(zones, "a@x.mail.example.test", dkim=["y.mail.example.test"]).result == "pass"


BANK = {"_dmarc.bank.test": record("p=reject", "sp=quarantine", "np=none", "psd=y"), "giant.bank.test": "NODATA"}


def test_domains_below_psd_y_suffix_do_not_align_with_each_other() -> None:
    assert check(BANK, "a@giant.bank.test", dkim=["mega.bank.test"], spf="bank.test").result == "fail"
    assert check(BANK, "a@x.giant.bank.test", dkim=["y.giant.bank.test"]).result == "pass"
    result = check(BANK, "a@giant.bank.test")
    assert (result.policy_domain, result.policy) == ("bank.test", "quarantine")


def test_organizational_domain_policy_overrides_public_suffix_policy() -> None:
    """See RFC 9989 §4.10.1."""
    zones = BANK | {"_dmarc.giant.bank.test": record("p=none", "sp=reject")}
    result = check(zones, "a@mail.giant.bank.test")
    assert (result.policy_domain, result.policy) == ("giant.bank.test", "reject")


def test_public_suffix_is_its_own_organizational_domain() -> None:
    result = check(BANK, "a@bank.test", dkim=["giant.bank.test"])
    assert (result.result, result.policy) == ("fail", "reject")


NP = {"_dmarc.example.test": record("p=quarantine", "sp=none", "np=reject")}


@pytest.mark.parametrize(
    ("entry", "policy"),
    [
        ("NXDOMAIN", "reject"),
        ("NODATA", "none"),
        ({"A": ["192.0.2.1"]}, "none"),
        ({"CNAME": ["nowhere.test"]}, "none"),
    ],
)
def test_np_policy_applies_only_to_nxdomain(entry: Any, policy: str) -> None:
    """See RFC 9989 §3.2.13."""
    assert check(NP | {"x.example.test": entry}, "a@x.example.test").policy == policy


def test_domain_existence_is_queried_only_if_np_could_apply() -> None:
    queries: list[DnsQuery] = []
    assert check(NP, queries=queries).policy == "quarantine"
    assert check(REJECT, "a@x.example.test", queries=queries).policy == "reject"
    assert {query.record_type for query in queries} == {"TXT"}


@pytest.mark.parametrize(
    ("policy", "disposition"), [("reject", "quarantine"), ("quarantine", "none"), ("none", "none")]
)
def test_dmarc_testing_flag_lowers_disposition_by_one_level(policy: str, disposition: str) -> None:
    result = check({"_dmarc.example.test": record(f"p={policy}", "t=y")})
    assert (result.result, result.policy, result.disposition) == ("fail", policy, disposition)


def test_record_without_policy_is_none_despite_parent_policy() -> None:
    """See RFC 9989 §4.10.1."""
    zones = {"_dmarc.mail.example.test": record("adkim=s")} | REJECT
    result = check(zones, "a@mail.example.test", spf="mail.example.test")
    assert (result.result, result.disposition, result.policy) == ("none", "none", None)
    assert result.reason


@pytest.mark.parametrize(
    ("failing", "sender", "dkim", "expected"),
    [
        ("_dmarc.example.test", "a@example.test", "example.test", "temperror"),  # there may be no record
        ("_dmarc.test", "a@example.test", "example.test", "pass"),
        ("_dmarc.test", "a@example.test", "mail.example.test", "temperror"),
        ("_dmarc.test", "a@example.test", "evil.org", "fail"),
        ("_dmarc.test", "a@mail.example.test", "evil.org", "temperror"),  # a record at the TLD would apply
        ("_dmarc.mail.example.test", "a@example.test", "mail.example.test", "temperror"),
        ("_dmarc.mail.evil.test", "a@example.test", "mail.evil.test", "fail"),
    ],
)
def test_dns_failure_is_temperror_only_if_it_could_change_result(
    failing: str, sender: str, dkim: str, expected: str
) -> None:
    """See RFC 9989 §5.3.6."""
    result = check(REJECT | {failing: "SERVFAIL"}, sender, dkim=[dkim])
    assert result.result == expected
    assert (result.disposition == "none") is (expected != "fail")


def test_aligned_identifier_passes_despite_other_dns_failure() -> None:
    zones = REJECT | {"_dmarc.mail.example.test": "SERVFAIL"}
    result = check(zones, dkim=["mail.example.test"], spf="bounce.example.test")
    assert (result.result, result.spf_aligned, result.dkim_aligned) == ("pass", True, False)


def test_dns_failure_in_dmarc_np_existence_query_is_temperror_unless_message_passes() -> None:
    zones = NP | {"x.example.test": "SERVFAIL"}
    failed = check(zones, "a@x.example.test")
    assert (failed.result, failed.policy, failed.disposition) == ("temperror", None, "none")
    assert check(zones, "a@x.example.test", dkim=["example.test"]).result == "pass"


@pytest.mark.parametrize(
    ("domain", "expected"), [("example.test", "temperror"), ("mail.example.test", "temperror"), ("evil.test", "fail")]
)
def test_spf_or_dkim_temperror_propagates_only_from_aligned_domain(domain: str, expected: str) -> None:
    assert check(REJECT, spf=(domain, "temperror")).result == expected
    assert check(REJECT, dkim=[(domain, "temperror")]).result == expected
    assert check(REJECT, dkim=[(domain, "temperror"), "example.test"]).result == "pass"


@pytest.mark.parametrize(
    "content",
    [
        b"Subject: no From\r\n\r\n",
        b"From: a@example.test\r\nFrom: a@example.test\r\n\r\n",
        b"From: Undisclosed:;\r\n\r\n",
        b"From: <>\r\n\r\n",
        b"From: a@[192.0.2.1]\r\n\r\n",
        b"From: a@b1.test, a@b2.test, a@b3.test, a@b4.test, a@b5.test\r\n\r\n",
    ],
)
def test_unparsable_or_ambiguous_from_is_permerror_and_rejected(content: bytes) -> None:
    queries: list[DnsQuery] = []
    result = check(REJECT, content, spf="example.test", dkim=["example.test"], queries=queries)
    assert (result.result, result.domain, result.disposition, queries) == ("permerror", None, "reject", [])
    assert result.reason
    assert result.verdicts() == [Verdict("dmarc", "permerror", result.reason)]


MANY = {
    "_dmarc.reject.test": record("p=reject"),
    "_dmarc.quarantine.test": record("p=quarantine"),
    "_dmarc.none.test": record("p=none"),
    "_dmarc.silent.test": "SERVFAIL",
}


@pytest.mark.parametrize(
    ("domains", "expected"),
    [
        (["none.test", "reject.test", "quarantine.test"], ("fail", "reject.test", "reject")),
        (["none.test", "quarantine.test"], ("fail", "quarantine.test", "quarantine")),
        (["mine.test", "reject.test"], ("fail", "reject.test", "reject")),
        (["silent.test", "reject.test"], ("fail", "reject.test", "reject")),
        (["silent.test", "none.test"], ("temperror", "silent.test", "none")),
        (["mine.test", "unknown.test"], ("none", "unknown.test", "none")),
    ],
)
def test_strictest_policy_applies_with_multiple_author_domains(domains: list[str], expected: tuple[str, ...]) -> None:
    """See RFC 9989 §11.5."""
    zones = MANY | {"_dmarc.mine.test": record("p=none")}
    for order in (domains, domains[::-1]):
        result = check(zones, ", ".join(f"a@{domain}" for domain in order), dkim=["mine.test"])
        assert (result.result, result.domain, result.disposition) == expected


def test_multiple_authors_pass_if_every_domain_aligns() -> None:
    """See RFC 9989 §5.3.1."""
    assert check(REJECT, "a@example.test, B <b@EXAMPLE.test>", dkim=["example.test"]).result == "pass"
    zones = REJECT | {"_dmarc.none.test": record("p=none")}
    assert check(zones, "a@example.test, b@none.test", dkim=["example.test"], spf="none.test").result == "pass"


def test_worst_case_message_stays_within_dns_query_limit() -> None:
    signers = [".".join(f"{label}{number}" for label in "zyxwvut") + f".{number}.test" for number in range(30)]
    # Each signer needs a tree walk and then turns out not to align.
    zones = {f"_dmarc.{name}": record("p=none", "psd=n") for name in (*signers, "s.p.f.x.y.z.w.test")}
    zones["_dmarc.test"] = record("p=none", "sp=none", "np=reject")
    senders = ", ".join(f"a@{'.'.join(f'{label}{number}' for label in 'qrstuvwx')}.test" for number in range(4))
    queries: list[DnsQuery] = []
    identities = [(name, word) for name, word in zip(signers, ["pass", "temperror"] * 15, strict=True)]
    result = check(zones, senders, spf=("s.p.f.x.y.z.w.test", "temperror"), dkim=identities, queries=queries)
    assert result.result == "fail"
    assert 80 < len(queries) <= MAX_QUERIES


def test_overlong_names_are_not_queried() -> None:
    long = ".".join(["a" * 60] * 4) + ".test"
    queries: list[DnsQuery] = []
    assert check({"_dmarc.test": record("p=reject")}, f"a@{long}", queries=queries).policy == "reject"
    assert max(len(query.name) for query in queries) <= 253


NAMES = st.sampled_from(["test", "a.test", "b.a.test", "c.b.a.test", "d.a.test", "x.org"])
TAGS = st.lists(st.sampled_from(["p=reject", "sp=none", "np=quarantine", "psd=y", "psd=n", "t=y", "adkim=s", "aspf=s"]))
ENTRIES = st.one_of(TAGS.map(lambda tags: record(*tags)), st.sampled_from(["NXDOMAIN", "NODATA", "SERVFAIL"]))
WORDS = st.sampled_from(["pass", "fail", "temperror"])


@given(
    st.dictionaries(NAMES.map(lambda name: f"_dmarc.{name}"), ENTRIES),
    NAMES,
    st.tuples(NAMES, WORDS),
    st.lists(st.tuples(NAMES, WORDS), max_size=4),
)
def test_dmarc_result_is_consistent_for_arbitrary_dns_zones(
    zones: dict[str, Any], author: str, spf: tuple[str, str], dkim: list[tuple[str, str]]
) -> None:
    queries: list[DnsQuery] = []
    result = check(zones, f"x@{author}", spf=spf, dkim=dkim, queries=queries)
    assert (result.result == "pass") is (result.spf_aligned or result.dkim_aligned)
    assert result.disposition == "none" or result.result == "fail"
    assert result.result != "fail" or result.policy is not None
    passed = {name for name, word in (spf, *dkim) if word == "pass"}
    assert result.result != "fail" or author not in passed
    assert len(queries) == len(set(queries))
