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

from mtaq.deliver.tls.session import TlsProblem

#: Maximum certificates examined and signatures verified per chain; legitimate hosts need far fewer.
MAX_CHAIN_LENGTH = 10
MAX_SIGNATURES = 40
#: Larger keys would let a peer make verification expensive.
MAX_RSA_BITS = 8_192

_SUPPORTED_EXTENSIONS = {
    ExtensionOID.BASIC_CONSTRAINTS,
    ExtensionOID.KEY_USAGE,
    ExtensionOID.EXTENDED_KEY_USAGE,
    ExtensionOID.SUBJECT_ALTERNATIVE_NAME,
    ExtensionOID.NAME_CONSTRAINTS,
    ExtensionOID.CERTIFICATE_POLICIES,
}
_INSECURE_HASHES = ("md5", "sha1")

IssuerKey = rsa.RSAPublicKey | ec.EllipticCurvePublicKey | ed25519.Ed25519PublicKey | ed448.Ed448PublicKey
T = TypeVar("T", bound=x509.ExtensionType)


def load_certificate(der: bytes) -> x509.Certificate | None:
    """Parse a DER certificate; return ``None`` if it is malformed."""
    try:
        return x509.load_der_x509_certificate(der)
    except (ValueError, UnsupportedAlgorithm):
        return None


def to_der(certificate: x509.Certificate) -> bytes:
    """Return the DER encoding of *certificate*."""
    return certificate.public_bytes(Encoding.DER)


def load_key(der: bytes) -> IssuerKey | None:
    """Parse a SubjectPublicKeyInfo; return ``None`` unless the key type can sign certificates."""
    try:
        key = load_der_public_key(der)
    except (ValueError, UnsupportedAlgorithm):
        return None
    return key if isinstance(key, IssuerKey) else None


class CertificatePathBuilder:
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
        keys: Sequence[IssuerKey] = (),
    ) -> None:
        self._candidates = list(dict.fromkeys(candidates))
        self._anchors = {candidate for candidate in self._candidates if is_anchor(candidate)}
        self._keys = keys
        self._verifications_left = MAX_SIGNATURES

    def build_paths(self, leaf: x509.Certificate) -> Iterator[list[x509.Certificate]]:
        """Yield each certification path from the leaf certificate to a trust anchor."""
        return self._extend_path([leaf])

    def _extend_path(self, path: list[x509.Certificate]) -> Iterator[list[x509.Certificate]]:
        last_certificate = path[-1]
        if any(self._try_reserve_verification() and _is_signed_with(last_certificate, key) for key in self._keys):
            yield path
        for issuer in self._candidates:
            if issuer in path or issuer.subject != last_certificate.issuer or not self._try_reserve_verification():
                continue
            key = _load_public_key(issuer)
            if key is None or not _is_signed_with(last_certificate, key):
                continue
            if issuer in self._anchors:
                yield [*path, issuer]
            else:
                yield from self._extend_path([*path, issuer])

    def _try_reserve_verification(self) -> bool:
        self._verifications_left -= 1
        return self._verifications_left >= 0


def _load_public_key(certificate: x509.Certificate) -> IssuerKey | None:
    try:
        key = certificate.public_key()
    except (ValueError, UnsupportedAlgorithm):
        return None
    return key if isinstance(key, IssuerKey) else None


def _is_signed_with(certificate: x509.Certificate, key: IssuerKey) -> bool:
    try:
        _verify_signature(certificate, key)
    except (InvalidSignature, UnsupportedAlgorithm, ValueError, TypeError):
        return False
    return True


def _verify_signature(certificate: x509.Certificate, key: IssuerKey) -> None:
    """Raise an exception unless the certificate was signed with the given key and a secure hash algorithm."""
    signature, signed_bytes = certificate.signature, certificate.tbs_certificate_bytes
    if isinstance(key, ed25519.Ed25519PublicKey | ed448.Ed448PublicKey):
        key.verify(signature, signed_bytes)
        return
    hash_algorithm, parameters = certificate.signature_hash_algorithm, certificate.signature_algorithm_parameters
    if hash_algorithm is None or hash_algorithm.name in _INSECURE_HASHES:
        raise ValueError("insecure hash algorithm")
    if isinstance(key, ec.EllipticCurvePublicKey):
        key.verify(signature, signed_bytes, ec.ECDSA(hash_algorithm))
    elif isinstance(parameters, padding.PKCS1v15 | padding.PSS) and key.key_size <= MAX_RSA_BITS:
        key.verify(signature, signed_bytes, parameters, hash_algorithm)
    else:
        raise ValueError("unsupported signature algorithm")


