"""Verifying certificate chains against TLSA records (DANE)."""

from __future__ import annotations

from datetime import timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, ObjectIdentifier
from hypothesis import given
from hypothesis import strategies as st

from mtaq.deliver.tls.certificate import public_key_info
from mtaq.deliver.tls.certificate_chain import MAX_CHAIN_LENGTH
from mtaq.deliver.tls.dane import DANE_EE, DANE_TA, Tlsa, usable_records, verify_chain
from tests.support.certificates import NOW, Issued, issue

pytestmark = pytest.mark.compiled

MX = "mx.test"
WRONG = Tlsa(DANE_EE, 1, 1, bytes(32))


@pytest.fixture(scope="module")
def root() -> Issued:
    """A root CA."""
    return issue("root", authority=True)


@pytest.fixture(scope="module")
def middle(root: Issued) -> Issued:
    """An intermediate CA."""
    return issue("middle", root, authority=True)


@pytest.fixture(scope="module")
def host(middle: Issued) -> Issued:
    """A host certificate issued by the intermediate CA."""
    return issue(MX, middle, dns=[MX])


def failure_type(chain: list[bytes], *records: Tlsa, names: tuple[str, ...] = (MX,)) -> str | None:
    """Return the type of the verification failure, or ``None``."""
    found = verify_chain(chain, usable_records(records), names, now=NOW)
    return found.result_type if found is not None else None


@pytest.mark.parametrize("matching", [0, 1, 2])
@pytest.mark.parametrize("selector", [0, 1])
def test_dane_ee_matches_with_every_selector_and_matching_type(host, selector, matching):
    record = host.tlsa(DANE_EE, selector, matching)
    assert failure_type(host.chain, record) is None
    assert failure_type([host.der], record) is None
    assert failure_type(issue(MX, dns=[MX]).chain, record) == "validation-failure"


@pytest.mark.parametrize("matching", [0, 1, 2])
@pytest.mark.parametrize("selector", [0, 1])
def test_dane_ta_matches_root_or_intermediate_with_every_record_form(root, middle, host, selector, matching):
    assert failure_type(host.chain, root.tlsa(DANE_TA, selector, matching)) is None
    assert failure_type(host.chain, middle.tlsa(DANE_TA, selector, matching)) is None
    assert (
        failure_type(host.chain, issue("root", authority=True).tlsa(DANE_TA, selector, matching))
        == "validation-failure"
    )


@pytest.mark.parametrize("selector", [0, 1])
def test_trust_anchor_published_in_full_need_not_be_in_chain(middle, host, selector):
    assert failure_type([host.der], middle.tlsa(DANE_TA, selector, 0)) is None
    assert failure_type([host.der], middle.tlsa(DANE_TA, selector, 1)) == "validation-failure"


def test_host_name_is_checked_for_dane_ta_but_not_dane_ee(root, middle):
    other = issue("other.test", middle, dns=["other.test"], expired=True)
    assert failure_type(other.chain, other.tlsa(DANE_EE)) is None
    other = issue("other.test", middle, dns=["other.test"])
    assert failure_type(other.chain, root.tlsa(DANE_TA)) == "certificate-host-mismatch"
    assert failure_type(other.chain, root.tlsa(DANE_TA), names=(MX, "OTHER.test")) is None


@pytest.mark.parametrize(
    ("dns", "matches"),
    [
        ("*.a.test", True), ("MX.a.Test", True), ("*", False), ("*.test", False), ("m*.a.test", False),
        ("*.mx.a.test", False), ("mx.*.test", False),
    ],
)  # fmt: skip
def test_wildcard_matches_only_the_whole_first_label(root, dns, matches):
    issued = issue("x", root, dns=[dns])
    assert (failure_type(issued.chain, root.tlsa(DANE_TA), names=("mx.a.test",)) is None) is matches
    if dns == "*.test":
        assert failure_type(issued.chain, root.tlsa(DANE_TA)) == "certificate-host-mismatch"


def test_common_name_is_used_only_without_subject_alt_names(root):
    """See RFC 7672 §3.2.3."""
    assert failure_type(issue(MX, root).chain, root.tlsa(DANE_TA)) is None
    assert failure_type(issue(MX, root, dns=["other.test"]).chain, root.tlsa(DANE_TA)) == "certificate-host-mismatch"


def test_expired_or_not_yet_valid_certificate_fails_dane_ta(root):
    assert failure_type(issue(MX, root, dns=[MX], expired=True).chain, root.tlsa(DANE_TA)) == "certificate-expired"
    old = issue("old", root, authority=True, expired=True)
    assert failure_type(issue(MX, old, dns=[MX]).chain, root.tlsa(DANE_TA)) == "certificate-expired"
    ahead = verify_chain(issue(MX, root, dns=[MX]).chain, [root.tlsa(DANE_TA)], [MX], now=NOW - timedelta(days=60))
    assert ahead is not None
    assert ahead.result_type == "certificate-expired"


