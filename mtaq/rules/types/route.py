"""Send selected mail through named smarthosts, directly, or to an LMTP server."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, get_args

from mtaq.config import DeliverOptions, Security
from mtaq.config.mailboxes import parse_address as mailbox
from mtaq.config.providers import load_smarthost_providers, parse_provider_name
from mtaq.config.smarthost import (
    MAX_HOSTS,
    LoginSettings,
    SmarthostAddress,
    parse_smarthost_list,
    parse_smarthosts,
    validate_route_name,
    validate_tenant,
    validate_token_url,
)
from mtaq.config.values import parse_absolute_path, validate_credential
from mtaq.model.times import utc_now
from mtaq.rules.patterns import covering_domains
from mtaq.rules.rule import (
    Row,
    Rule,
    RuleTestCommand,
    RuleType,
    argument,
    cli_field,
    secret_field,
)
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.scopes import covering_sites
from mtaq.rules.types.dns_override import dns_override
from mtaq.rules.values import (
    MAX_ITEMS,
    normalize_address,
    parse_address,
    parse_domain_only,
    parse_host,
    parse_plain_text,
    parse_recipients,
    parse_scope_domain,
    parse_site,
    parse_tag,
)

#: The name of the route that the ``smarthost`` keys define.
DEFAULT_ROUTE = "default"
DEFAULT_LMTP_PORT = 24
#: The site of an LMTP route is this prefix and the route's name.
LMTP_SITE_PREFIX = "lmtp:"

#: Stored as an LMTP route's smarthost. Versions without LMTP cannot resolve it (RFC 6761 §6.4), so they defer the mail
#: instead of sending it elsewhere.
_LMTP_PLACEHOLDER = ("lmtp.invalid",)
#: The size of ``sun_path`` on Linux, without the terminator.
_MAX_SOCKET_PATH_BYTES = 107
_NULL_SENDER = "<>"
#: Ranks a condition that a route does not have below every match.
_WILDCARD_RANK = sys.maxsize
#: The fields that decide who receives a route's secrets, and over what kind of connection.
_SECRET_DESTINATION_FIELDS = (
    "hosts", "lmtp", "provider", "security", "allow_plaintext_auth", "oauth2_token_url", "oauth2_tenant",
)  # fmt: skip


def _parse_sender_pattern(text: str) -> str:
    if text in (_NULL_SENDER, ""):
        return _NULL_SENDER
    pattern = parse_recipients(text.removeprefix("@"))  # Postfix writes @example.com for a domain
    if "@" in pattern and ("*" in pattern or "?" in pattern):
        raise ValueError(f"{text!r} is not supported; expected an address, a domain, *.example.com or <>")
    return pattern


def _parse_lmtp_server(text: str) -> str:
    """Parse a socket path or ``host[:port]``, optionally with Postfix's ``unix:`` or ``inet:`` prefix."""
    if text.startswith(("/", "unix:")):
        path = parse_absolute_path(parse_plain_text(text.removeprefix("unix:"), "the socket path"))
        if len(path.encode()) > _MAX_SOCKET_PATH_BYTES:
            raise ValueError(f"the socket path is too long; expected at most {_MAX_SOCKET_PATH_BYTES} bytes")
        return path
    host, port = parse_host(text.removeprefix("inet:"))
    if port == 25:
        raise ValueError("LMTP cannot use the SMTP port (RFC 2033 §5); expected another one, usually 24")
    return str(SmarthostAddress(host, port or DEFAULT_LMTP_PORT))


def _parse_sender(text: str) -> str:
    return "" if text in (_NULL_SENDER, "") else normalize_address(parse_address(text))