def validate_path(path: Sequence[x509.Certificate], names: Sequence[str], now: datetime) -> TlsProblem | None:
    """Validate a certification path for any of the given hostnames; return the problem, or ``None`` if valid.

    Args:
        path: The leaf first and the anchor last, unless the anchor is a bare key.
    """
    leaf, *ca_certificates = path
    try:
        if not _is_valid_for_server(leaf) or not all(
            _is_valid_ca(certificate, depth) for depth, certificate in enumerate(ca_certificates)
        ):
            return TlsProblem("validation-failure", "a certificate in the chain is not valid for this purpose")
        if not all(certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc for certificate in path):
            return TlsProblem("certificate-expired", "a certificate in the chain is expired or not yet valid")
        leaf_names = _list_dns_names(leaf)
        if not all(_satisfies_name_constraints(certificate, leaf_names) for certificate in ca_certificates):
            return TlsProblem("certificate-not-trusted", "the certificate violates its CA's name constraints")
    except (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        return TlsProblem("validation-failure", "a certificate in the chain is malformed")
    if not any(_matches_hostname(name.lower(), leaf_names) for name in names):
        return TlsProblem("certificate-host-mismatch", f"the certificate does not match {names[0]}")
    return None


def _is_valid_for_server(certificate: x509.Certificate) -> bool:
    usage = _get_extension(certificate, x509.ExtendedKeyUsage)
    server_usages = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE)
    return _supports_critical_extensions(certificate) and (usage is None or any(oid in usage for oid in server_usages))


def _is_valid_ca(certificate: x509.Certificate, depth: int) -> bool:
    """Return whether *certificate* may act as a CA with *depth* intermediates below it (RFC 5280 §6.1.4)."""
    constraints, usage = _get_extension(certificate, x509.BasicConstraints), _get_extension(certificate, x509.KeyUsage)
    if constraints is None or not constraints.ca or (usage is not None and not usage.key_cert_sign):
        return False
    return _supports_critical_extensions(certificate) and (
        constraints.path_length is None or constraints.path_length >= depth
    )


def _supports_critical_extensions(certificate: x509.Certificate) -> bool:
    """Return whether all critical extensions are supported (RFC 5280 §4.2)."""
    return all(extension.oid in _SUPPORTED_EXTENSIONS for extension in certificate.extensions if extension.critical)


def _get_extension(certificate: x509.Certificate, extension_type: type[T]) -> T | None:
    try:
        return certificate.extensions.get_extension_for_class(extension_type).value
    except x509.ExtensionNotFound:
        return None


def _list_dns_names(certificate: x509.Certificate) -> list[str]:
    """Return the certificate's DNS names, falling back to the common name (RFC 7672 §3.2.3)."""
    alt_names = _get_extension(certificate, x509.SubjectAlternativeName)
    names = alt_names.get_values_for_type(x509.DNSName) if alt_names is not None else []
    if not names:
        names = [str(attribute.value) for attribute in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
    return [name.lower() for name in names]


def _matches_hostname(name: str, certificate_names: Sequence[str]) -> bool:
    """Match *name* against certificate names; a wildcard covers only the first label (RFC 7672 §3.2.3)."""
    name = name.lower()
    _, _, parent = name.partition(".")
    return name in certificate_names or ("." in parent and f"*.{parent}" in certificate_names)


def _satisfies_name_constraints(ca_certificate: x509.Certificate, names: Sequence[str]) -> bool:
    """Check *names* against a CA's DNS name constraints (RFC 5280 §4.2.1.10)."""
    constraints = _get_extension(ca_certificate, x509.NameConstraints)
    if constraints is None:
        return True
    permitted_subtrees, excluded_subtrees = (
        [subtree.value.lower() for subtree in subtrees or () if isinstance(subtree, x509.DNSName)]
        for subtrees in (constraints.permitted_subtrees, constraints.excluded_subtrees)
    )
    if any(_is_in_subtree(name, subtree) for name in names for subtree in excluded_subtrees):
        return False
    return not permitted_subtrees or all(
        any(_is_in_subtree(name, subtree) for subtree in permitted_subtrees) for name in names
    )


def _is_in_subtree(name: str, subtree: str) -> bool:
    return not subtree or name == subtree or name.endswith("." + subtree.removeprefix("."))
