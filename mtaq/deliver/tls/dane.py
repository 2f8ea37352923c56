"""DANE: verify a certificate chain against TLSA records (RFC 6698, RFC 7671, RFC 7672).

This module does no I/O. ``dane_lookup`` finds DNSSEC-validated records and ``certificate_chain`` validates
certification paths. Malformed input never matches.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from cryptography import x509

from mtaq.deliver.tls.certificate import public_key_info
from mtaq.deliver.tls.certificate_chain import (
    MAX_CHAIN_LENGTH,
    CertificatePathBuilder,
    load_certificate,
    load_key,
    to_der,
    validate_path,
)
from mtaq.deliver.tls.session import TlsProblem

#: Certificate usages (RFC 7218 §2.1). The PKIX usages do not apply to SMTP (RFC 7672 §3.1.3).
DANE_TA, DANE_EE = 2, 3
_EXACT_MATCH, _SHA256, _SHA512 = range(3)

#: Maximum TLSA records examined per host.
MAX_RECORDS = 32

_TLSA_MISMATCH_PROBLEM = TlsProblem("validation-failure", "no TLSA record matches the certificate")


class Tlsa(NamedTuple):
    """One TLSA record (RFC 6698 §2.1)."""

    usage: int
    selector: int
    matching: int
    data: bytes

    def __str__(self) -> str:
        return f"{self.usage} {self.selector} {self.matching} {self.data.hex()}"


def usable_records(records: Sequence[Tlsa]) -> tuple[Tlsa, ...]:
    """Return the usable records, keeping only the strongest digest of each type (RFC 7671 §9).

    If records exist but none is usable, TLS is still mandatory (RFC 7672 §2.2).
    """
    supported_records = [record for record in records[:MAX_RECORDS] if _is_usable(record)]
    usage_selectors_with_sha512 = {record[:2] for record in supported_records if record.matching == _SHA512}
    return tuple(
        record
        for record in supported_records
        if record.matching != _SHA256 or record[:2] not in usage_selectors_with_sha512
    )


def _is_usable(record: Tlsa) -> bool:
    if record.usage not in (DANE_TA, DANE_EE) or record.selector not in (0, 1):
        return False
    if record.matching == _EXACT_MATCH:
        return (load_certificate if record.selector == 0 else load_key)(record.data) is not None
    return len(record.data) == {_SHA256: 32, _SHA512: 64}.get(record.matching)


def verify_chain(
    chain: Sequence[bytes], records: Sequence[Tlsa], names: Sequence[str], *, now: datetime
) -> TlsProblem | None:
    """Verify *chain* against usable TLSA *records*; return the problem, or ``None`` on a match.

    Args:
        chain: The server's DER certificates, leaf first.
        names: Acceptable hostnames for DANE-TA (RFC 7672 §3.2.2). DANE-EE ignores names and dates (RFC 7672 §3.1.1).
    """
    if not chain:
        return TlsProblem("validation-failure", "the host sent no certificate")
    if any(record.usage == DANE_EE and _matches(chain[0], record) for record in records):
        return None
    anchors = [record for record in records if record.usage == DANE_TA]
    return _verify_with_anchors(chain, anchors, names, now) if anchors else _TLSA_MISMATCH_PROBLEM


def _matches(der: bytes, record: Tlsa) -> bool:
    selected_bytes = der if record.selector == 0 else public_key_info(der)
    if selected_bytes is None:
        return False
    if record.matching != _EXACT_MATCH:
        selected_bytes = (hashlib.sha256 if record.matching == _SHA256 else hashlib.sha512)(selected_bytes).digest()
    return hmac.compare_digest(selected_bytes, record.data)


def _verify_with_anchors(
    chain: Sequence[bytes], anchors: Sequence[Tlsa], names: Sequence[str], now: datetime
) -> TlsProblem | None:
    leaf = load_certificate(chain[0])
    if leaf is None:
        return TlsProblem("validation-failure", "the certificate is malformed")
    first_problem: TlsProblem | None = None
    for path in _make_path_builder(chain[1:MAX_CHAIN_LENGTH], anchors).build_paths(leaf):
        problem = validate_path(path, names, now)
        if problem is None:
            return None
        first_problem = first_problem or problem
    return first_problem or _TLSA_MISMATCH_PROBLEM


def _make_path_builder(intermediates: Sequence[bytes], anchors: Sequence[Tlsa]) -> CertificatePathBuilder:
    # The server may omit a trust anchor that is published in full (RFC 7671 §5.2.2).
    full_certificates = [anchor.data for anchor in anchors if (anchor.selector, anchor.matching) == (0, _EXACT_MATCH)]
    keys = [load_key(anchor.data) for anchor in anchors if (anchor.selector, anchor.matching) == (1, _EXACT_MATCH)]
    candidates = [
        certificate
        for der in (*intermediates, *full_certificates)
        if (certificate := load_certificate(der)) is not None
    ]

    def is_anchor(certificate: x509.Certificate) -> bool:
        return any(_matches(to_der(certificate), record) for record in anchors)

    return CertificatePathBuilder(candidates, is_anchor, [key for key in keys if key is not None])
