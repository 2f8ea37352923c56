"""ARC chain verification."""

from __future__ import annotations

from datetime import UTC, datetime

import dkim
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.dns import DnsQuery
from mtaq.protocols.mailauth import dkim_message
from mtaq.protocols.mailauth.arc import ArcResult, check_arc
from mtaq.protocols.mailauth.arc_chain import MAX_INSTANCES, find_chain
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.protocols.mailauth.verdict import Verdict
from tests.support.dkim_signer import MESSAGE, add_arc_set, ed25519_key, private_pem, record, rsa_key
from tests.support.zones import Zones, run_with_zones

NOW = datetime(2026, 12, 1, tzinfo=UTC)
KEY = rsa_key(1024)
ZONES: Zones = {f"s1._domainkey.{n}.example": {"TXT": [record(KEY)]} for n in range(1, MAX_INSTANCES + 2)} | {
    "s1._domainkey.ed.example": {"TXT": [record(ed25519_key())]},
    "s1._domainkey.silent.example": "SERVFAIL",
    "s1._domainkey.list.example": {"TXT": [record(KEY)]},
}


def verify_chain(content: bytes, queries: list[DnsQuery] | None = None, zones: Zones = ZONES) -> ArcResult:
    result = run_with_zones(check_arc(find_chain(SignedMessage(content)), now=NOW), zones, queries)
    assert isinstance(result, ArcResult)
    return result


def result_and_reason(content: bytes) -> tuple[str, str | None]:
    result = verify_chain(content)
    return result.result, result.reason


def chain(length: int) -> bytes:
    content = MESSAGE
    for instance in range(1, length + 1):
        content = add_arc_set(content, instance, KEY)
    return content


def test_message_without_arc_headers_is_none_without_dns_queries() -> None:
    queries: list[DnsQuery] = []
    result = verify_chain(MESSAGE, queries)
    assert result.to_json() == [{"arc": "none"}]
    assert result.verdicts() == [Verdict("arc", "none")]
    assert queries == []


@pytest.mark.parametrize("length", [1, 2, 3, MAX_INSTANCES])
def test_valid_chain_passes_and_lists_its_sealers(length: int) -> None:
    """See RFC 8617 §5.2."""
    result = verify_chain(chain(length))
    sealers = [f"{instance}.example" for instance in range(1, length + 1)]
    assert result.to_json() == [{"arc": "pass", "instances": length, "sealers": sealers, "oldest-pass": 1}]
    assert result.verdicts() == [Verdict("arc", "pass", None, (("header.oldest-pass", "0"),))]


def test_dkim_key_of_newest_arc_set_is_looked_up_first() -> None:
    """If the newest signature fails, the other keys are not looked up."""
    steps = check_arc(find_chain(SignedMessage(chain(3))), now=NOW)
    assert [query.name for query in next(steps)] == ["s1._domainkey.3.example"]
    queries: list[DnsQuery] = []
    verify_chain(chain(3), queries)
    assert len(queries) == 3
    queries.clear()
    assert verify_chain(chain(3).replace(b"dinner", b"supper"), queries).result == "fail"
    assert len(queries) == 1


def test_chain_passes_after_mailing_list_modifies_body() -> None:
    """`oldest-pass` identifies the first signature made after the modification."""
    content = add_arc_set(chain(2) + b"--\r\nUnsubscribe.\r\n", 3, ed25519_key(), domain="ed.example")
    result = verify_chain(add_arc_set(content, 4, KEY))
    assert (result.result, result.oldest_pass, result.instances) == ("pass", 3, 4)
    assert result.verdicts()[0].properties == (("header.oldest-pass", "3"),)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (b"dinner", b"supper"),
        (b"lost", b"won"),
        (b"i=1; 1.example; none", b"i=1; 1.example; dkim=pass"),
        (b"i=2; 2.example; none", b"i=2; 2.example; dkim=pass"),
        (b"i=1; a=rsa-sha256; d=1.example; s=s1; cv=none;", b"i=1; a=rsa-sha256; d=1.example; s=s1; t=1; cv=none;"),
    ],
)
def test_chain_modified_in_transit_fails(before: bytes, after: bytes) -> None:
    content = chain(2)
    assert before in content
    result = verify_chain(content.replace(before, after))
    assert (result.result, result.oldest_pass) == ("fail", 0)
    assert result.to_json()[0]["reason"]


