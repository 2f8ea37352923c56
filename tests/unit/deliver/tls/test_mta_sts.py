"""Parsing of MTA-STS records and policies."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.deliver.tls.mta_sts import (
    MAX_AGE_S,
    MAX_PATTERNS,
    StsPolicy,
    from_json,
    parse_policy,
    parse_policy_id,
    to_json,
)
from mtaq.model.dns import DnsAnswer, DnsStatus

pytestmark = pytest.mark.compiled

GOOD = b"version: STSv1\nmode: enforce\nmx: a.test\nmx: *.b.test\nmax_age: 86400\n"


def txt(*records: bytes | tuple[bytes, ...]) -> DnsAnswer:
    """An answer with these records."""
    return DnsAnswer(DnsStatus.RECORDS, tuple(each if isinstance(each, tuple) else (each,) for each in records))


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        (b"v=STSv1; id=20160831085700Z;", "20160831085700Z"),
        (b"v=STSv1;id=1", "1"),
        (b"v=STSv1 ; x-more=a.b ;\tid=1 ; ", "1"),
        (b"v=STSv1; id=1; id=2", "1"),
        (b"v=STSv1; id=", None),
        (b"v=STSv1; id=a-b", None),
        (b"v=STSv1; id=" + b"1" * 33, None),
        (b"v=STSv1; id=1;;", None),
        (b"v=STSv1; nonsense; id=1", None),
        (b"v=STSv1;", None),
        (b"v=STSv10; id=1", None),
        (b" v=STSv1; id=1", None),
        (b"V=stsv1; id=1", None),
        (b"v=STSv1; id=\xff", None),
    ],
)
def test_policy_id_is_parsed_from_valid_txt_record(record, expected):
    """See RFC 8461 §3.1."""
    assert parse_policy_id(txt(record)) == expected
    assert parse_policy_id(txt(b"something else", record)) == expected


def test_txt_record_strings_are_concatenated():
    record = b"v=STSv1; id=12"
    assert all(parse_policy_id(txt((record[:at], record[at:]))) == "12" for at in range(len(record)))


@pytest.mark.parametrize("found", [DnsStatus.NO_DATA, DnsStatus.NO_NAME, DnsStatus.FAILED])
def test_missing_record_or_dns_failure_has_no_policy_id(found):
    assert parse_policy_id(DnsAnswer(found)) is None


def test_policy_mx_patterns_are_lowercased_and_deduplicated():
    policy = parse_policy(GOOD.replace(b"a.test", b"A.test").replace(b"mode:", b"mx: a.test\nmode:"))
    assert policy == StsPolicy("enforce", ("a.test", "*.b.test"), 86_400)
    assert policy.lines == ("version: STSv1", "mode: enforce", "mx: a.test", "mx: *.b.test", "max_age: 86400")


def test_first_of_duplicate_policy_fields_wins():
    assert parse_policy(GOOD + b"mode: none\nmax_age: 1\nversion: 2") == parse_policy(GOOD)


@pytest.mark.parametrize(
    "text",
    [
        GOOD + b"\n\n", b"\r\n" + GOOD, GOOD.replace(b"\n", b"\n \t\n"), GOOD.replace(b"\n", b"\r\n"),
        GOOD.replace(b"\n", b"\r"), GOOD.replace(b"\n", b"\r\r\n"), GOOD.replace(b"\n", b"\r\n", 2), GOOD.strip(),
        GOOD.replace(b".test", b".test."), GOOD.replace(b"enforce", b"Enforce"), b"\xef\xbb\xbf# ours\n" + GOOD,
        GOOD.replace(b": ", b" :"), GOOD.replace(b"\n", b" \n"), GOOD + b"\x0a\x0d",
    ],
)  # fmt: skip
def test_blank_lines_and_extra_whitespace_are_tolerated(text):
    assert parse_policy(text) == parse_policy(GOOD)


@pytest.mark.parametrize(
    "text",
    [
        b"", b"\n", GOOD + b"nonsense\n", GOOD.replace(b"STSv1", b"STSv2"),
        GOOD.replace(b"86400", b"-1"), GOOD.replace(b"86400", b"1e3"), GOOD.replace(b"86400", b"12345678901"),
        GOOD.replace(b"a.test", b""), GOOD.replace(b"a.test", b"a..test"), GOOD.replace(b"a.test", b"a.*.test"),
        GOOD.replace(b"a.test", b"*"), GOOD.replace(b"a.test", b"a.test, b.test"), GOOD.replace(b"mode", b"\xff"),
        GOOD.replace(b"86400", "٣".encode()), GOOD.replace(b"mx: a.test\n", b"mx: a.test\n" * (MAX_PATTERNS + 1)),
        GOOD + b"x: " + b"y" * 65_536, b"version: STSv1\nmode: testing\nmax_age: 1\n",
    ],
)  # fmt: skip
def test_malformed_or_incomplete_policy_is_rejected(text):
    with pytest.raises(ValueError, match=r".+"):
        parse_policy(text)


def test_max_age_is_capped_at_one_year():
    """See RFC 8461 §3.2."""
    assert parse_policy(GOOD.replace(b"86400", b"9999999999")).max_age_s == MAX_AGE_S


def test_policy_round_trips_through_json():
    policy = parse_policy(GOOD)
    assert from_json(to_json(policy)) == policy
    for other in (
        None,
        [],
        {},
        {"mode": "enforce"},
        {"mode": "enforce", "mx": 1, "max-age": 1},
        {**to_json(policy), "mx": []},
    ):
        with pytest.raises(ValueError, match=r".+"):
            from_json(other)


@given(st.binary(max_size=300))
def test_arbitrary_bytes_are_not_a_policy(data):
    assert parse_policy_id(txt(b"v=STSv1;" + data)) is None or b"id=" in data
    try:
        parse_policy(data)
    except ValueError:
        return
    raise AssertionError("no policy has so little")
