"""Parsing of DMARC policy records."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mailauth.dmarc_record import POLICIES, DmarcRecord, parse_record, parse_records


def policies(text: str) -> tuple[str | None, ...]:
    record = parse_record(text)
    return record.policy, record.subdomain_policy, record.nonexistent_policy


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("v=DMARC1; p=reject", ("reject", "reject", "reject")),
        ("v=DMARC1;p=none;sp=quarantine", ("none", "quarantine", "quarantine")),
        ("v=DMARC1; p=none; np=reject", ("none", "none", "reject")),
        ("v=DMARC1; P=Reject; SP=NONE; np=quarantine", ("reject", "none", "quarantine")),
        ("v=DMARC1; sp=reject; rua=mailto:a@b.test; p = quarantine ", ("quarantine", "reject", "reject")),
        ("v=DMARC1; p=reject; p=none", ("reject", "reject", "reject")),
        ("v=DMARC1; p=reject; pct=0; x; =; ;;", ("reject", "reject", "reject")),
    ],
)
def test_sp_defaults_to_p_and_np_defaults_to_sp(text: str, expected: tuple[str, ...]) -> None:
    """See RFC 9989 §4.7."""
    assert policies(text) == expected


@pytest.mark.parametrize("tags", ["", "p=block", "p=", "p=reject; sp=bounce", "p=reject; np=", "adkim=s"])
def test_invalid_policy_counts_as_p_none_only_with_valid_rua(tags: str) -> None:
    """See RFC 9989 §4.10.1."""
    for uri in ("mailto:a@b.test", "mailto:a@b.test!10m", "nonsense, https://b.test/x"):
        assert policies(f"v=DMARC1; {tags}; rua={uri}") == ("none", "none", "none")
    for uri in ("", "a@b.test", "mailto:", "mailto:a b@c"):
        assert policies(f"v=DMARC1; {tags}; rua={uri}") == (None, None, None)


def test_invalid_optional_tags_fall_back_to_defaults() -> None:
    """See RFC 9989 §4.8."""
    right = parse_record("v=DMARC1; p=none; psd=Y; t=Y; adkim=S; aspf=s")
    assert right == DmarcRecord("none", "none", "none", "y", test=True, strict_dkim=True, strict_spf=True)
    wrong = parse_record("v=DMARC1; p=none; psd=yes; t=yes; adkim=strict; aspf=")
    assert wrong == DmarcRecord("none", "none", "none", "u")
    assert parse_record("v=DMARC1; p=none; psd=n").psd == "n"


@pytest.mark.parametrize("text", ["v=DMARC1", "V = DMARC1 ; p=reject", "v=DMARC1;", "v\t=\tDMARC1\t;x"])
def test_version_tag_allows_whitespace_and_uppercase_name(text: str) -> None:
    assert parse_records([[text.encode()]]) is not None


@pytest.mark.parametrize("text", ["", "v=dmarc1; p=none", "v=DMARC1x; p=none", "p=none; v=DMARC1", "v=DMARC2", "x"])
def test_record_must_start_with_exact_version(text: str) -> None:
    """See RFC 9989 §4.7."""
    assert parse_records([[text.encode()]]) is None


def test_exactly_one_txt_record_must_be_dmarc() -> None:
    """See RFC 9989 §4.10."""
    record = [b"v=DMARC1; p=re", b"ject"]
    found = parse_records([[b"other"], record, [b"v=spf1 -all"]])
    assert found is not None
    assert found.policy == "reject"
    assert parse_records([record, [b"v=DMARC1; p=none"]]) is None
    assert parse_records([]) is None


@given(st.lists(st.binary(max_size=80)), st.booleans())
def test_arbitrary_bytes_yield_a_valid_dmarc_record_or_none(strings: list[bytes], versioned: bool) -> None:
    found = parse_records([[b"v=DMARC1;", *strings]] if versioned else [strings])
    assert found is None or {found.policy, found.subdomain_policy, found.nonexistent_policy} <= {*POLICIES, None}
