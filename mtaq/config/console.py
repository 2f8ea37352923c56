"""Web console options: listeners, authentication and roles."""

from __future__ import annotations

import re
from dataclasses import dataclass
from fnmatch import fnmatchcase
from ipaddress import ip_address
from typing import Literal, NamedTuple, get_args
from urllib.parse import urlsplit

from mtaq.config.addresses import parse_console_ip, parse_port, parse_ranges
from mtaq.config.logins import AuthBackendConfig, mask_auth_backends, parse_auth_backends
from mtaq.config.mailboxes import validate_cipher_string
from mtaq.config.option import option
from mtaq.config.ranges import IpRanges
from mtaq.config.values import choice, optional, parse_absolute_path, split_list

Role = Literal["view", "operate", "admin"]
ROLES: tuple[Role, ...] = get_args(Role)
"""The console roles, least privileged first.

The first is read-only. The second can manage rules and queues and send mail. The third can also manage tokens and keys.
"""

_is_domain = re.compile(r"(?!-)[a-z0-9-]{1,63}(?:\.[a-z0-9-]{1,63})+").fullmatch


class RoleRule(NamedTuple):
    """A role assignment for console users.

    Attributes:
        pattern: A username, with ``*`` as a wildcard.
        domains: The domains whose mail these users may see; empty for all.
    """

    pattern: str
    role: Role
    domains: tuple[str, ...] = ()


def parse_role_rules(text: str) -> tuple[RoleRule, ...]:
    """Parse ``ann=admin, support*=view, carol=view@example.com+example.org``. The first match wins."""
    rules = []
    for item in split_list(text, ","):
        pattern, equals, role_text = (part.strip() for part in item.partition("="))
        role_name, at_sign, domains = role_text.lower().partition("@")
        role = next((role for role in ROLES if role == role_name), None)
        domain_names = tuple(domains.split("+")) if at_sign else ()
        if not pattern or not equals or role is None or not all(map(_is_domain, domain_names)):
            raise ValueError(
                f"invalid role {item!r}; expected one like ann=admin, support*=view or carol=view@example.com"
            )
        if domain_names and role != "view":
            raise ValueError(f"{item!r}: only the view role can be restricted to domains; expected {pattern}=view@…")
        rules.append(RoleRule(pattern, role, domain_names))
    return tuple(rules)


_match_public_url = re.compile(
    r"(https?)://([a-z0-9._-]+|\[[0-9a-f:.]+\])(?::([0-9]{1,5}))?((?:/(?!\.\.?(?:/|$))[\w.~-]+)*)/?",
    re.ASCII | re.IGNORECASE,
).fullmatch


def parse_public_url(text: str) -> str:
    """Parse the console's URL into the form that browsers use, without a default port or trailing slash."""
    match = _match_public_url(text)
    if match is None:
        raise ValueError("invalid URL; expected one like https://example.com/mtaq/, without credentials or a query")
    scheme, port_number = match[1].lower(), match[3] and parse_port(match[3])
    port_suffix = "" if port_number in (None, 443 if scheme == "https" else 80) else f":{port_number}"
    return f"{scheme}://{match[2].lower()}{port_suffix}{match[4]}"


# Formatting is off to keep each option compact. option() returns a dataclass field.
# fmt: off

@dataclass(frozen=True, kw_only=True)
class ConsoleOptions:
    """The web console and REST API. They run in a separate process and require the `console` extra."""

    www_port: int | None = option(
        optional(parse_port), "", default_doc="none (console disabled)", example="8485",
        doc="HTTP port of the web console. `mtaq run` starts the console and restarts it if it exits; mail flow "
            "does not depend on it.")
    www_secure_port: int | None = option(
        optional(parse_port), "", default_doc="none (HTTPS disabled)", example="8486",
        doc="HTTPS port of the web console. When set, `www-port` redirects to it.")
    www_ip: str = option(
        parse_console_ip, "127.0.0.1",
        doc="IP address the web console listens on, or `*` for all IPv4 and IPv6 addresses. Without `www-auth` it "
            "always listens on loopback only.")
    www_url: str | None = option(
        optional(parse_public_url), "", example="https://admin.example.com/mtaq/",
        doc="Public URL of the web console behind a reverse proxy. If it has a path, all pages, cookies and API routes "
            "use it as a prefix; the proxy may either forward or strip the prefix.")
    www_proxies: IpRanges = option(  # noqa: RUF009 - immutable
        parse_ranges, "", unit="`;`", default_doc="none", example="127.0.0.1;10.0.0.0/24",
        doc="Reverse proxies whose `X-Forwarded-For`, `X-Forwarded-Proto` and `X-Forwarded-Host` headers are trusted. "
            "Unless the proxy is listed, failed logins from all of its clients count towards one lockout.")
    www_auth: tuple[AuthBackendConfig, ...] = option(
        parse_auth_backends, "", default_doc="no authentication, localhost only", secret=mask_auth_backends,
        example="hardcoded://ann:secret,bob:secret",
        doc="Authentication backends for the console, with the same syntax as `smtp-auth`. Separate several with "
            "spaces; they are tried in order.")
    www_roles: tuple[RoleRule, ...] = option(
        parse_role_rules, "*=view", unit="`,`", example="ann=admin, bob=operate, support*=view, carol=view@example.com",
        doc="Roles of console users: `view` can read everything except secrets; `operate` can also manage rules "
            "and queues and send mail; `admin` can also manage tokens, keys, routes and sender permissions. "
            "To restrict a user to the mail of certain domains, append them to the `view` role: "
            "`view@a.example+b.example`. The first match wins; "
            "users with no match cannot log in.")
    www_inject_queue: str = option(
        choice("outbox", "inbox"), "outbox",
        doc="Where mail from the HTTP API and the console goes: `outbox`, or `inbox` to pass it through your consumer "
            "script, with the token name and client IP in the `http` property.")
    www_certificate: str | None = option(
        optional(parse_absolute_path), "", example="/etc/ssl/console.pem", doc="PEM certificate for `www-secure-port`.")
    www_private_key: str | None = option(
        optional(parse_absolute_path), "", aliases=("www-privatekey",), example="/etc/ssl/console.key",
        doc="Private key for `www-certificate`, without a passphrase.")
    www_ciphers: str | None = option(
        optional(validate_cipher_string), "", default_doc="OpenSSL's default", example="ECDHE+AESGCM:ECDHE+CHACHA20",
        doc="OpenSSL cipher string for TLS 1.2 on `www-secure-port`; see `smtp-ciphers`.")
    smtp_sink_directory: str | None = option(
        optional(parse_absolute_path), "", example="/var/lib/mtaq-trial",
        doc="The directory given to `mtaq sink --trial`, from which the web console shows delivered mail.")

    def role_of(self, user: str) -> RoleRule | None:
        """Return the first role assignment that matches *user*, or ``None``."""
        return next((rule for rule in self.www_roles if fnmatchcase(user, rule.pattern)), None)

    @property
    def requires_auth(self) -> bool:
        """Whether console authentication is enabled."""
        return bool(self.www_auth)

    @property
    def public_host(self) -> str | None:
        """The host and port of ``www-url``, as in a ``Host`` header."""
        return None if self.www_url is None else urlsplit(self.www_url).netloc

    @property
    def listen_ip(self) -> str:
        """The effective listen address: always loopback if authentication is disabled."""
        is_loopback = self.www_ip != "*" and ip_address(self.www_ip).is_loopback
        return self.www_ip if self.requires_auth or is_loopback else "127.0.0.1"
