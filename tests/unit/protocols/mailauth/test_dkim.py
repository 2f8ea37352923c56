"""DKIM signature verification."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import dkim
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.dns import DnsQuery
from mtaq.protocols.mailauth import dkim as own
from mtaq.protocols.mailauth.dkim import MAX_SIGNATURES, DkimResult, check_dkim, find_signatures
from mtaq.protocols.mailauth.dkim_message import MAX_HEADER_BYTES, SignedMessage, is_large
from mtaq.protocols.mailauth.verdict import Verdict
from tests.support.dkim_signer import MESSAGE, Key, ed25519_key, private_pem, record, rsa_key, signed
from tests.support.zones import Zones, run_with_zones

NOW = datetime(2026, 12, 1, tzinfo=UTC)
ZONES: Zones = {
    "s1._domainkey.example.com": {"TXT": [record(rsa_key())]},
    "ed._domainkey.example.com": {"TXT": [record(ed25519_key())]},
    "strict._domainkey.example.com": {"TXT": [record(rsa_key(), "t=s;")]},
    "revoked._domainkey.example.com": {"TXT": ["v=DKIM1; p="]},
    "silent._domainkey.example.com": "SERVFAIL",
    "s1._domainkey.xn--maana-pta.example": {"TXT": [record(rsa_key())]},
}
BOTH: list[tuple[Key, dict[str, str]]] = [(rsa_key(), {}), (ed25519_key(), {"s": "ed"})]


def verify_message(
    content: bytes, queries: list[DnsQuery] | None = None, zones: Zones = ZONES, now: datetime = NOW
) -> DkimResult:
    result = run_with_zones(check_dkim(find_signatures(SignedMessage(content)), now=now), zones, queries)
    assert isinstance(result, DkimResult)
    return result


def dkim_results(content: bytes) -> list[str]:
    return [item["dkim"] for item in verify_message(content).to_json()]


def result_and_reason(tags: dict[str, str], content: bytes = MESSAGE) -> tuple[str, str]:
    """Return the result and reason for a message signed with *tags*."""
    (item,) = verify_message(signed(content, rsa_key(), tags)).to_json()
    return item["dkim"], item.get("reason", "")


@pytest.mark.parametrize("canonical", ["simple", "simple/relaxed", "relaxed", "relaxed/relaxed", ""])
@pytest.mark.parametrize(("key", "tags"), BOTH)
def test_unmodified_message_passes_dkim(canonical: str, key: Key, tags: dict[str, str]) -> None:
    assert dkim_results(signed(MESSAGE, key, tags | {"c": canonical})) == ["pass"]


def test_result_identifies_signer_in_json_and_authentication_results() -> None:
    """See RFC 8601 §2.7.1 and RFC 6008."""
    result = verify_message(signed(MESSAGE, rsa_key(), {"d": "Example.COM", "i": "al=69ce@Example.com", "b": "?"}))
    b = result.signatures[0].b
    assert result.to_json() == [
        {
            "dkim": "pass",
            "domain": "example.com",
            "selector": "s1",
            "header.i": "alice@Example.com",
            "header.b": b,
            "algorithm": "rsa-sha256",
        }
    ]
    properties = (
        ("header.d", "example.com"),
        ("header.s", "s1"),
        ("header.i", "alice@Example.com"),
        ("header.b", b),
        ("header.a", "rsa-sha256"),
    )
    assert result.verdicts() == [Verdict("dkim", "pass", None, properties)]
    assert result.domains() == [("example.com", "pass")]
    assert len(b) == 8


def test_unsigned_message_is_none_without_dns_queries() -> None:
    queries: list[DnsQuery] = []
    result = verify_message(MESSAGE, queries)
    assert result.to_json() == [{"dkim": "none"}]
    assert result.verdicts() == [Verdict("dkim", "none")]
    assert result.domains() == []
    assert queries == []


def test_each_signature_gets_a_result_and_keys_are_looked_up_together() -> None:
    content = signed(signed(MESSAGE, rsa_key()), ed25519_key(), {"s": "ed"})
    content = signed(content, rsa_key(), {"bh": "AAAA"})
    assert dkim_results(content) == ["neutral", "pass", "pass"]
    steps = check_dkim(find_signatures(SignedMessage(content)), now=NOW)
    assert [query.name for query in next(steps)] == ["ed._domainkey.example.com", "s1._domainkey.example.com"]


@pytest.mark.parametrize(("key", "tags"), BOTH)
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (b"Alice", b"Mallory"),
        (b"alice@example.com", b"alice@example.org"),
        (b"dinner", b"Dinner"),
        (b"the game", b"the race"),
        (b"Hi.", b""),
        (b"game.", b"game. More."),
    ],
)
def test_message_modified_in_transit_fails_dkim(key: Key, tags: dict[str, str], before: bytes, after: bytes) -> None:
    content = signed(MESSAGE, key, tags)
    assert before in content
    (signature,) = verify_message(content.replace(before, after)).signatures
    assert signature.result == "fail"
    assert signature.reason


def test_relaxed_canonicalization_tolerates_whitespace_changes() -> None:
    content = signed(MESSAGE, rsa_key())
    changed = content.replace(b"Subject: Is dinner\r\n\tready?", b"SUBJECT:\tIs  dinner ready?  ")
    changed = changed.replace(b"lost\tthe", b"lost   the ").rstrip(b"\r\n")
    assert dkim_results(b"Received: from x\r\n" + changed) == ["pass"]
    simple = signed(MESSAGE, rsa_key(), {"c": "simple/simple"})
    assert dkim_results(simple.replace(b"SUBJECT", b"Subject")) == ["pass"]
    assert dkim_results(simple.replace(b"Is dinner\r\n\tready?", b"Is dinner ready?")) == ["fail"]


def test_body_content_beyond_l_tag_does_not_pass() -> None:
    """Anyone could have appended the unsigned content (RFC 6376 §8.2)."""
    size = len("Hi.\r\n\r\nWe lost the game.\r\n")
    covering = signed(MESSAGE, rsa_key(), {"l": str(size)})
    assert result_and_reason({"l": "4"}) == ("policy", "22 bytes of the body are unsigned (l=)")
    assert result_and_reason({"l": "0"})[0] == "policy"
    assert dkim_results(covering) == ["pass"]
    assert dkim_results(covering + b"<h1>Buy!</h1>\r\n") == ["policy"]
    assert dkim_results(covering.replace(b"game.", b"race.") + b"more\r\n") == ["fail"]
    assert result_and_reason({"l": "10000"}) == ("fail", "the body is shorter than the signed length (l=)")


def test_additional_unsigned_from_header_does_not_pass() -> None:
    """A mail client might display the unsigned From (RFC 6376 §8.15)."""
    content = signed(MESSAGE, rsa_key())
    for added in (b"From: ceo@example.com\r\n", b"FROM : ceo@example.com\r\n"):
        assert (
            verify_message(added + content).signatures[0].reason
            == "the message has an additional, unsigned From header"
        )
        assert dkim_results(added + content) == ["policy"]
    # With From oversigned, adding another breaks the signature.
    oversigned = signed(MESSAGE, rsa_key(), {"h": "from:from:to"})
    assert dkim_results(oversigned) == ["pass"]
    assert dkim_results(b"From: ceo@example.com\r\n" + oversigned) == ["fail"]
    # Both are signed; rejecting multiple From headers is DMARC's job.
    assert dkim_results(signed(b"From: x@example.com\r\n" + MESSAGE, rsa_key(), {"h": "from:from"})) == ["pass"]


def test_signature_not_covering_from_is_permerror() -> None:
    """See RFC 6376 §5.4."""
    assert result_and_reason({"h": "to:subject"}) == ("permerror", "the From header is not signed (h=)")


def test_repeated_headers_are_selected_from_the_bottom() -> None:
    """See RFC 6376 §5.4.2."""
    content = signed(MESSAGE, rsa_key(), {"h": "from:subject"})
    assert dkim_results(b"Subject: spam\r\n" + content) == ["pass"]
    assert dkim_results(content.replace(b"\r\n\r\n", b"\r\nSubject: spam\r\n\r\n", 1)) == ["fail"]


@pytest.mark.parametrize(
    ("tags", "word"),
    [
        ({"v": ""}, "neutral"),
        ({"v": "2"}, "neutral"),
        ({"a": "rsa-sha1"}, "policy"),
        ({"a": "rsa-md5"}, "neutral"),
        ({"a": ""}, "neutral"),
        ({"d": ""}, "neutral"),
        ({"d": "com"}, "neutral"),
        ({"d": "example.com(.evil.com"}, "neutral"),
        ({"s": ""}, "neutral"),
        ({"s": "a..b"}, "neutral"),
        ({"h": ""}, "neutral"),
        ({"bh": "not_base64"}, "neutral"),
        ({"b": "not_base64"}, "neutral"),
        ({"b": "AAAA"}, "fail"),
        ({"q": "http"}, "neutral"),
        ({"q": "http : dns/txt"}, "pass"),
        ({"l": "-1"}, "neutral"),
        ({"t": "soon"}, "neutral"),
        ({"i": "@example.org"}, "neutral"),
        ({"i": "@notexample.com"}, "neutral"),
        ({"i": "alice"}, "neutral"),
        ({"i": "a=0D=0AX@example.com"}, "neutral"),
        ({"i": "@mail.example.com"}, "pass"),
        ({"s": "strict"}, "pass"),
        ({"s": "strict", "i": "@mail.example.com"}, "permerror"),
        ({"s": "revoked"}, "permerror"),
        ({"s": "nothing"}, "permerror"),
        ({"s": "silent"}, "temperror"),
        ({"s": "ed"}, "permerror"),
        ({"z": "From:a|To:b", "unknown": "x"}, "pass"),
    ],
)
def test_signature_tags_are_validated(tags: dict[str, str], word: str) -> None:
    got, reason = result_and_reason({"bh": "?", "b": "?"} | tags)
    assert got == word, reason
    assert bool(reason) is (word != "pass")


def test_unknown_canonicalization_is_neutral() -> None:
    assert dkim_results(signed(MESSAGE, rsa_key()).replace(b"relaxed/relaxed", b"relaxed/nowsp")) == ["neutral"]


def test_expiry_and_timestamp_allow_one_hour_of_clock_skew() -> None:
    """See RFC 6376 §3.5."""

    def at(**shift: Any) -> str:
        return str(int((NOW + timedelta(**shift)).timestamp()))

    assert result_and_reason({"t": at(days=-9), "x": at(days=9)}) == ("pass", "")
    assert result_and_reason({"x": at(hours=-2)}) == ("policy", "the signature has expired (x=)")
    assert result_and_reason({"x": at(minutes=-59)}) == ("pass", "")
    assert result_and_reason({"t": at(hours=2)}) == ("policy", "the signature timestamp is in the future (t=)")
    assert result_and_reason({"t": at(minutes=59)}) == ("pass", "")
    assert result_and_reason({"t": at(days=1), "x": at(days=1)})[0] == "neutral"
    assert result_and_reason({"x": "9" * 12}) == ("pass", "")


def test_internationalized_domain_is_converted_to_a_labels() -> None:
    """See RFC 8616 §5."""
    result = verify_message(signed(MESSAGE, rsa_key(), {"d": "mañana.example", "i": "josé@mañana.example"}))
    assert result.domains() == [("xn--maana-pta.example", "pass")]
    assert result.to_json()[0]["header.i"] == "josé@mañana.example"


def test_header_b_prefix_is_long_enough_to_distinguish_signatures() -> None:
    """See RFC 6008 §4."""
    values = ["AAAABBBBCC", "AAAABBBBDD", "EEEEEEEEEE", ""]
    zeros = [signed(MESSAGE, rsa_key(), {"b": value}).partition(b"\r\n")[0] for value in values[:3]]
    items = verify_message(b"\r\n".join([*zeros, MESSAGE])).to_json()
    assert [item["header.b"] for item in items] == values[:3]
    items = verify_message(b"\r\n".join([zeros[0], zeros[0], MESSAGE])).to_json()
    assert [item["header.b"] for item in items] == ["AAAABBBB"] * 2


def test_dkim_result_is_neutral_for_bare_cr_or_lf_or_oversized_headers() -> None:
    content = signed(MESSAGE, rsa_key())
    for added in (b"X: a\nFrom: ceo@example.com\r\n", b"X: a\rFrom: ceo@example.com\r\n"):
        assert dkim_results(added + content) == ["neutral"]
    long = b"X: " + b"x" * MAX_HEADER_BYTES
    assert dkim_results(content.replace(b"\r\n\r\n", b"\r\n" + long + b"\r\n\r\n", 1)) == ["neutral"]


def test_bare_line_endings_in_body_are_not_normalized() -> None:
    content = signed(MESSAGE + b"a\nb\rc\r\n", rsa_key())
    assert dkim_results(content) == ["pass"]
    assert dkim_results(content.replace(b"a\nb", b"a\r\nb")) == ["fail"]


@pytest.mark.parametrize("end", [b"", b"\r\n", b"\r\n\r\n", b"\r\n\r\n\r\n"])
def test_empty_body_passes_with_any_number_of_trailing_crlfs(end: bytes) -> None:
    head = MESSAGE.partition(b"\r\n\r\n")[0]
    content = signed(head + b"\r\n\r\n", rsa_key())
    assert dkim_results(content.removesuffix(b"\r\n\r\n") + end) == ["pass"]


def test_large_body_is_hashed_in_a_thread() -> None:
    content = signed(MESSAGE + b"All work and  no play\tmakes Jack a dull boy. \r\n" * 42_000, rsa_key())
    assert is_large(content)
    assert not is_large(MESSAGE)

    async def in_a_thread() -> DkimResult:
        signatures = await asyncio.to_thread(lambda: find_signatures(SignedMessage(content)))
        result = run_with_zones(check_dkim(signatures, now=NOW), ZONES)
        assert isinstance(result, DkimResult)
        return result

    assert asyncio.run(in_a_thread()).domains() == [("example.com", "pass")]
    assert dkim_results(content + b"x\r\n") == ["fail"]


def test_signatures_beyond_limit_are_not_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    hashed, read = [], []
    hashes, tags = SignedMessage.hash_bodies, own.parse_tags
    monkeypatch.setattr(SignedMessage, "hash_bodies", lambda *given: hashed.append(1) or hashes(*given))
    monkeypatch.setattr(own, "parse_tags", lambda raw: read.append(1) or tags(raw))
    one = b"DKIM-Signature: v=1\r\n"
    content = one * 4 + signed(MESSAGE, rsa_key()).partition(b"\r\n")[0] + b"\r\n" + one * 9_995 + MESSAGE
    queries: list[DnsQuery] = []
    result = verify_message(content, queries)
    assert [item["dkim"] for item in result.to_json()] == [*["neutral"] * 4, "pass", *["neutral"] * 3, "policy"]
    assert result.to_json()[-1]["reason"] == f"{10_000 - MAX_SIGNATURES} more signatures were not checked"
    assert (len(read), len(hashed), len(queries)) == (MAX_SIGNATURES, 1, 1)


@pytest.mark.parametrize(
    "junk",
    [b";" * 200_000, b"a=" + b" " * 200_000, b"h=" + b"from:" * 40_000, b"b=" + b"=" * 200_000, b"\r\n " * 80_000,
     b"v=1;" * 50_000, b"i=" + b"=41" * 60_000, b"=" * 200_000],
)  # fmt: skip
def test_oversized_signature_header_is_malformed(junk: bytes) -> None:
    (item,) = verify_message(b"DKIM-Signature: " + junk + b"\r\n" + MESSAGE).to_json()
    assert (item["dkim"], item["reason"]) == ("neutral", "malformed signature: the tag list exceeds 16384 bytes")


LINES = st.lists(
    st.sampled_from(
        [b"DKIM-Signature: v=1; a=rsa-sha256; d=example.com; s=s1; h=from; bh=", b"b=AAAA", b"From: a", b"\r\n", b"\r",
         b"\n", b" ", b";", b"\xff", b":", b"l=5;", b"47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=;", b"c=relaxed;"]
    ) | st.binary(max_size=9),
    max_size=30,
).map(b"".join)  # fmt: skip


@given(LINES)
def test_arbitrary_bytes_yield_dkim_results_but_never_pass(content: bytes) -> None:
    result = verify_message(content)
    assert all(item["dkim"] not in ("pass", "temperror") for item in result.to_json())
    assert len(result.verdicts()) == len(result.to_json()) <= MAX_SIGNATURES + 1


TEXT = st.lists(
    st.sampled_from([b"a", b" ", b"\t", b"b c", b"\r\n", b"\xc3\xa9", b"\r\n \t", b".", b"=", b"x:"]), max_size=12
)
FIELDS = st.lists(
    st.tuples(st.sampled_from([b"Subject", b"TO", b"X-a", b"Cc"]), st.binary(max_size=0) | TEXT.map(b"".join)),
    max_size=5,
)
CANONICAL = st.sampled_from([b"simple", b"relaxed"])


@given(
    FIELDS, TEXT.map(b"".join), CANONICAL, CANONICAL, st.integers(0, 400), st.sampled_from([b"", b" ", b"a", b"\r\n"])
)
def test_verification_agrees_with_dkimpy_on_mutated_messages(
    fields: list[tuple[bytes, bytes]], body: bytes, header: bytes, of_body: bytes, place: int, put: bytes
) -> None:
    folded = [name + b": " + value.replace(b"\r\n", b"\r\n ").rstrip() for name, value in fields]
    content = b"\r\n".join([*folded, b"From: alice@example.com", b"", body.rstrip(b" \t\r\n") + b"\r\n"])
    names = [b"from", b"subject", b"subject", b"to", b"x-a"]
    text = dkim.sign(
        content,
        b"s1",
        b"example.com",
        private_pem(rsa_key(1024)),
        canonicalize=(header, of_body),
        include_headers=names,
    )
    zones = {"s1._domainkey.example.com": {"TXT": [record(rsa_key(1024))]}}
    content, now = text + content, datetime.now(UTC)  # dkimpy uses the real clock
    assert verify_message(content, zones=zones, now=now).domains() == [("example.com", "pass")]
    at = min(len(text) + place, len(content) - 2)
    at -= content[at - 1 : at + 1] == b"\r\n"  # dkimpy treats a bare LF as a line ending
    changed = content[:at] + put + content[at:]
    ours = verify_message(changed, zones=zones, now=now).domains() == [("example.com", "pass")]
    try:
        theirs = dkim.verify(changed, dnsfunc=lambda name, timeout=5: record(rsa_key(1024)).encode())
    except dkim.MessageFormatError:  # a line that is not a header, which mtaq skips
        return
    assert ours is theirs
