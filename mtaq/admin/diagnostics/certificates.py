"""Check the TLS certificates of the SMTP listeners and the web console."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cryptography.x509 import ExtensionNotFound, SubjectAlternativeName, load_pem_x509_certificates

from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.config import Settings
from mtaq.model.errors import ConfigError
from mtaq.model.times import utc_now
from mtaq.net.certificates import tls_options

#: Automatic renewal should have replaced a certificate that is this close to expiry.
EXPIRY_WARNING = timedelta(days=14)


class CertificateInfo(NamedTuple):
    """The expiry time and subject alternative names of the leaf certificate in a PEM file."""

    path: str
    expires_at: datetime
    names: tuple[str, ...] = ()


def read_certificate(path: str) -> CertificateInfo:
    """Read the first certificate in a PEM file.

    Raises:
        OSError: The file cannot be read.
        ValueError: The file contains no valid certificate.
    """
    leaf = load_pem_x509_certificates(Path(path).read_bytes())[0]
    try:
        extension = leaf.extensions.get_extension_for_class(SubjectAlternativeName)
    except (ExtensionNotFound, ValueError):  # absent or malformed
        return CertificateInfo(path, leaf.not_valid_after_utc)
    return CertificateInfo(path, leaf.not_valid_after_utc, tuple(str(name.value) for name in extension.value))


def read_certificates(settings: Settings) -> Iterator[CertificateInfo]:
    """Yield every configured certificate. Unreadable files are skipped; ``mtaq config check`` reports them."""
    ports = (*settings.listen.smtp_port, *settings.listen.smtp_secure_port)
    paths = [*(settings.receive(port).smtp_certificate for port in ports), settings.console.www_certificate]
    for path in dict.fromkeys(filter(None, paths)):
        with contextlib.suppress(OSError, ValueError):
            yield read_certificate(path)


async def check_certificates(settings: Settings) -> AsyncIterator[Finding]:
    """Load each certificate and key as a listener would, and check the expiry dates."""
    ports = (*settings.listen.smtp_port, *settings.listen.smtp_secure_port)
    tls_configs = {tls_config for port in ports if (tls_config := tls_options(settings.receive(port))) is not None}
    if not tls_configs:
        yield Finding(
            WARNING,
            "no SMTP port has a certificate, so inbound mail is unencrypted",
            "set smtp-certificate and smtp-key",
        )
    for tls_config in sorted(tls_configs, key=lambda tls_config: str(tls_config.certificate)):
        try:
            tls_config.load()
        except (ConfigError, OSError, ValueError) as error:
            yield Finding(ERROR, str(error), f"openssl x509 -in {tls_config.certificate} -noout -subject -dates")
    for certificate in read_certificates(settings):
        yield check_expiry(certificate, now=utc_now())


def check_expiry(certificate: CertificateInfo, *, now: datetime) -> Finding:
    """Report whether a certificate has expired or is about to."""
    path, expires_at = certificate.path, certificate.expires_at
    fix = "certbot renew   # or your usual renewal command"
    if expires_at <= now:
        return Finding(ERROR, f"{path} expired on {expires_at:%Y-%m-%d}", fix)
    if expires_at - now < EXPIRY_WARNING:
        return Finding(WARNING, f"{path} expires on {expires_at:%Y-%m-%d}", fix)
    return Finding(OK, f"{path} is valid until {expires_at:%Y-%m-%d}")
