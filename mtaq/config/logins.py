"""Parse and mask the authentication backend URLs of ``smtp-auth``.

Invalid input raises ``ValueError`` without echoing the value, which may contain a password.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit


@dataclass(frozen=True)
class HardcodedAuthConfig:
    """``hardcoded://user:password,…``.

    Attributes:
        passwords: (user, password) pairs; never empty.
    """

    passwords: tuple[tuple[str, str], ...] = field(repr=False)


@dataclass(frozen=True)
class LdapAuthConfig:
    """``ldap(s)://host:port/base_dn``.

    Attributes:
        tls: Whether to use implicit TLS with certificate verification.
        base_dn: The part of the bind DN after ``uid=<user>,``.
    """

    host: str
    port: int
    tls: bool
    base_dn: str


@dataclass(frozen=True)
class RadiusAuthConfig:
    """``radius://identifier:secret@host:port``.

    Attributes:
        identifier: The NAS-Identifier.
        secret: The shared secret.
    """

    identifier: str
    secret: str = field(repr=False)
    host: str
    port: int


@dataclass(frozen=True)
class SystemAuthConfig:
    """``users://user,pattern*``.

    Attributes:
        patterns: The system accounts that may log in, with ``*`` as a wildcard.
    """

    patterns: tuple[str, ...]


@dataclass(frozen=True)
class HttpAuthConfig:
    """``http(s)://host/path``.

    Attributes:
        url: The URL to request with the client's credentials (Basic authentication).
    """

    url: str


@dataclass(frozen=True)
class FileAuthConfig:
    """``file:///path``.

    Attributes:
        path: Absolute path of a file of ``user:crypt-hash`` lines.
    """

    path: str


@dataclass(frozen=True)
class ExecAuthConfig:
    """``exec:///path``.

    Attributes:
        path: Absolute path of the program, which is run without arguments.
    """

    path: str


AuthBackendConfig = (
    HardcodedAuthConfig
    | LdapAuthConfig
    | RadiusAuthConfig
    | SystemAuthConfig
    | HttpAuthConfig
    | FileAuthConfig
    | ExecAuthConfig
)
"""The configuration of one authentication backend."""

_SUPPORTED_SCHEMES_TEXT = (
    "hardcoded://, ldap://, ldaps://, radius://, users://, http://, https://, file:/// or exec:///"
)
_find_bad_escape = re.compile("%(?![0-9A-Fa-f]{2})").search
_find_control_character = re.compile("[\\x00-\\x1f\\x7f-\\x9f]").search
_DEFAULT_PORTS = {"ldap": 389, "ldaps": 636, "radius": 1812}


def parse_auth_backends(text: str) -> tuple[AuthBackendConfig, ...]:
    """Parse space-separated backend URLs.

    Raises:
        ValueError: A URL is invalid. The message gives its position, never its text.
    """
    urls = text.split()
    return tuple(_parse_numbered_backend(url, position, len(urls)) for position, url in enumerate(urls, start=1))


def _parse_numbered_backend(url: str, position: int, total: int) -> AuthBackendConfig:
    try:
        return _parse_backend(url)
    except ValueError as error:
        prefix = f"backend {position} of {total}: " if total > 1 else ""
        raise ValueError(f"{prefix}{error}") from None


def _parse_backend(url: str) -> AuthBackendConfig:
    scheme, slashes, after_scheme = url.partition("://")
    parse = _PARSERS.get(scheme)
    if not slashes or parse is None:
        raise ValueError(f"unknown scheme; expected {_SUPPORTED_SCHEMES_TEXT} (encode a space as %20)")
    return parse(scheme, after_scheme)


def _parse_hardcoded(_scheme: str, after_scheme: str) -> HardcodedAuthConfig:
    passwords: dict[str, str] = {}
    for item in after_scheme.split(","):
        user, colon, password = item.partition(":")
        if not user or not colon or not password or ":" in password:
            raise ValueError("expected hardcoded://user:password,user2:password2 (encode , as %2C and : as %3A)")
        if _percent_decode(user) in passwords:
            raise ValueError("a user is listed twice; expected one password per user")
        passwords[_percent_decode(user)] = _percent_decode(password)
    return HardcodedAuthConfig(tuple(passwords.items()))


def _parse_ldap(scheme: str, after_scheme: str) -> LdapAuthConfig:
    parts = _split_url(scheme, after_scheme)
    base_dn = _percent_decode(parts.path.removeprefix("/")) if len(parts.path) > 1 else ""
    if not parts.hostname or "@" in parts.netloc or "=" not in base_dn or parts.query or parts.fragment:
        raise ValueError(
            f"invalid LDAP URL; expected {scheme}://host:{_DEFAULT_PORTS[scheme]}/ou=people,dc=example,dc=com"
        )
    return LdapAuthConfig(parts.hostname, parts.port or _DEFAULT_PORTS[scheme], scheme == "ldaps", base_dn)


def _parse_radius(scheme: str, after_scheme: str) -> RadiusAuthConfig:
    parts = _split_url(scheme, after_scheme)
    has_extra_parts = parts.path not in ("", "/") or parts.query or parts.fragment
    if not parts.hostname or not parts.username or not parts.password or parts.netloc.count("@") > 1 or has_extra_parts:
        raise ValueError(
            "invalid RADIUS URL; expected radius://identifier:secret@host:1812 (encode @ as %40, / as %2F, # as %23)"
        )
    identifier = _percent_decode(parts.username)
    if len(identifier.encode()) > 253:
        raise ValueError("the RADIUS identifier is too long; expected an identifier of at most 253 bytes")
    return RadiusAuthConfig(
        identifier, _percent_decode(parts.password), parts.hostname, parts.port or _DEFAULT_PORTS[scheme]
    )


def _parse_system_auth(_scheme: str, after_scheme: str) -> SystemAuthConfig:
    patterns = tuple(_percent_decode(item) for item in after_scheme.split(",") if item)
    if not patterns:
        raise ValueError("invalid user list; expected names or patterns, as in users://user1,user2,client*")
    return SystemAuthConfig(patterns)


def _parse_http(scheme: str, after_scheme: str) -> HttpAuthConfig:
    parts = _split_url(scheme, after_scheme)
    if not parts.hostname or "@" in parts.netloc or parts.fragment or not f"{scheme}://{after_scheme}".isascii():
        raise ValueError(
            f"invalid URL; expected {scheme}://host/path in ASCII, without a fragment or credentials "
            "(mtaq sends the SMTP client's username and password to this URL)"
        )
    return HttpAuthConfig(f"{scheme}://{after_scheme}")


def _parse_file(_scheme: str, after_scheme: str) -> FileAuthConfig:
    return FileAuthConfig(_parse_path("file", after_scheme))


def _parse_exec(_scheme: str, after_scheme: str) -> ExecAuthConfig:
    return ExecAuthConfig(_parse_path("exec", after_scheme))


def _parse_path(scheme: str, after_scheme: str) -> str:
    if not after_scheme.startswith("/") or after_scheme.endswith("/"):
        raise ValueError(f"invalid path; expected an absolute path to a file, as in {scheme}:///etc/mtaq/users")
    return _percent_decode(after_scheme)


_PARSERS: dict[str, Callable[[str, str], AuthBackendConfig]] = {
    "hardcoded": _parse_hardcoded,
    "ldap": _parse_ldap,
    "ldaps": _parse_ldap,
    "radius": _parse_radius,
    "users": _parse_system_auth,
    "http": _parse_http,
    "https": _parse_http,
    "file": _parse_file,
    "exec": _parse_exec,
}


def _split_url(scheme: str, after_scheme: str) -> SplitResult:
    try:
        parts = urlsplit(f"{scheme}://{after_scheme}")
        if parts.port != 0:
            return parts
    except ValueError:
        pass
    raise ValueError(f"invalid host or port; expected {scheme}:// with a host and an optional port from 1 to 65535")


def _percent_decode(text: str) -> str:
    """Decode ``%XX`` escapes, rejecting control characters."""
    if _find_bad_escape(text):
        raise ValueError("invalid percent-encoding; expected %25 for a literal percent sign")
    try:
        decoded_text = unquote_to_bytes(text).decode()
    except UnicodeDecodeError:
        raise ValueError("invalid percent-encoded text; expected UTF-8") from None
    if _find_control_character(decoded_text):
        raise ValueError("the value contains control characters; expected plain text")
    return decoded_text


def mask_auth_backends(text: str) -> str:
    """Mask passwords and secrets. Unrecognized items are masked entirely."""
    return " ".join(_mask_url(url) for url in text.split())


def _mask_url(url: str) -> str:
    scheme, slashes, after_scheme = url.partition("://")
    if not slashes or scheme not in _PARSERS:
        return "***"
    if scheme == "hardcoded":
        return f"{scheme}://" + ",".join(f"{item.partition(':')[0]}:***" for item in after_scheme.split(","))
    after_scheme, question_mark, _query = after_scheme.partition("?")
    credentials, at_sign, location = after_scheme.rpartition("@")
    user, colon, _secret = credentials.partition(":")
    return f"{scheme}://{user}{colon and ':***'}{at_sign}{location}{question_mark and '?***'}"