@dataclass(frozen=True, slots=True, kw_only=True)
class RouteRule(Rule):
    """A named route, and the conditions that select mail for it.

    A route without conditions is used only when it is requested by name.
    """

    name: str = cli_field("", "NAME", validate_route_name, "the name of the route")
    hosts: tuple[str, ...] = cli_field(
        "", "HOST[:PORT]", parse_smarthost_list, "smarthosts in order of preference; default: from the provider preset",
        nargs="*", default=(),
    )  # fmt: skip
    direct: bool = cli_field(
        "--direct", "", None, "deliver to the recipients' MX hosts", action="store_true", default=False
    )
    lmtp: str | None = cli_field(
        "--lmtp", "SERVER", _parse_lmtp_server,
        "deliver to this LMTP server: HOST[:PORT] (default port: 24), or the path of a Unix socket", default=None,
    )  # fmt: skip
    domains: tuple[str, ...] = cli_field(
        "--domain", "DOMAIN", parse_scope_domain,
        "only mail to this domain or wildcard (*.example.com); may be repeated",
        action="append", default=(),
    )  # fmt: skip
    sites: tuple[str, ...] = cli_field(
        "--site", "SITE", parse_site,
        "only mail to domains that use this MX host or wildcard (*.google.com); may be repeated",
        action="append", default=(),
    )  # fmt: skip
    senders: tuple[str, ...] = cli_field(
        "--sender", "SENDER", _parse_sender_pattern,
        "only mail with this envelope sender: an address, a domain, *.example.com or <>; may be repeated",
        action="append", default=(),
    )  # fmt: skip
    tags: tuple[str, ...] = cli_field(
        "--tag", "TAG", parse_tag, "only mail with this tag; may be repeated", action="append", default=()
    )
    provider: str | None = cli_field(
        "--provider", "NAME", parse_provider_name, "a preset from `mtaq route providers`", default=None
    )
    security: Security | None = cli_field(
        "--security", "", None, "the TLS level; see delivery-security", choices=get_args(Security), default=None
    )
    username: str | None = cli_field("--username", "USER", validate_credential, "the SMTP AUTH username", default=None)
    password: str | None = secret_field("--password-file", "the SMTP AUTH password")
    oauth2_tenant: str | None = cli_field(
        "--oauth2-tenant", "ID", validate_tenant, "the Microsoft 365 tenant", default=None
    )
    oauth2_client_id: str | None = cli_field(
        "--oauth2-client-id", "ID", validate_credential, "the OAuth2 client ID", default=None
    )
    oauth2_client_secret: str | None = secret_field("--oauth2-client-secret-file", "the OAuth2 client secret")
    oauth2_refresh_token: str | None = secret_field("--oauth2-refresh-token-file", "the OAuth2 refresh token")
    oauth2_token_url: str | None = cli_field(
        "--oauth2-token-url",
        "URL",
        validate_token_url,
        "the OAuth2 token endpoint; default: from the provider preset",
        default=None,
    )
    oauth2_scope: str | None = cli_field(
        "--oauth2-scope",
        "SCOPE",
        validate_credential,
        "the OAuth2 scope; default: from the provider preset",
        default=None,
    )
    oauth2_token_file: str | None = cli_field(
        "--oauth2-token-file", "PATH", parse_absolute_path,
        "a file with an OAuth2 access token that another program refreshes", default=None,
    )  # fmt: skip
    allow_plaintext_auth: bool = cli_field(
        "--allow-plaintext-auth", "", None, "send the password even without TLS; only for trusted networks",
        action="store_true", default=False,
    )  # fmt: skip
    replace_sender: str | None = cli_field(
        "--replace-sender", "ADDRESS", lambda text: str(mailbox(text)),
        "use this envelope sender and From: address, keeping the original in Reply-To:", default=None,
    )  # fmt: skip
    signed_return_path: bool = cli_field(
        "--signed-return-path", "", None,
        "use return paths at feedback-address despite a login or provider; the smarthost must accept them",
        action="store_true", default=False,
    )  # fmt: skip
    fallback: str | None = cli_field(
        "--fallback",
        "ROUTE",
        validate_route_name,
        "the route to use when none of this route's hosts is usable",
        default=None,
    )

    def _validate(self) -> None:
        if self.lmtp is not None:
            if self.hosts not in ((), _LMTP_PLACEHOLDER) or self.provider is not None or self.direct:
                raise ValueError("--lmtp cannot be combined with smarthosts, --provider or --direct")
            if self.lmtp.startswith("/") and (self.security is not None or self.username is not None):
                raise ValueError("a Unix socket uses neither TLS nor authentication; remove --security and --username")
            self._set(hosts=_LMTP_PLACEHOLDER)
        if self.hosts:
            self._set(hosts=tuple(map(str, parse_smarthosts(" ".join(self.hosts)))))
        if self.provider is not None:
            parse_provider_name(self.provider)  # a newer version may have stored another one
        if self.direct == bool(self.hosts or self.provider):
            raise ValueError("specify either a smarthost (by hostname or with --provider), --direct or --lmtp")
        if (
            len(self.hosts) > MAX_HOSTS
            or max(map(len, (self.domains, self.sites, self.senders, self.tags))) > MAX_ITEMS
        ):
            raise ValueError(f"expected at most {MAX_HOSTS} hosts, and {MAX_ITEMS} values per condition")
        if self.direct and self.username is not None:
            raise ValueError("direct delivery does not use authentication; remove --username")
        if self.fallback == self.name:
            raise ValueError("a route cannot be its own fallback")
        LoginSettings.read_from(self).resolve("--")

    def check_usable(self) -> None:
        """See ``Rule``."""
        if self.signed_return_path and (self.lmtp is not None or self.replace_sender is not None):
            raise ValueError("--signed-return-path cannot be combined with --lmtp or --replace-sender")

    def _compute_id(self) -> str:
        return self.name

    def may_inherit_secrets(self, previous_rule: Rule) -> bool:
        """Return whether the old route's credentials may be reused: its servers and security must be unchanged."""
        return all(getattr(self, name) == getattr(previous_rule, name) for name in _SECRET_DESTINATION_FIELDS)

    @property
    def addresses(self) -> tuple[SmarthostAddress, ...]:
        """The smarthosts in order of preference, each with its port; empty for direct delivery and LMTP."""
        if self.direct or self.lmtp is not None:
            return ()
        provider = load_smarthost_providers()[self.provider] if self.provider else None
        hosts = " ".join(self.hosts) or (provider.host if provider else "")
        port = provider.port if provider else 25
        return tuple(address._replace(port=address.port or port) for address in parse_smarthosts(hosts))

    @property
    def tls_level(self) -> Security | None:
        """The route's configured TLS level, or ``None`` to use the message's level.

        A higher level may be enforced if the route has credentials.
        """
        return self.security or ("verified" if self.provider else None)

    def rank(
        self, domain_keys: Sequence[str], site_keys: Sequence[str], sender_keys: Sequence[str], tags: Sequence[str]
    ) -> _Rank | None:
        """Return a sort key that puts the most specific route first, or ``None`` if this route does not match."""
        domain_rank = _find_first_match(domain_keys, self.domains)
        site_rank = _find_first_match(site_keys, self.sites)
        sender_rank = _find_first_match(sender_keys, self.senders)
        if domain_rank is None or site_rank is None or sender_rank is None:
            return None
        if _find_first_match(tags, self.tags) is None:
            return None
        return domain_rank, site_rank, sender_rank, not self.tags, self.name


