"""Smarthost addresses and logins, shared by the ``smarthost`` keys and by named routes."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import urlsplit

from mtaq.config.addresses import parse_host_or_ip, parse_port
from mtaq.config.providers import load_smarthost_providers
from mtaq.model.ip import parse_unmapped_ip

#: The service names that Postfix users write instead of a port.
_SERVICE_PORTS = {"smtp": 25, "submission": 587, "submissions": 465, "smtps": 465}
_ADDRESS = re.compile(r"(?:\[(?:ipv6:)?([^\]]+)\]|([^:]+))(?::(\w+))?", re.IGNORECASE | re.ASCII)


class SmarthostAddress(NamedTuple):
    """A hostname or IP address, and its port if one was given."""

    host: str
    port: int | None = None

    def __str__(self) -> str:
        if self.port is None:
            return self.host
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


#: Maximum smarthosts per route.
MAX_HOSTS = 20


def parse_smarthosts(text: str) -> tuple[SmarthostAddress, ...]:
    """Parse a list in the syntax of Postfix's ``relayhost``, such as ``[a.example]:587, b.example:submission``."""
    if "@" in text or "/" in text:  # not echoed, since it may hold a password
        raise ValueError("URLs and credentials are not allowed here; expected host or host:port")
    addresses = tuple(dict.fromkeys(map(_parse_address, text.replace(",", " ").split())))
    if not addresses:
        raise ValueError("no host given; expected host or host:port")
    return addresses


def _parse_address(text: str) -> SmarthostAddress:
    match = _ADDRESS.fullmatch(text)
    if match is None:  # a bare IPv6 address, or invalid
        return SmarthostAddress(parse_host_or_ip(text))
    service = match[3]
    port_number = None if service is None else _SERVICE_PORTS.get(service.lower()) or parse_port(service)
    return SmarthostAddress(parse_host_or_ip(match[1] or match[2]), port_number)


def parse_smarthost_list(text: str) -> str:
    """Validate a list of smarthosts and return its canonical form."""
    return ", ".join(map(str, parse_smarthosts(text)))


def validate_token_url(text: str) -> str:
    """Validate an OAuth2 token endpoint: HTTPS (RFC 6749 §3.2), or HTTP to localhost. The value is never echoed."""
    try:
        parts = urlsplit(text)
        name = parse_host_or_ip(parts.hostname or "")
        is_valid = parts.port != 0 and "@" not in parts.netloc and re.fullmatch("[!-~]+", text) is not None
    except ValueError:
        is_valid = False
    if not is_valid or not (parts.scheme == "https" or (parts.scheme == "http" and _is_loopback(name))):
        raise ValueError("not a secure URL; expected https://host/path, without credentials")
    return text


def _is_loopback(name: str) -> bool:
    try:
        return parse_unmapped_ip(name).is_loopback
    except ValueError:
        return name == "localhost"


def validate_tenant(text: str) -> str:
    """Validate a Microsoft Entra tenant ID or domain."""
    if not re.fullmatch("[A-Za-z0-9][A-Za-z0-9.-]{0,252}", text):
        raise ValueError(f"{text!r} is not a valid tenant; expected an ID or a domain like example.onmicrosoft.com")
    return text


@dataclass(frozen=True, slots=True, kw_only=True)
class OAuth2Login:
    """A user who authenticates with XOAUTH2, and the source of the access tokens.

    Attributes:
        token_file: A file that another program keeps up to date. If set, the other fields are unused.
        refresh_token: ``None`` for the client credentials grant.
    """

    user: str
    token_file: str | None = None
    token_url: str = ""
    client_id: str = ""
    client_secret: str | None = field(default=None, repr=False)
    refresh_token: str | None = field(default=None, repr=False)
    scope: str | None = None


class LoginError(ValueError):
    """Login settings are incomplete or contradict each other.

    Attributes:
        setting: The setting to correct, without its prefix.
    """

    def __init__(self, setting: str, problem: str) -> None:
        super().__init__(problem)
        self.setting = setting


