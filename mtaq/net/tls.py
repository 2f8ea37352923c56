"""Create TLS contexts, with TLS 1.2 as the default minimum (RFC 8996) and without renegotiation or compression.

A file that cannot be loaded raises ``ConfigError`` with its name.
"""

from __future__ import annotations

import ssl
import warnings
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from mtaq.model.errors import ConfigError

if TYPE_CHECKING:
    from mtaq.model.message import TlsInfo

TlsVersion = Literal["1.0", "1.1", "1.2", "1.3"]

_TLS_VERSIONS = {
    "1.0": ssl.TLSVersion.TLSv1,
    "1.1": ssl.TLSVersion.TLSv1_1,
    "1.2": ssl.TLSVersion.TLSv1_2,
    "1.3": ssl.TLSVersion.TLSv1_3,
}


def client_context(*, verified: bool, ca_file: Path | None = None) -> ssl.SSLContext:
    """Create a context for outbound connections. Loading the CAs is slow, so reuse it.

    Args:
        verified: Whether to verify the certificate and hostname. If false, weak keys are accepted too, since
            any encryption is better than none (opportunistic security, RFC 7435).
        ca_file: A PEM file of CAs; ``None`` for the system's.

    Raises:
        ConfigError: *ca_file* cannot be read.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _harden_context(context, "1.2")
    if not verified:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.set_ciphers("DEFAULT:@SECLEVEL=1")
        return context
    try:
        if ca_file is None:
            context.load_default_certs(ssl.Purpose.SERVER_AUTH)
        else:
            context.load_verify_locations(ca_file)
    except OSError as error:
        raise ConfigError(f"cannot load the CA certificates in {ca_file}: {_describe_error(error)}") from error
    return context


def server_context(
    certificate: Path,
    key: Path | None = None,
    *,
    ciphers: str | None = None,
    min_version: TlsVersion = "1.2",
    client_ca_file: Path | None = None,
) -> ssl.SSLContext:
    """Create a context for a listener.

    Args:
        certificate: A PEM file with the certificate and its intermediates.
        key: The unencrypted PEM private key; ``None`` if it is in *certificate*.
        ciphers: The OpenSSL cipher string for TLS 1.2; ``None`` for the default.
        min_version: The minimum TLS version. Below 1.2, OpenSSL's security level drops to 0.
        client_ca_file: PEM CAs for optional client certificates. An invalid certificate fails the handshake.

    Raises:
        ConfigError: A file is unreadable, the key does not match, or *ciphers* selects nothing.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    _harden_context(context, min_version)
    for path in (certificate, key, client_ca_file):
        _check_readable(path)
    try:
        context.load_cert_chain(certificate, key, password=lambda: "")  # never prompt for a passphrase
    except (OSError, ValueError) as error:
        file_names = f"{certificate} and {key}" if key else f"{certificate}"
        raise ConfigError(f"no usable certificate and key in {file_names}: {_describe_error(error)}") from error
    # Python's default list omits ciphers that old mail servers need, which would make them fall back to plaintext.
    cipher_string = "DEFAULT" if ciphers is None else ciphers
    if min_version in ("1.0", "1.1"):
        cipher_string += ":@SECLEVEL=0"  # these versions sign with MD5 and SHA-1, which higher levels forbid
    try:
        context.set_ciphers(cipher_string)
    except ssl.SSLError as error:
        raise ConfigError(f"the cipher string {ciphers!r} selects no ciphers") from error
    if client_ca_file is not None:
        try:
            context.load_verify_locations(client_ca_file)
        except OSError as error:
            raise ConfigError(f"no usable CA certificate in {client_ca_file}: {_describe_error(error)}") from error
        context.verify_mode = ssl.CERT_OPTIONAL
    return context


def tls_info(session: ssl.SSLObject) -> TlsInfo:
    """Return the version and cipher of an established TLS *session*."""
    cipher = session.cipher()
    from mtaq.model.message import TlsInfo  # slow import that `mtaq send` does not need

    return TlsInfo(version=session.version() or "", cipher=cipher[0] if cipher else "")


def _harden_context(context: ssl.SSLContext, min_version: TlsVersion) -> None:
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # the configuration check warns
        context.minimum_version = _TLS_VERSIONS[min_version]
    context.options |= ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION


def _check_readable(path: Path | None) -> None:
    """Raise an error that names the unreadable file, since OpenSSL's errors do not."""
    if path is None:
        return
    try:
        with path.open("rb"):
            pass
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error


def _describe_error(error: Exception) -> str:
    reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or str(error)
    return str(reason).lower().replace("_", " ")
