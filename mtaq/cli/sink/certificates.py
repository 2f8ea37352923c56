"""Generate valid and deliberately invalid TLS certificates for the sink at startup.

The issuing CA exists only for the lifetime of the process. Its certificate can be written to a file for clients to
trust.
"""

from __future__ import annotations

import os
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from mtaq.cli.sink.profile import Profile
from mtaq.net.tls import server_context

WRONG_NAME = "wrong-name.invalid"
_TLS_VERSIONS = {"1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}


class SinkAuthority:
    """The temporary CA that signs the sink's certificates."""

    def __init__(self) -> None:
        self._now = datetime.now(UTC)
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _make_x509_name("mtaq sink authority")
        not_before = self._now - timedelta(days=30)
        self._certificate = (
            _make_certificate_builder(
                self._name, self._name, self._key.public_key(), not_before, self._now + timedelta(days=365)
            )
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .sign(self._key, hashes.SHA256())
        )

    def write(self, path: Path) -> None:
        """Write the CA certificate to *path* in PEM format.

        Raises:
            OSError: The file cannot be written.
        """
        path.write_bytes(self._certificate.public_bytes(Encoding.PEM))

    def issue(self, kind: str, hostname: str) -> bytes:
        """Return a PEM certificate and its private key. *kind* is a key of ``profile.CERTIFICATES``."""
        key = ec.generate_private_key(ec.SECP256R1())
        name = WRONG_NAME if kind == "wrong-name" else hostname
        issuer, signing_key = (_make_x509_name(name), key) if kind == "self-signed" else (self._name, self._key)
        not_after = self._now + timedelta(days=-1 if kind == "expired" else 365)
        certificate = (
            _make_certificate_builder(
                _make_x509_name(name), issuer, key.public_key(), self._now - timedelta(days=10), not_after
            )
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
            .sign(signing_key, hashes.SHA256())
        )
        private_key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        return certificate.public_bytes(Encoding.PEM) + private_key_pem


def build_tls_context(profile: Profile, authority: SinkAuthority) -> ssl.SSLContext | None:
    """Build the TLS context for *profile*, or return ``None`` if TLS is disabled.

    Raises:
        ConfigError: The certificate or key file is unreadable or invalid.
    """
    if profile.certificate is None:
        return None
    if isinstance(profile.certificate, Path):
        context = server_context(profile.certificate, profile.key, min_version=profile.tls_min)
    else:
        with open(os.memfd_create("certificate"), "wb") as file:  # the ssl module loads certificates only from files
            file.write(authority.issue(profile.certificate, profile.hostname))
            file.flush()
            context = server_context(Path(f"/proc/self/fd/{file.fileno()}"), min_version=profile.tls_min)
    context.maximum_version = _TLS_VERSIONS[profile.tls_max]
    return context


def _make_x509_name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name[:64])])


def _make_certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, not_before: datetime, not_after: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(not_before)
        .not_valid_after(not_after)
    )
