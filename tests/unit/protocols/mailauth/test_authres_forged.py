"""Removal of forged Authentication-Results headers that use our authserv-id."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mailauth.authres_forged import MAX_FIELDS, MAX_READ_BYTES, remove_forged_results
from mtaq.protocols.mime.headers import header_end

US = "mx.relay.test"
NAME = b"Authentication-Results: "
BEFORE, AFTER = b"Subject: a\r\n", b"To: b\r\n\r\nAuthentication-Results: mx.relay.test; none\r\n"


def is_kept(field: bytes, ours: str = US) -> bool:
    """Return whether *field* is kept, and assert that the surrounding headers are."""
    left = remove_forged_results(BEFORE + field + AFTER, ours)
    assert left in (BEFORE + AFTER, BEFORE + field + AFTER)
    return left != BEFORE + AFTER


@pytest.mark.parametrize(
    "value",
    [
        "mx.relay.test; spf=pass",
        "mx.relay.test;",
        "mx.relay.test",
        "MX.Relay.TEST 1; none",
        "mx.relay.test 99 ; none",
        "mx.relay.test.; none",
        '"mx.relay.test"; none',
        '"mx\\.relay.test" 1; none',
        '" mx.relay.test "; none',
        "(a (b) \\) c) mx.relay.test(d)1(e);none",
        "\r\n\t(c)\r\n mx.relay.test\r\n ;\r\n none",
        "ｍｘ.relay。test; none",
    ],
)
def test_header_with_own_authserv_id_is_removed_in_any_spelling(value: str) -> None:
    assert not is_kept(NAME + value.encode() + b"\r\n")


@pytest.mark.parametrize(
    "value",
    [
        "mx.relay.test spf=pass",
        "mx.relay.test/1; spf=pass",
        "mx.relay.test:25; spf=pass",
        "mx.relay.test 1 1; spf=pass",
        "<mx.relay.test>; spf=pass",
        "=?utf-8?q?mx.relay.test?=; spf=pass",
        "=?utf-8?B?bXgucmVsYXkudGVzdA==?=; spf=pass",
        "mx.(x)relay(y).test; spf=pass",
        "mx.relay\r\n .test; spf=pass",
        "mx.rel\x00ay.test; spf=pass",
        "(mx.relay.test; spf=pass",
        '"mx.relay.test; spf=pass',
        "((((((a)))))) mx.relay.test; spf=pass",
        "; mx.relay.test; spf=pass",
        "\\mx.relay.test; spf=pass",
        "spf=pass smtp.helo=mx.relay.test",
    ],
)
def test_malformed_header_containing_own_authserv_id_is_removed(value: str) -> None:
    """A lenient parser might trust it."""
    assert not is_kept(NAME + value.encode() + b"\r\n")


@pytest.mark.parametrize(
    "value",
    [
        "mx.partner.test; dkim=pass",
        "mx.relay.test.evil.test; dkim=pass",
        "not-mx.relay.test; dkim=pass",
        "relay.test; dkim=pass",
        "mx.partner.test (mx.relay.test); dkim=pass",
        "(mx.relay.test) mx.partner.test; dkim=pass",
        "mx.partner.test; spf=pass smtp.helo=mx.relay.test",
        "spf=pass smtp.mailfrom=a.test",
        "",
        "(",
    ],
)
def test_header_with_other_authserv_id_is_kept(value: str) -> None:
    assert is_kept(NAME + value.encode() + b"\r\n")


@pytest.mark.parametrize(
    "name",
    [
        b"ARC-Authentication-Results: i=1; ",
        b"X-Authentication-Results: ",
        b"Authentication-Results-Original: ",
        b"Subject: Authentication-Results: ",
        b"Subject:\r\n Authentication-Results: ",
    ],
)
def test_headers_with_similar_names_are_kept(name: bytes) -> None:
    assert is_kept(name + US.encode() + b"; none\r\n")


@pytest.mark.parametrize(
    "name", [b"authentication-results:", b"AUTHENTICATION-RESULTS \t:", b"Authentication-Results:\n "]
)
def test_header_name_matches_regardless_of_case_and_whitespace(name: bytes) -> None:
    assert not is_kept(name + US.encode() + b"; none\r\n")


@pytest.mark.parametrize(
    "name",
    [
        b"Authentication-Results\r\n :",
        b"Authentication-Results\xc2\xa0:",
        b"\xef\xbb\xbfAuthentication-Results:",
        b"Authentication\x00-Results:",
        b"\x01authentication-results\x7f :",
    ],
)
def test_malformed_header_name_accepted_by_lenient_parsers_is_removed(name: bytes) -> None:
    """See RFC 5322."""
    assert not is_kept(name + b" " + US.encode() + b"; none\r\n")


@pytest.mark.parametrize("line_end", [b"\r", b"\x0b", b"\x0c"])
def test_forged_header_after_bare_cr_or_form_feed_is_removed(line_end: bytes) -> None:
    before = b"Subject: a" + line_end
    left = remove_forged_results(before + NAME + US.encode() + b"; none\r\n b\r\n" + AFTER, US)
    assert left == before + b"\r\n" + AFTER
    foreign = before + NAME + b"mx.partner.test; none\r\n" + AFTER
    assert remove_forged_results(foreign, US) == foreign


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ("mx.bücher.test", b"mx.xn--bcher-kva.test"),
        ("mx.xn--bcher-kva.test", "MX.BÜCHER.test".encode()),
        ("mx.bücher.test", "mx.bücher.test".encode("latin-1")),
        ("mx.bücher.test", b"mx.xn--bcher-kva.test = x"),
        ("mx.xn--bcher-kva.test", "<mx.bücher.test>".encode()),
        ("Our Gateway", b'"our gateway"'),
    ],
)
def test_internationalized_authserv_id_matches_its_a_label_form(ours: str, theirs: bytes) -> None:
    assert not is_kept(NAME + theirs + b"; none\r\n", ours)


def test_forged_headers_are_removed_at_any_position_but_not_from_body() -> None:
    forged = NAME + b"mx.relay.test;\r\n none\r\n"
    assert remove_forged_results(forged + b"A: b\r\n" + forged * 3 + b"C: d\r\n" + forged + b"\r\n" + forged, US) == (
        b"A: b\r\nC: d\r\n\r\n" + forged
    )
    assert remove_forged_results(forged, US) == b""
    assert remove_forged_results(forged.replace(b"\r\n", b"\n") + b"A: b\n\nbody", US) == b"A: b\n\nbody"
    assert remove_forged_results(b"A: b\r\n" + forged.removesuffix(b"\r\n"), US) == b"A: b\r\n"
    assert remove_forged_results(b"\r\n" + forged, US) == b"\r\n" + forged


def test_message_without_forged_authentication_results_is_not_copied() -> None:
    content = b"Subject: a\r\n\r\nAuthentication-Results: mx.relay.test; none\r\n"
    assert remove_forged_results(content, US) is content


@pytest.mark.parametrize(
    "piece",
    [b"(", b")(", b"(\\", b"\\(", b'"\\', b'"(', b"((a)", b"=?a?b?", b"a=", b"1 ", b"\r\n "],
)
def test_authentication_results_beyond_size_limit_are_removed_unparsed(piece: bytes) -> None:
    foreign = NAME + b"mx.partner.test; none\r\n"
    long = NAME + piece * (MAX_READ_BYTES // len(piece)) + b"x\r\n"
    assert (
        remove_forged_results(foreign + long * 20 + b"A: b\r\n" + foreign + b"\r\nbody", US)
        == foreign + b"A: b\r\n\r\nbody"
    )


def test_authentication_results_beyond_count_limit_are_removed_unparsed() -> None:
    foreign = NAME + b"mx.partner.test; none\r\n"
    assert remove_forged_results(foreign * (MAX_FIELDS + 50) + b"\r\n", US) == foreign * MAX_FIELDS + b"\r\n"


LINES = st.lists(
    st.sampled_from(
        [
            b"A: b",
            b" folded",
            b"",
            b"Authentication-Results:",
            NAME + b"a.test; none",
            NAME + b"mx.relay.test; none",
            NAME + b"(",
            b"authentication-results : mx.relay.test",
            b"\tmx.relay.test; none",
            b"ARC-" + NAME + b"mx.relay.test",
        ]
    )
)


@given(LINES, st.sampled_from([b"\r\n", b"\n"]), st.binary(max_size=20))
def test_removing_forged_authentication_results_is_idempotent_and_preserves_other_headers(
    lines: list[bytes], end: bytes, tail: bytes
) -> None:
    content = end.join(lines) + end + tail
    left = remove_forged_results(content, US)
    assert remove_forged_results(left, US) == left
    position = 0
    for line in left.splitlines(keepends=True):
        position = content.index(line, position) + len(line)
    cut = header_end(content)
    assert left.endswith(content[cut:])
    assert left.count(b"A: b") == content.count(b"A: b")
    assert left.count(b"ARC-") == content.count(b"ARC-")


@given(st.binary(max_size=60))
def test_arbitrary_header_value_does_not_raise(value: bytes) -> None:
    content = NAME + value + b"\r\nA: b\r\n\r\nbody"
    left = remove_forged_results(content, US)
    assert content.endswith(left)
    assert remove_forged_results(left, US) == left