_Rank = tuple[int, int, int, bool, str]


def _find_first_match(keys: Sequence[str], accepted_keys: Sequence[str]) -> int | None:
    if not accepted_keys:
        return _WILDCARD_RANK
    return next((index for index, key in enumerate(keys) if key in accepted_keys), None)


def default_route(options: DeliverOptions) -> RouteRule:
    """Return the route defined by the ``smarthost`` options, or direct delivery if no smarthost is configured."""
    values: dict[str, Any] = {"direct": True}
    if options.smarthost is not None:
        addresses = parse_smarthosts(options.smarthost)[:MAX_HOSTS]
        names = (*LoginSettings.__slots__, "security", "replace_sender", "signed_return_path", "fallback")
        values = {name: getattr(options, f"smarthost_{name}") for name in names}
        values["hosts"] = tuple(
            str(address._replace(port=address.port or options.smarthost_port)) for address in addresses
        )
    return RouteRule(name=DEFAULT_ROUTE, created_at=utc_now(), **values)


class Routes:
    """An index of routes by name, and by the values of each route's first condition."""

    def __init__(self, routes: Iterable[RouteRule]) -> None:
        self.by_name = {route.name: route for route in routes}
        self._by_domain: dict[str, list[RouteRule]] = {}
        self._by_site: dict[str, list[RouteRule]] = {}
        self._by_sender: dict[str, list[RouteRule]] = {}
        self._by_tag: dict[str, list[RouteRule]] = {}
        self._indexes = self._by_domain, self._by_site, self._by_sender, self._by_tag
        for route in self.by_name.values():
            conditions = zip(self._indexes, (route.domains, route.sites, route.senders, route.tags), strict=True)
            for index, keys in [(index, keys) for index, keys in conditions if keys][:1]:
                for key in keys:
                    index.setdefault(key, []).append(route)
        self._all_sites = list({site: None for route in self.by_name.values() for site in route.sites})

    def find(self, domain: str, site: str | None, sender: str, tags: Sequence[str]) -> list[tuple[_Rank, RouteRule]]:
        """Return the matching routes, including expired ones, most specific first. See ``match_route``."""
        domain_keys = covering_domains(domain)
        site_keys = self._all_sites if site is None else covering_sites(site) if site else []
        sender_keys = (sender, *covering_domains(sender.rpartition("@")[2])) if sender else (_NULL_SENDER,)
        matches = [
            (rank, route)
            for index, keys in zip(self._indexes, (domain_keys, site_keys, sender_keys, tags), strict=True)
            for key in keys
            for route in index.get(key, ())
            if (rank := route.rank(domain_keys, site_keys, sender_keys, tags)) is not None
        ]
        return sorted(matches, key=lambda match: match[0])


