"""Certification path building and validation for DANE (RFC 5280 §6).

Python's ``ssl`` handles ordinary verification but cannot use DANE trust anchors. The chain is untrusted input, so the
work is bounded and malformed certificates are ignored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from typing import TypeVar

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding, load_der_public_key
from cryptography.x509.oid import ExtendedKeyUsageOID, ExtensionOID, NameOID

from mtaq.deliver.tls_session import Objection

#: Maximum certificates examined and signatures verified per chain; legitimate hosts need far fewer.
MAX_CHAIN = 10
MAX_SIGNATURES = 40
#: Larger keys would let a peer make verification expensive.
MAX_RSA_BITS = 8_192

_UNDERSTOOD = {
    ExtensionOID.BASIC_CONSTRAINTS,
    ExtensionOID.KEY_USAGE,
    ExtensionOID.EXTENDED_KEY_USAGE,
    ExtensionOID.SUBJECT_ALTERNATIVE_NAME,
    ExtensionOID.NAME_CONSTRAINTS,
    ExtensionOID.CERTIFICATE_POLICIES,
}
_BROKEN_HASHES = ("md5", "sha1")

Key = rsa.RSAPublicKey | ec.EllipticCurvePublicKey | ed25519.Ed25519PublicKey | ed448.Ed448PublicKey
T = TypeVar("T", bound=x509.ExtensionType)


def load_certificate(der: bytes) -> x509.Certificate | None:
    """Parse a DER certificate; return ``None`` if it is malformed."""
    try:
        return x509.load_der_x509_certificate(der)
    except (ValueError, UnsupportedAlgorithm):
        return None


def der_of(certificate: x509.Certificate) -> bytes:
    """Return the DER encoding of *certificate*."""
    return certificate.public_bytes(Encoding.DER)


def load_key(der: bytes) -> Key | None:
    """Parse a SubjectPublicKeyInfo; return ``None`` unless the key type can sign certificates."""
    try:
        key = load_der_public_key(der)
    except (ValueError, UnsupportedAlgorithm):
        return None
    return key if isinstance(key, Key) else None


class Paths:
    """Builds certification paths from a leaf certificate to a trust anchor.

    Args:
        candidates: Possible intermediates and anchors.
        is_anchor: Returns whether a certificate is a trust anchor.
        keys: Trust anchors known only by their public key.
    """

    def __init__(
        self,
        candidates: Sequence[x509.Certificate],
        is_anchor: Callable[[x509.Certificate], bool],
        keys: Sequence[Key] = (),
    ) -> None:
        self._candidates = list(dict.fromkeys(candidates))
        self._anchors = {each for each in self._candidates if is_anchor(each)}
        self._keys = keys
        self._left = MAX_SIGNATURES

    def from_leaf(self, leaf: x509.Certificate) -> Iterator[list[x509.Certificate]]:
        """Yield each path, starting with *leaf*."""
        return self._onwards([leaf])

    def _onwards(self, path: list[x509.Certificate]) -> Iterator[list[x509.Certificate]]:
        last = path[-1]
        if any(self._may_verify() and _is_signed_with(last, key) for key in self._keys):
            yield path
        for issuer in self._candidates:
            if issuer in path or issuer.subject != last.issuer or not self._may_verify():
                continue
            key = _key_of(issuer)
            if key is None or not _is_signed_with(last, key):
                continue
            if issuer in self._anchors:
                yield [*path, issuer]
            else:
                yield from self._onwards([*path, issuer])

    def _may_verify(self) -> bool:
        self._left -= 1
        return self._left >= 0


def _key_of(certificate: x509.Certificate) -> Key | None:
    try:
        key = certificate.public_key()
    except (ValueError, UnsupportedAlgorithm):
        return None
    return key if isinstance(key, Key) else None


def _is_signed_with(certificate: x509.Certificate, key: Key) -> bool:
    try:
        _verify(certificate, key)
    except (InvalidSignature, UnsupportedAlgorithm, ValueError, TypeError):
        return False
    return True


def _verify(certificate: x509.Certificate, key: Key) -> None:
    """Raise unless *key* signed *certificate* using a secure hash algorithm."""
    signature, signed = certificate.signature, certificate.tbs_certificate_bytes
    if isinstance(key, ed25519.Ed25519PublicKey | ed448.Ed448PublicKey):
        key.verify(signature, signed)
        return
    digest, how = certificate.signature_hash_algorithm, certificate.signature_algorithm_parameters
    if digest is None or digest.name in _BROKEN_HASHES:
        raise ValueError("insecure hash algorithm")
    if isinstance(key, ec.EllipticCurvePublicKey):
        key.verify(signature, signed, ec.ECDSA(digest))
    elif isinstance(how, padding.PKCS1v15 | padding.PSS) and key.key_size <= MAX_RSA_BITS:
        key.verify(signature, signed, how, digest)
    else:
        raise ValueError("unsupported signature algorithm")


def objection_to_path(path: Sequence[x509.Certificate], names: Sequence[str], now: datetime) -> Objection | None:
    """Validate a certification path for one of *names*; return the problem, or ``None`` if it is valid.

    Args:
        path: The leaf first and the anchor last, unless the anchor is a bare key.
    """
    leaf, *authorities = path
    try:
        if not _may_serve(leaf) or not all(_may_sign(each, below) for below, each in enumerate(authorities)):
            return Objection("validation-failure", "a certificate in the chain is not valid for this purpose")
        if not all(each.not_valid_before_utc <= now <= each.not_valid_after_utc for each in path):
            return Objection("certificate-expired", "a certificate in the chain is expired or not yet valid")
        presented = _names_of(leaf)
        if not all(_allows_names(each, presented) for each in authorities):
            return Objection("certificate-not-trusted", "the certificate violates its CA's name constraints")
    except (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        return Objection("validation-failure", "a certificate in the chain is malformed")
    if not any(_is_named(name.lower(), presented) for name in names):
        return Objection("certificate-host-mismatch", f"the certificate does not match {names[0]}")
    return None


def _may_serve(certificate: x509.Certificate) -> bool:
    usage = _extension(certificate, x509.ExtendedKeyUsage)
    servers = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE)
    return _is_understood(certificate) and (usage is None or any(each in usage for each in servers))


def _may_sign(certificate: x509.Certificate, below: int) -> bool:
    """Return whether *certificate* may act as a CA with *depth* intermediates below it (RFC 5280 §6.1.4)."""
    basic, usage = _extension(certificate, x509.BasicConstraints), _extension(certificate, x509.KeyUsage)
    if basic is None or not basic.ca or (usage is not None and not usage.key_cert_sign):
        return False
    return _is_understood(certificate) and (basic.path_length is None or basic.path_length >= below)


def _is_understood(certificate: x509.Certificate) -> bool:
    """Return whether all critical extensions are supported (RFC 5280 §4.2)."""
    return all(each.oid in _UNDERSTOOD for each in certificate.extensions if each.critical)


def _extension(certificate: x509.Certificate, kind: type[T]) -> T | None:
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None


def _names_of(certificate: x509.Certificate) -> list[str]:
    """Return the certificate's DNS names, falling back to the common name (RFC 7672 §3.2.3)."""
    alternative = _extension(certificate, x509.SubjectAlternativeName)
    names = alternative.get_values_for_type(x509.DNSName) if alternative is not None else []
    if not names:
        names = [str(each.value) for each in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
    return [name.lower() for name in names]


def _is_named(name: str, presented: Sequence[str]) -> bool:
    """Match *name* against certificate names; a wildcard covers only the first label (RFC 7672 §3.2.3)."""
    name = name.lower()
    _, _, parent = name.partition(".")
    return name in presented or ("." in parent and f"*.{parent}" in presented)


def _allows_names(authority: x509.Certificate, names: Sequence[str]) -> bool:
    """Check *names* against a CA's DNS name constraints (RFC 5280 §4.2.1.10)."""
    constraints = _extension(authority, x509.NameConstraints)
    if constraints is None:
        return True
    permitted = [str(each.value).lower() for each in constraints.permitted_subtrees or () if _is_dns(each)]
    excluded = [str(each.value).lower() for each in constraints.excluded_subtrees or () if _is_dns(each)]
    if any(_is_within(name, tree) for name in names for tree in excluded):
        return False
    return not permitted or all(any(_is_within(name, tree) for tree in permitted) for name in names)


def _is_dns(name: x509.GeneralName) -> bool:
    return isinstance(name, x509.DNSName)


def _is_within(name: str, tree: str) -> bool:
    return not tree or name == tree or name.endswith("." + tree.removeprefix("."))
