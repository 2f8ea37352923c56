"""Server certificates with automatic reloading, and client certificate identities.

The files are checked on demand, at most once a second, so renewal needs no signal or restart. While they are unreadable
or mismatched, as in the middle of a renewal, the old context stays in use and the error is logged once. Symlink swaps,
as done by certbot and Kubernetes, count as changes.

A client certificate's username is the first available of: an email subjectAltName (RFC 5280 §4.2.1.6), the common name,
a DNS name, or the serial number. The operator's CA is trusted for all of them. Names with control characters are
skipped.
"""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from mtaq.config import ReceiveOptions
from mtaq.model.errors import ConfigError
from mtaq.model.message import ClientCertificate, TlsInfo
from mtaq.net.tls import TlsVersion, server_context, tls_info
from mtaq.telemetry.event_types import CERTIFICATE_REFUSED, CERTIFICATE_RENEWED
from mtaq.telemetry.events import EventLog

RELOAD_CHECK_INTERVAL_S = 1.0

#: Longer names are skipped, to keep logs and JSON manageable.
MAX_NAME_LENGTH = 255

_ATTRIBUTE_ABBREVIATIONS = {
    "commonName": "CN", "countryName": "C", "localityName": "L", "stateOrProvinceName": "ST",
    "organizationName": "O", "organizationalUnitName": "OU",
}  # fmt: skip

FileSignature = tuple[tuple[int, ...] | None, ...]
"""File metadata for change detection; ``None`` for a file that cannot be accessed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsOptions:
    """A port's TLS settings. Ports with equal settings can share a ``ServerTls``.

    Attributes:
        certificate: The PEM certificate chain.
        key: The PEM private key.
        ciphers: The OpenSSL cipher string for TLS 1.2; ``None`` for the default.
        min_version: The minimum TLS version.
        client_ca_file: The PEM CAs for client certificates; ``None`` to not request one.
    """

    certificate: Path
    key: Path
    ciphers: str | None = None
    min_version: TlsVersion = "1.2"
    client_ca_file: Path | None = None

    def load(self) -> ssl.SSLContext:
        """Load the files into a new context. Raises ``ConfigError`` naming any unusable file."""
        return server_context(
            self.certificate, self.key, ciphers=self.ciphers, min_version=self.min_version,
            client_ca_file=self.client_ca_file,
        )  # fmt: skip

    def file_signature(self) -> FileSignature:
        """Return the metadata used to detect changes to the TLS files, following symlinks."""
        return tuple(
            _stat_signature(path) for path in (self.certificate, self.key, self.client_ca_file) if path is not None
        )


def tls_options(options: ReceiveOptions) -> TlsOptions | None:
    """Return a port's TLS settings, or ``None`` if it has no certificate."""
    if options.smtp_certificate is None or options.smtp_key is None:
        return None
    ca_file = options.smtp_tls_client_ca
    return TlsOptions(
        certificate=Path(options.smtp_certificate),
        key=Path(options.smtp_key),
        ciphers=options.smtp_ciphers,
        min_version=options.smtp_tls_min,
        client_ca_file=Path(ca_file) if ca_file is not None else None,
    )


class ServerTls:
    """A server TLS context that reloads when its files change.

    Args:
        events: The log for reload events.
        clock: A monotonic clock, in seconds.

    Raises:
        ConfigError: The initial files are unusable.
    """

    def __init__(self, options: TlsOptions, *, events: EventLog, clock: Callable[[], float] = time.monotonic) -> None:
        self._options = options
        self._events = events
        self._clock = clock
        self._checked_at = clock()
        self._signature = options.file_signature()  # before loading, so that a concurrent change is noticed
        self._rejected_signature: FileSignature | None = None
        self._context = options.load()

    @property
    def context(self) -> ssl.SSLContext:
        """The context for the next handshake."""
        now = self._clock()
        if now - self._checked_at >= RELOAD_CHECK_INTERVAL_S:
            self._checked_at = now
            self._reload_if_changed()
        return self._context

    def session_info(self, session: ssl.SSLObject) -> TlsInfo:
        """Describe an established TLS *session* for the message JSON and logs."""
        certificate = _get_peer_certificate(session)
        client_certificate = (
            None if certificate is None else ClientCertificate(subject=_format_subject(certificate), verified=True)
        )
        return replace(tls_info(session), client_cert=client_certificate)

    def peer_user(self, session: ssl.SSLObject) -> str | None:
        """Return the username from the client's certificate, or ``None`` if it presented none."""
        certificate = _get_peer_certificate(session)
        return None if certificate is None else next(_iter_candidate_names(certificate))

    def _reload_if_changed(self) -> None:
        signature = self._options.file_signature()
        if signature == self._signature:
            self._rejected_signature = None
            return
        try:
            self._context = self._options.load()
        except ConfigError as error:
            if signature != self._rejected_signature:
                self._events.write(CERTIFICATE_REFUSED, file=str(self._options.certificate), error=str(error))
            self._rejected_signature = signature
            return
        self._signature, self._rejected_signature = signature, None
        self._events.write(CERTIFICATE_RENEWED, file=str(self._options.certificate))


def _get_peer_certificate(session: ssl.SSLObject) -> dict[str, Any] | None:
    """Return the client's certificate, if any. The handshake has already verified it."""
    try:
        return session.getpeercert() or None
    except ValueError:  # the certificate contains undecodable text
        return None


def _format_subject(certificate: dict[str, Any]) -> str:
    parts = [
        (_ATTRIBUTE_ABBREVIATIONS.get(name, name), value)
        for name, value in _iter_subject_attributes(certificate)
        if _is_displayable(value)
    ]
    return ", ".join(f"{name}={value}" for name, value in parts) or next(_iter_candidate_names(certificate))


def _iter_candidate_names(certificate: dict[str, Any]) -> Iterator[str]:
    """Yield the names in a ``getpeercert`` result, in order of preference."""
    alt_names = certificate.get("subjectAltName", ())
    names = [value for name_type, value in alt_names if name_type == "email"]
    names += [value for name, value in _iter_subject_attributes(certificate) if name == "commonName"]
    names += [value for name_type, value in alt_names if name_type == "DNS"]
    yield from (name for name in names if _is_displayable(name))
    yield f"serial {certificate['serialNumber']}"


def _iter_subject_attributes(certificate: dict[str, Any]) -> Iterator[tuple[str, str]]:
    for relative_name in certificate.get("subject", ()):
        yield from relative_name


def _is_displayable(name: str) -> bool:
    return 0 < len(name) <= MAX_NAME_LENGTH and name.isprintable()


def _stat_signature(path: Path) -> tuple[int, ...] | None:
    try:
        stat = os.stat(path)
    except OSError:
        return None
    return (stat.st_dev, stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)