def find_route(rules: LiveRules, name: str) -> RouteRule | None:
    """Return the active route called *name*, or ``None``."""
    routes: Routes | None = rules.tables.get("routes")
    if routes is None or name not in routes.by_name:
        return None
    return next(rules.filter_active([routes.by_name[name]]), None)


def match_route(
    rules: LiveRules, domain: str, sender: str, tags: Sequence[str], site: str | None = ""
) -> RouteRule | None:
    """Return the most specific route for a message, or ``None`` if a DNS override or the default route applies.

    The recipient domain ranks first, then its site, the sender and tags. A DNS override is ranked like a route that
    matches on its domain.

    Args:
        sender: The normalized envelope sender; empty for the null sender.
        site: The domain's MX hosts, separated by commas. With ``None``, every site matches, so the result has
            ``sites`` only if an MX lookup is needed to decide.
    """
    routes: Routes | None = rules.tables.get("routes")
    for rank, route in routes.find(domain, site, sender, tags) if routes is not None else ():
        if route.expires_at is None or not route.is_expired(rules.now()):
            override = dns_override(rules, domain)
            is_overridden = override is not None and covering_domains(domain).index(override.domain) < rank[0]
            return None if is_overridden else route
    return None


def _run_test(rules: LiveRules, values: Mapping[str, Any]) -> list[RouteRule]:
    sender = values.get("sender", "unknown@sender.invalid")
    route = match_route(rules, values["domain"], sender, values.get("tags", ()), values.get("site", ""))
    return [] if route is None else [route]


def _convert_arguments(values: dict[str, Any]) -> dict[str, Any]:
    if values["name"] == DEFAULT_ROUTE:
        raise ValueError("this name is reserved for the route defined by the smarthost settings; choose another")
    return values


def _format_row(route: RouteRule) -> Row:
    conditions = (("to", route.domains), ("site", route.sites), ("from", route.senders), ("tag", route.tags))
    uses_oauth2 = route.oauth2_client_id or route.oauth2_token_file
    return {
        "mail": "; ".join(f"{label} {', '.join(values)}" for label, values in conditions if values) or "by name only",
        "hosts": ", ".join(map(str, route.addresses)) or ("direct" if route.direct else f"LMTP {route.lmtp}"),
        "provider": route.provider,
        "security": "verified" if uses_oauth2 else route.tls_level,
        "login": f"{route.username} (OAuth2)" if uses_oauth2 else route.username,
        "sender": route.replace_sender or ("signed return path" if route.signed_return_path else None),
        "fallback": route.fallback,
    }


RuleType(
    name="routes",
    rule_class=RouteRule,
    table=Routes,
    command="route",
    add_help="add a named route to smarthosts, MX hosts or an LMTP server; replaces a route with that name",
    singular_name="route",
    empty_text="no named routes",
    id_metavar="NAME",
    row=_format_row,
    convert_arguments=_convert_arguments,
    test=RuleTestCommand(
        "show the named route that a message would take; exits with 1 if none matches",
        "no named route matches; a DNS override or the default route applies",
        {
            "domain": argument("--domain", "DOMAIN", parse_domain_only, "the recipient domain", required=True),
            "site": argument("--site", "SITE", parse_site, "the domain's MX hosts, separated by commas"),
            "sender": argument("--sender", "ADDRESS", _parse_sender, "the envelope sender; <> for the null sender"),
            "tags": argument("--tag", "TAG", parse_tag, "a tag of the message; may be repeated", action="append"),
        },
        _run_test,
    ),
    extra_commands_module="mtaq.cli.rules.route",
)