def without(content: bytes, start: bytes) -> bytes:
    """Return *content* without the header that has the given prefix."""
    fields, _, body = content.partition(b"\r\n\r\n")
    return b"\r\n".join(f for f in fields.split(b"\r\n") if not f.startswith(start)) + b"\r\n\r\n" + body


@pytest.mark.parametrize("name", [b"ARC-Authentication-Results", b"ARC-Message-Signature", b"ARC-Seal"])
@pytest.mark.parametrize("instance", [1, 2, 3])
def test_missing_or_duplicate_arc_header_fails(name: bytes, instance: int) -> None:
    content = chain(3)
    assert result_and_reason(without(content, b"%s: i=%d" % (name, instance)))[0] == "fail"
    field = next(f for f in content.split(b"\r\n") if f.startswith(b"%s: i=%d" % (name, instance)))
    assert result_and_reason(field + b"\r\n" + content) == ("fail", "duplicate header in an ARC set")


@pytest.mark.parametrize(
    ("i", "reason"),
    [
        ("0", "invalid instance number (i=)"),
        ("51", "invalid instance number (i=)"),
        ("x", "i= is not a number"),
        ("-1", "i= is not a number"),
        ("3", "missing or incomplete ARC set"),
    ],
)
def test_invalid_instance_number_fails(i: str, reason: str) -> None:
    """Instances run from 1 to at most 50, without gaps (RFC 8617 §4.2.1)."""
    assert result_and_reason(chain(1).replace(b"ARC-Seal: i=1", b"ARC-Seal: i=" + i.encode())) == ("fail", reason)


def test_more_than_fifty_sets_fail_without_dns_queries() -> None:
    queries: list[DnsQuery] = []
    content = chain(1)
    fields = content[: content.index(b"From:")]
    result = verify_chain(fields * (MAX_INSTANCES + 1) + MESSAGE, queries)
    assert (result.result, result.reason, queries) == ("fail", "more than 50 ARC sets", [])


def test_header_covered_by_many_signatures_is_canonicalized_once(monkeypatch: pytest.MonkeyPatch) -> None:
    content = MESSAGE.replace(b"Subject:", b"Subject: " + b"a " * 9_000)
    for instance in range(1, 11):
        content = add_arc_set(content, instance, KEY)
    worked = []
    canonical = dkim_message.canonicalize_field
    monkeypatch.setattr(
        dkim_message,
        "canonicalize_field",
        lambda field, relaxed: worked.append(field) or canonical(field, relaxed=relaxed),
    )
    assert verify_chain(content).oldest_pass == 1
    assert len(worked) == len({b"from", b"to", b"subject"})


@pytest.mark.parametrize(("instance", "cv"), [(1, "pass"), (2, "none"), (1, "yes"), (2, "PASS")])
def test_cv_value_must_match_instance(instance: int, cv: str) -> None:
    """The first seal must have cv=none, and later seals cv=pass."""
    assert result_and_reason(add_arc_set(chain(instance - 1), instance, KEY, cv=cv)) == (
        "fail",
        "invalid cv= value for this instance",
    )


@pytest.mark.parametrize("instance", [1, 2])
def test_chain_marked_cv_fail_fails_without_dns_queries(instance: int) -> None:
    """See RFC 8617 §5.2 step 2."""
    content = add_arc_set(chain(instance - 1), instance, KEY, cv="fail")
    for last in (content, add_arc_set(content, instance + 1, KEY)):
        queries: list[DnsQuery] = []
        result = verify_chain(last, queries)
        assert (result.result, result.reason) == ("fail", "an earlier hop marked the chain as failed (cv=fail)")
        assert queries == []


