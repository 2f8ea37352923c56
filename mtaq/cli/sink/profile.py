"""The settings of each sink address: hostname, certificate, extensions, SMTP AUTH users and limits.

Invalid values raise ``ValueError`` with a message for the user.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from mtaq.cli.sink.addresses import SinkAddress, SinkAddressRange
from mtaq.cli.sink.extensions import EXTENSIONS
from mtaq.config.values import integer, parse_byte_count
from mtaq.net.tls import TlsVersion

#: The certificates that the sink can generate.
CERTIFICATES = {
    "good": "valid for the hostname and signed by the CA that --ca writes",
    "wrong-name": "signed by the CA, but for another name",
    "expired": "signed by the CA, but expired yesterday",
    "self-signed": "for the hostname, but self-signed",
}
_TLS_VERSIONS: Mapping[str, TlsVersion] = {"1.2": "1.2", "1.3": "1.3"}
_parse_count = integer(1, 1_000_000)


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """The settings of one of the sink's listening addresses.

    Attributes:
        hostname: The name in the greeting, the EHLO reply and generated certificates.
        max_size_bytes: The maximum message size.
        max_recipients: The maximum number of recipients per transaction; further ones get 452.
        certificate: A key of ``CERTIFICATES`` or a PEM file; ``None`` disables TLS.
        key: The PEM file with the private key; ``None`` if the key is in the certificate file.
        tls_min: The minimum TLS version.
        tls_max: The maximum TLS version.
        without: Extensions that are neither announced nor supported.
        logins: Passwords by username. ``None`` disables AUTH; an empty mapping rejects every user.
        connections: The maximum number of concurrent connections per client, or ``None`` for unlimited; further ones
            get 421.
        messages: The maximum number of messages per connection; further ones get 421.
        rate: The maximum number of messages per minute per client; further ones get 451.
    """

    hostname: str = "sink.localhost"
    max_size_bytes: int = 512 * 1024 * 1024
    max_recipients: int = 1_000_000
    certificate: str | Path | None = None
    key: Path | None = None
    tls_min: TlsVersion = "1.2"
    tls_max: TlsVersion = "1.3"
    without: frozenset[str] = frozenset()
    logins: Mapping[str, str] | None = field(default=None, repr=False)
    connections: int | None = None
    messages: int | None = None
    rate: int | None = None

    @property
    def is_plain(self) -> bool:
        """Whether the fast path can be used, because no setting requires inspecting each command."""
        return (self.logins, self.connections, self.messages, self.rate, self.without) == (
            None, None, None, None, frozenset(),
        )  # fmt: skip


class Setting(NamedTuple):
    """A script line that changes a profile.

    Attributes:
        apply: Returns the changed profile.
        addresses: The addresses that the setting applies to; empty for all.
    """

    apply: Callable[[Profile], Profile]
    addresses: tuple[SinkAddressRange, ...] = ()


def resolve_profile(address: SinkAddress, profile: Profile, settings: Iterable[Setting]) -> Profile:
    """Return the profile for a listening address, with its settings applied. Later settings take precedence."""
    for setting in settings:
        if not setting.addresses or any(address in address_range for address_range in setting.addresses):
            profile = setting.apply(profile)
    return profile


def parse_setting(name: str, text: str) -> Callable[[Profile], Profile]:
    """Parse the value of a setting and return a function that applies it.

    Raises:
        ValueError: The value is invalid.
    """
    try:
        return SETTINGS[name](text)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from error


def _make_field_setter(
    field_name: str, parse: Callable[[str], object]
) -> Callable[[str], Callable[[Profile], Profile]]:
    def parse_value(text: str) -> Callable[[Profile], Profile]:
        value = parse(text)
        return lambda profile: replace(profile, **{field_name: value})  # type: ignore[arg-type]  # see SETTINGS

    return parse_value


def _parse_hostname(text: str) -> str:
    if not text or not text.isascii() or not text.replace(".", "").replace("-", "").isalnum():
        raise ValueError("expected a hostname")
    return text


def _parse_certificate(text: str) -> str | Path:
    if text in CERTIFICATES:
        return text
    if "/" not in text and "." not in text:
        raise ValueError(f"expected {', '.join(CERTIFICATES)} or a PEM file")
    return Path(text)


def _parse_tls_version(text: str) -> TlsVersion:
    if text not in _TLS_VERSIONS:
        raise ValueError("expected 1.2 or 1.3")
    return _TLS_VERSIONS[text]


def _parse_disabled_extensions(text: str) -> Callable[[Profile], Profile]:
    names = [name.strip().upper() for name in text.split(",")]
    for name in names:
        if name not in EXTENSIONS:
            raise ValueError(f"{name!r} is not one of {', '.join(EXTENSIONS)}")
    return lambda profile: replace(profile, without=profile.without | frozenset(names))


def _parse_login(text: str) -> Callable[[Profile], Profile]:
    if text == "nobody":
        return lambda profile: replace(profile, logins=profile.logins or {})
    user, colon, password = text.partition(":")
    if not (colon and user and password):
        raise ValueError("expected USER:PASSWORD, or 'nobody' to reject all logins")
    return lambda profile: replace(profile, logins={**(profile.logins or {}), user: password})


#: The parser of each setting, by script keyword.
SETTINGS: Mapping[str, Callable[[str], Callable[[Profile], Profile]]] = {
    "hostname": _make_field_setter("hostname", _parse_hostname),
    "size": _make_field_setter("max_size_bytes", parse_byte_count),
    "recipients": _make_field_setter("max_recipients", _parse_count),
    "certificate": _make_field_setter("certificate", _parse_certificate),
    "key": _make_field_setter("key", Path),
    "tls-min": _make_field_setter("tls_min", _parse_tls_version),
    "tls-max": _make_field_setter("tls_max", _parse_tls_version),
    "without": _parse_disabled_extensions,
    "login": _parse_login,
    "connections": _make_field_setter("connections", _parse_count),
    "messages": _make_field_setter("messages", _parse_count),
    "rate": _make_field_setter("rate", _parse_count),
}