@dataclass(frozen=True, slots=True, kw_only=True)
class LoginSettings:
    """The login settings of a smarthost or route, as the operator gave them."""

    provider: str | None
    username: str | None
    password: str | None = field(repr=False)
    oauth2_tenant: str | None
    oauth2_client_id: str | None
    oauth2_client_secret: str | None = field(repr=False)
    oauth2_refresh_token: str | None = field(repr=False)
    oauth2_token_url: str | None
    oauth2_scope: str | None
    oauth2_token_file: str | None
    allow_plaintext_auth: bool

    @classmethod
    def read_from(cls, source: object, prefix: str = "") -> LoginSettings:
        """Copy the login settings from another object's attributes, whose names may have a common prefix."""
        return cls(**{name: getattr(source, prefix + name) for name in cls.__slots__})

    @property
    def password_warning(self) -> str | None:
        """Why the provider may reject a password, if one is set and the preset says so."""
        provider = load_smarthost_providers().get(self.provider or "")
        return provider.password_warning if provider is not None and self.password is not None else None

    def resolve(self, prefix: str = "") -> OAuth2Login | None:
        """Validate the settings and return the OAuth2 login, or ``None`` if a password or no authentication is used.

        Args:
            prefix: The prefix to add to setting names in error messages.

        Raises:
            LoginError: The settings are invalid.
        """
        oauth2_keys = [
            name.replace("_", "-") for name in self.__slots__ if name.startswith("oauth2") and getattr(self, name)
        ]
        if not oauth2_keys:
            if (self.username is None) != (self.password is None):
                problem = f"incomplete credentials; expected {prefix}username with a password or OAuth2, or neither"
                raise LoginError("username" if self.password is None else "password", problem)
            return None
        if self.username is None:
            raise LoginError(oauth2_keys[0], f"OAuth2 requires a username; set {prefix}username to the mailbox address")
        if self.password is not None:
            raise LoginError("password", "both a password and OAuth2 are set; remove one of them")
        if self.allow_plaintext_auth:
            raise LoginError("allow-plaintext-auth", "OAuth2 requires verified TLS; remove this setting")
        if self.oauth2_token_file is None:
            return self._resolve_grant(self.username, oauth2_keys[0], prefix)
        if len(oauth2_keys) > 1:
            raise LoginError(oauth2_keys[0], f"cannot be combined with a token file; remove {prefix}{oauth2_keys[0]}")
        return OAuth2Login(user=self.username, token_file=self.oauth2_token_file)

    def _resolve_grant(self, user: str, setting: str, prefix: str) -> OAuth2Login:
        provider = load_smarthost_providers().get(self.provider or "")
        if self.oauth2_client_id is None:
            raise LoginError(setting, f"incomplete OAuth2 settings; set {prefix}oauth2-client-id")
        if self.oauth2_client_secret is None and self.oauth2_refresh_token is None:
            raise LoginError(
                "oauth2-client-id", "incomplete OAuth2 settings; expected a client secret or refresh token"
            )
        url, scope = self.oauth2_token_url, self.oauth2_scope
        if url is None:
            if provider is None or provider.token_url is None:
                raise LoginError(setting, f"the OAuth2 token endpoint is unknown; set {prefix}oauth2-token-url")
            if "{tenant}" in provider.token_url and self.oauth2_tenant is None:
                raise LoginError(setting, f"{provider.name} requires a tenant; set {prefix}oauth2-tenant")
            url = provider.token_url.format(tenant=self.oauth2_tenant)
        if scope is None and provider is not None and self.oauth2_refresh_token is None:
            scope = provider.client_credentials_scope
        return OAuth2Login(
            user=user,
            token_url=url,
            client_id=self.oauth2_client_id,
            client_secret=self.oauth2_client_secret,
            refresh_token=self.oauth2_refresh_token,
            scope=scope,
        )


def validate_route_name(text: str) -> str:
    """Validate the name of a route."""
    if not re.fullmatch(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,62}[A-Za-z0-9])?", text):
        raise ValueError(
            f"{text!r} is not a valid route name; expected up to 64 letters, digits, dots, dashes or underscores"
        )
    return text