def test_key_lookup_timeout_is_temperror_only_if_key_is_needed() -> None:
    newest = verify_chain(add_arc_set(chain(1), 2, KEY, domain="silent.example"))
    assert (newest.result, newest.reason) == (
        "temperror",
        "signature 2: temporary DNS failure looking up the public key",
    )
    seal = verify_chain(add_arc_set(add_arc_set(MESSAGE, 1, KEY, domain="silent.example"), 2, KEY))
    assert (seal.result, seal.reason) == ("temperror", "seal 1: temporary DNS failure looking up the public key")
    unknown = verify_chain(add_arc_set(MESSAGE, 1, KEY, domain="nowhere.example"))
    assert (unknown.result, unknown.reason) == ("fail", "signature 1: no public key found in DNS")
    broken = verify_chain(add_arc_set(chain(1), 2, KEY, domain="silent.example").replace(b"lost", b"won"))
    assert broken.result == "fail"


@pytest.mark.parametrize(
    ("names", "reason"),
    [
        ("to", "signature 1: the From header is not signed (h=)"),
        ("from:arc-seal", "signature 1: h= must not include ARC-Seal"),
    ],
)
def test_message_signature_must_cover_from_but_not_arc_seal(names: str, reason: str) -> None:
    """See RFC 8617 §4.1.2."""
    assert result_and_reason(add_arc_set(MESSAGE, 1, KEY, names=names)) == ("fail", reason)


def test_additional_unsigned_from_header_fails_arc() -> None:
    assert result_and_reason(b"From: x@example.com\r\n" + chain(2)) == (
        "fail",
        "signature 2: the message has an additional, unsigned From header",
    )


def test_seal_with_h_tag_fails() -> None:
    """See RFC 8617 §4.1.3."""
    assert result_and_reason(chain(1).replace(b"cv=none", b"h=from; cv=none")) == (
        "fail",
        "h= is not allowed in ARC-Seal",
    )


def test_bare_lf_in_headers_fails_arc() -> None:
    assert result_and_reason(b"X: a\nb\r\n" + chain(1)) == ("fail", "the header section contains a bare CR or LF")


@pytest.mark.parametrize("length", [1, 2, 3])
def test_chains_interoperate_with_dkimpy(length: int) -> None:
    content = MESSAGE
    for instance in range(1, length + 1):
        found = f"Authentication-Results: list.example; arc={'pass' if instance > 1 else 'none'}\r\n".encode()
        signer = dkim.ARC(found + content)
        include = [b"from", b"to", b"subject"]
        fields = signer.sign(
            b"s1",
            b"list.example",
            private_pem(KEY),
            b"list.example",
            include_headers=include,
            timestamp=int(NOW.timestamp()),
        )
        content = b"".join(fields) + content
    assert verify_chain(content).result == "pass"
    assert verify_chain(content).sealers == ("list.example",) * length
    assert dkim.arc_verify(chain(length), dnsfunc=lambda name, timeout=5: record(KEY).encode())[0] == b"pass"


PARTS = st.lists(
    st.sampled_from(
        [b"ARC-Seal: i=1; a=rsa-sha256; d=1.example; s=s1; cv=none; b=AAAA\r\n", b"ARC-Seal:", b"i=1;", b"\r\n",
         b"ARC-Message-Signature: i=1; a=rsa-sha256; d=1.example; s=s1; h=from; b=AAAA; bh=",
         b"47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=\r\n", b"ARC-Authentication-Results: i=1; x\r\n", b"From: a\r\n",
         b"\xff", b"i=2; cv=pass"]
    ) | st.binary(max_size=9),
    max_size=20,
).map(b"".join)  # fmt: skip


@given(PARTS)
def test_arc_result_for_arbitrary_bytes_is_none_or_fail(content: bytes) -> None:
    result = verify_chain(content)
    assert result.result in ("none", "fail")
    assert len(result.to_json()) == len(result.verdicts()) == 1