def test_issuer_must_be_a_ca_with_valid_key_usage_and_path_length(root):
    neighbour = issue("neighbour.test", root, dns=["neighbour.test"])
    assert failure_type(issue(MX, neighbour, dns=[MX]).chain, root.tlsa(DANE_TA)) == "validation-failure"
    usage = x509.KeyUsage(True, False, False, False, False, False, False, False, False)
    signer = issue("signer", root, authority=True, extensions=[(usage, True)])
    assert failure_type(issue(MX, signer, dns=[MX]).chain, root.tlsa(DANE_TA)) == "validation-failure"
    short = issue("short", root, authority=True, path_length=0)
    below = issue("below", short, authority=True)
    assert failure_type(issue(MX, short, dns=[MX]).chain, root.tlsa(DANE_TA)) is None
    assert failure_type(issue(MX, below, dns=[MX]).chain, root.tlsa(DANE_TA)) == "validation-failure"


def test_self_signed_leaf_does_not_match_dane_ta():
    alone = issue(MX, dns=[MX], authority=True)
    assert failure_type(alone.chain, alone.tlsa(DANE_TA)) == "validation-failure"


def test_wrong_extended_key_usage_or_unknown_critical_extension_fails(root):
    client = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
    server = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
    odd = x509.UnrecognizedExtension(ObjectIdentifier("1.2.3.4"), b"\x05\x00")
    for extension, critical, expected in (
        (client, False, "validation-failure"),
        (server, True, None),
        (odd, True, "validation-failure"),
        (odd, False, None),
    ):
        issued = issue(MX, root, dns=[MX], extensions=[(extension, critical)])
        assert failure_type(issued.chain, root.tlsa(DANE_TA)) == expected


@pytest.mark.parametrize(
    ("permitted", "excluded", "expected"),
    [
        (["test"], None, None),
        (["other"], None, "certificate-not-trusted"),
        (None, ["mx.test"], "certificate-not-trusted"),
        (None, ["x.test"], None),
    ],
)
def test_ca_name_constraints_are_enforced(root, permitted, excluded, expected):
    """See RFC 5280 §4.2.1.10."""
    trees = [[x509.DNSName(each) for each in names] if names else None for names in (permitted, excluded)]
    limited = issue("limited", root, authority=True, extensions=[(x509.NameConstraints(*trees), True)])
    assert failure_type(issue(MX, limited, dns=[MX]).chain, root.tlsa(DANE_TA)) == expected


@pytest.mark.parametrize("make", [ed25519.Ed25519PrivateKey.generate, lambda: rsa.generate_private_key(65537, 2048)])
def test_ed25519_and_rsa_cas_are_supported(make):
    authority = issue("authority", authority=True, key=make())
    issued = issue(MX, authority, dns=[MX])
    assert failure_type(issued.chain, authority.tlsa(DANE_TA)) is None
    assert failure_type([issued.der], authority.tlsa(DANE_TA, 1, 0)) is None


def test_any_one_matching_record_is_enough(host):
    assert failure_type(host.chain, WRONG, host.tlsa(DANE_EE)) is None
    assert failure_type(host.chain, WRONG, Tlsa(0, 0, 1, bytes(32))) == "validation-failure"


def test_sha512_record_supersedes_sha256_of_same_usage_and_selector(host):
    """See RFC 7671 §9."""
    strong_and_wrong = Tlsa(DANE_EE, 1, 2, bytes(64))
    assert failure_type(host.chain, host.tlsa(DANE_EE, 1, 1), strong_and_wrong) == "validation-failure"
    assert failure_type(host.chain, host.tlsa(DANE_EE, 0, 1), strong_and_wrong) is None
    assert failure_type(host.chain, host.tlsa(DANE_EE, 1, 0), strong_and_wrong) is None


@pytest.mark.parametrize(
    "record",
    [Tlsa(0, 1, 1, bytes(32)), Tlsa(1, 1, 1, bytes(32)), Tlsa(3, 2, 1, bytes(32)), Tlsa(3, 1, 3, bytes(32)),
     Tlsa(3, 1, 1, bytes(31)), Tlsa(3, 1, 2, bytes(32)), Tlsa(3, 0, 0, b"nonsense"), Tlsa(2, 1, 0, b"")],
)  # fmt: skip
def test_pkix_or_malformed_record_is_unusable(record):
    assert usable_records([record]) == ()


def test_cyclic_certificate_chain_fails_dane_validation(host):
    key = issue("loop").key
    first = issue("loop", authority=True, key=key)
    ring = [issue("loop", first, authority=True, key=key) for _ in range(2 * MAX_CHAIN_LENGTH)]
    leaf = issue(MX, first, dns=[MX])
    assert failure_type([leaf.der, *(each.der for each in ring)], host.tlsa(DANE_TA)) == "validation-failure"


def test_empty_chain_fails(host):
    assert failure_type([], host.tlsa(DANE_EE)) == "validation-failure"
    assert failure_type([b""], host.tlsa(DANE_EE)) == "validation-failure"
    assert failure_type([b""], host.tlsa(DANE_TA)) == "validation-failure"


def test_public_key_info_is_extracted_unchanged(host):
    assert public_key_info(host.der) == host.key_info


@given(st.lists(st.binary(max_size=60), max_size=3))
def test_arbitrary_bytes_never_verify(chain):
    assert verify_chain(chain, [WRONG, Tlsa(DANE_TA, 0, 1, bytes(32))], [MX], now=NOW) is not None
