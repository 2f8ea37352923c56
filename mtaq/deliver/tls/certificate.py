"""Read the subject, issuer and expiry of an unverified X.509 certificate (RFC 5280).

Python's ``ssl`` exposes these fields only for verified certificates, but delivery results always include them. This
minimal parser returns ``None`` for invalid DER. The module also extracts the peer's chain and public key.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any, NamedTuple

from mtaq.model.times import format_time

_ATTRIBUTE_NAMES = {
    b"\x55\x04\x03": "CN", b"\x55\x04\x06": "C", b"\x55\x04\x07": "L", b"\x55\x04\x08": "ST", b"\x55\x04\x0a": "O",
    b"\x55\x04\x0b": "OU",
}  # fmt: skip
_VERSION_TAG, _UTC_TIME, _BMP_STRING = 0xA0, 0x17, 0x1E


class CertificateFields(NamedTuple):
    """Unverified certificate fields; ``not_after`` uses the JSON timestamp format."""

    subject: str
    issuer: str
    not_after: str


def parse_certificate_fields(der: bytes) -> CertificateFields | None:
    """Parse a DER certificate; return ``None`` if it is malformed."""
    try:
        _serial, _algorithm, (_, issuer), (_, validity), (_, subject), *_ = _parse_tbs_fields(der)
        _, (tag, not_after), *_ = _iter_der_elements(validity)
        return CertificateFields(_format_name(subject), _format_name(issuer), format_time(_parse_time(tag, not_after)))
    except (ValueError, IndexError):
        return None


def public_key_info(der: bytes) -> bytes | None:
    """Return the exact SubjectPublicKeyInfo bytes of a DER certificate, or ``None`` if it is malformed."""
    try:
        _serial, _algorithm, _issuer, _validity, _subject, (tag, content), *_ = _parse_tbs_fields(der)
    except (ValueError, IndexError):
        return None
    length = len(content)
    if length < 0x80:
        return bytes((tag, length)) + content
    length_bytes = length.to_bytes((length.bit_length() + 7) // 8, "big")
    return bytes((tag, 0x80 | len(length_bytes))) + length_bytes + content


def peer_certificate_chain(session: ssl.SSLObject) -> list[bytes]:
    """Return the peer's certificate chain in DER, leaf first, whether or not it was verified."""
    # This method is public since Python 3.13; the underlying object has had it since 3.10.
    ssl_object: Any = session if hasattr(session, "get_unverified_chain") else session._sslobj  # type: ignore[attr-defined]
    chain = ssl_object.get_unverified_chain() or ()
    return [
        certificate if isinstance(certificate, bytes) else ssl.PEM_cert_to_DER_cert(certificate.public_bytes())
        for certificate in chain
    ]


def _parse_tbs_fields(der: bytes) -> list[tuple[int, bytes]]:
    """Return the TBSCertificate fields, excluding the version (RFC 5280 §4.1)."""
    (_, certificate), *_ = _iter_der_elements(der)
    (_, tbs_certificate), *_ = _iter_der_elements(certificate)
    return [item for item in _iter_der_elements(tbs_certificate) if item[0] != _VERSION_TAG]


def _iter_der_elements(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield tag and content of each element (X.690 §8.1)."""
    offset = 0
    while offset < len(data):
        tag, length, offset = data[offset], data[offset + 1], offset + 2
        if length & 0x80:
            length_size = length & 0x7F
            length, offset = int.from_bytes(data[offset : offset + length_size], "big"), offset + length_size
        if offset + length > len(data):
            raise ValueError("truncated DER element")
        yield tag, data[offset : offset + length]
        offset += length


def _format_name(data: bytes) -> str:
    parts = []
    for _, relative_name in _iter_der_elements(data):
        for _, attribute in _iter_der_elements(relative_name):
            (_, oid), (tag, value), *_ = _iter_der_elements(attribute)
            if oid in _ATTRIBUTE_NAMES:
                text = value.decode("utf-16-be" if tag == _BMP_STRING else "utf-8", "replace")
                parts.append(f"{_ATTRIBUTE_NAMES[oid]}={text}")
    return ", ".join(parts)


def _parse_time(tag: int, data: bytes) -> datetime:
    text = data.decode("ascii")
    if tag == _UTC_TIME:  # RFC 5280 §4.1.2.5.1: two-digit years mean 1950 to 2049
        text = ("19" if text >= "50" else "20") + text
    return datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC)
