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
from mtaq.model.message import ClientCertificate, TlsFacts
from mtaq.net.tls import Floor, server_context, tls_facts
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import CERTIFICATE_REFUSED, CERTIFICATE_RENEWED

LOOK_EVERY_S = 1.0

#: Longer names are skipped, to keep logs and JSON manageable.
LONGEST_NAME = 255

_SHORT_NAMES = {
    "commonName": "CN", "countryName": "C", "localityName": "L", "stateOrProvinceName": "ST",
    "organizationName": "O", "organizationalUnitName": "OU",
}  # fmt: skip

Signature = tuple[tuple[int, ...] | None, ...]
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
    floor: Floor = "1.2"
    client_authorities: Path | None = None

    def load(self) -> ssl.SSLContext:
        """Load the files into a new context. Raises ``ConfigError`` naming any unusable file."""
        return server_context(
            self.certificate, self.key, ciphers=self.ciphers, floor=self.floor,
            client_authorities=self.client_authorities,
        )  # fmt: skip

    def signature(self) -> Signature:
        """Return the files' current metadata, following symlinks."""
        return tuple(_seen(path) for path in (self.certificate, self.key, self.client_authorities) if path is not None)


def tls_options(options: ReceiveOptions) -> TlsOptions | None:
    """Return a port's TLS settings, or ``None`` if it has no certificate."""
    if options.smtp_certificate is None or options.smtp_key is None:
        return None
    authorities = options.smtp_tls_client_ca
    return TlsOptions(
        certificate=Path(options.smtp_certificate),
        key=Path(options.smtp_key),
        ciphers=options.smtp_ciphers,
        floor=options.smtp_tls_min,
        client_authorities=Path(authorities) if authorities is not None else None,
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
        self._looked_at = clock()
        self._signature = options.signature()  # before loading, so that a concurrent change is noticed
        self._refused: Signature | None = None
        self._context = options.load()

    @property
    def context(self) -> ssl.SSLContext:
        """The context for the next handshake."""
        now = self._clock()
        if now - self._looked_at >= LOOK_EVERY_S:
            self._looked_at = now
            self._look()
        return self._context

    def facts(self, session: ssl.SSLObject) -> TlsFacts:
        """Describe an established TLS *session* for the message JSON and logs."""
        certificate = _certificate(session)
        client = None if certificate is None else ClientCertificate(subject=_subject_text(certificate), verified=True)
        return replace(tls_facts(session), client_cert=client)

    def peer_user(self, session: ssl.SSLObject) -> str | None:
        """Return the username from the client's certificate, or ``None`` if it presented none."""
        certificate = _certificate(session)
        return None if certificate is None else next(_names(certificate))

    def _look(self) -> None:
        found = self._options.signature()
        if found == self._signature:
            self._refused = None
            return
        try:
            self._context = self._options.load()
        except ConfigError as error:
            if found != self._refused:
                self._events.write(CERTIFICATE_REFUSED, file=str(self._options.certificate), error=str(error))
            self._refused = found
            return
        self._signature, self._refused = found, None
        self._events.write(CERTIFICATE_RENEWED, file=str(self._options.certificate))


def _certificate(session: ssl.SSLObject) -> dict[str, Any] | None:
    """Return the client's certificate, if any. The handshake has already verified it."""
    try:
        return session.getpeercert() or None
    except ValueError:  # the certificate contains undecodable text
        return None


def _subject_text(certificate: dict[str, Any]) -> str:
    parts = [(_SHORT_NAMES.get(name, name), value) for name, value in _subject(certificate) if _is_showable(value)]
    return ", ".join(f"{name}={value}" for name, value in parts) or next(_names(certificate))


def _names(certificate: dict[str, Any]) -> Iterator[str]:
    """Yield the names in a ``getpeercert`` result, in order of preference."""
    alternatives = certificate.get("subjectAltName", ())
    names = [value for kind, value in alternatives if kind == "email"]
    names += [value for name, value in _subject(certificate) if name == "commonName"]
    names += [value for kind, value in alternatives if kind == "DNS"]
    yield from (name for name in names if _is_showable(name))
    yield f"serial {certificate['serialNumber']}"


def _subject(certificate: dict[str, Any]) -> Iterator[tuple[str, str]]:
    for relative_name in certificate.get("subject", ()):
        yield from relative_name


def _is_showable(name: str) -> bool:
    return 0 < len(name) <= LONGEST_NAME and name.isprintable()


def _seen(path: Path) -> tuple[int, ...] | None:
    try:
        found = os.stat(path)
    except OSError:
        return None
    return (found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns)
