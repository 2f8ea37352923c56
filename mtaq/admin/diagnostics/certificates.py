"""Check the TLS certificates of the SMTP listeners and the web console."""

from __future__ import annotations

import contextlib
import functools
import ssl
from collections.abc import AsyncIterator, Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cryptography import x509

from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.config import Settings
from mtaq.model.errors import ConfigError
from mtaq.model.times import utc_now
from mtaq.net.certificates import tls_options

#: Automatic renewal should have replaced a certificate that is this close to expiry.
EXPIRY_WARNING = timedelta(days=14)
CHAIN_FIX = (
    "Use a file that has the intermediate certificates too, such as certbot's fullchain.pem. For a private CA, append "
    "the CA's certificate."
)


class CertificateInfo(NamedTuple):
    """The leaf certificate in a PEM file.

    Attributes:
        names: Its subject alternative names.
        missing_issuer: The name of its issuer, if that is neither in the file nor trusted by this host.
        is_public: Whether it seems to come from a public CA. Those never sign with their root, as a private CA may.
    """

    path: str
    expires_at: datetime
    names: tuple[str, ...] = ()
    missing_issuer: str = ""
    is_public: bool = False


def read_certificate(path: str) -> CertificateInfo:
    """Read the first certificate in a PEM file.

    Raises:
        OSError: The file cannot be read.
        ValueError: The file contains no valid certificate.
    """
    chain = x509.load_pem_x509_certificates(Path(path).read_bytes())
    leaf = chain[0]
    info = CertificateInfo(path, leaf.not_valid_after_utc)
    if not any(certificate.subject == leaf.issuer for certificate in chain) and not _is_trusted(leaf.issuer):
        info = info._replace(missing_issuer=leaf.issuer.rfc4514_string())
    with contextlib.suppress(ValueError, x509.DuplicateExtension):  # malformed
        for extension in leaf.extensions:
            if isinstance(extension.value, x509.SubjectAlternativeName):
                info = info._replace(names=tuple(str(name.value) for name in extension.value))
            elif _indicates_public_ca(extension.value):
                info = info._replace(is_public=True)
    return info


def _indicates_public_ca(extension: x509.ExtensionType) -> bool:
    """Return whether an extension has Certificate Transparency timestamps, or a web address for the issuer."""
    if isinstance(extension, x509.AuthorityInformationAccess):
        return any(
            access.access_method == x509.OID_CA_ISSUERS and str(access.access_location.value).startswith("http")
            for access in extension
        )
    return isinstance(extension, x509.PrecertificateSignedCertificateTimestamps)


def _is_trusted(name: x509.Name) -> bool:
    """Return whether this host trusts a CA of this name. Some roots are malformed, so they are not parsed."""
    paths, encoded_name = ssl.get_default_verify_paths(), name.public_bytes()
    return any(encoded_name in root for root in _load_roots(paths.cafile, paths.capath))


@functools.cache
def _load_roots(file: str | None, directory: str | None) -> list[bytes]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for path in filter(None, (file, *(Path(directory).glob("*.[0-9]") if directory else ()))):
        with contextlib.suppress(OSError):
            context.load_verify_locations(path)
    return context.get_ca_certs(binary_form=True)


def describe_missing_issuer(certificate: CertificateInfo) -> str:
    """Say what is wrong with a certificate that has a ``missing_issuer``."""
    condition = "" if certificate.is_public else ", unless they trust that issuer"
    return (
        f"{certificate.path} lacks the intermediate certificate {certificate.missing_issuer!r}, so clients cannot "
        f"verify it{condition}"
    )


def read_certificates(settings: Settings) -> Iterator[CertificateInfo]:
    """Yield every configured certificate. Unreadable files are skipped; ``mtaq config check`` reports them."""
    ports = (*settings.listen.smtp_port, *settings.listen.smtp_secure_port)
    paths = [*(settings.receive(port).smtp_certificate for port in ports), settings.console.www_certificate]
    for path in dict.fromkeys(filter(None, paths)):
        with contextlib.suppress(OSError, ValueError):
            yield read_certificate(path)


async def check_certificates(settings: Settings) -> AsyncIterator[Finding]:
    """Load each certificate and key as a listener would, and check the chains and expiry dates."""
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
        if certificate.missing_issuer:
            yield Finding(WARNING, describe_missing_issuer(certificate), CHAIN_FIX)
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
