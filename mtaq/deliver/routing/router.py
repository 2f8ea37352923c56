"""Routing: select a message's route, map it to a site, then resolve the site to IP addresses when connecting.

This module handles null MX, mail loops and forbidden addresses (RFC 5321 §5.1, RFC 7505); the resolver handles the
A/AAAA fallback. Errors raise ``HostFailure``. DNS timeouts are transient and negative answers are permanent, unless the
operator configured the host.
"""

from __future__ import annotations

import random
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import groupby

from mtaq.config import Security
from mtaq.config.providers import load_smarthost_providers
from mtaq.config.smarthost import LoginSettings, OAuth2Login
from mtaq.deliver.attempt_result import AttemptResult, HostFailure
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.routing.credentials import SmarthostCredentials
from mtaq.model.address import Address
from mtaq.model.dns import MxHost
from mtaq.model.errors import NoSuchDomain, OutOfFiles, ResolverTimeout
from mtaq.model.message import OutboxMessage, Smarthost
from mtaq.model.times import utc_now
from mtaq.protocols.dns.resolver import Resolver
from mtaq.protocols.smtp.grammar import to_a_label_domain
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.types.dns_override import DnsOverride, dns_override
from mtaq.rules.types.route import (
    DEFAULT_LMTP_PORT,
    DEFAULT_ROUTE,
    LMTP_SITE_PREFIX,
    RouteRule,
    default_route,
    find_route,
    match_route,
)
from mtaq.rules.values import normalize_address, parse_host

#: Maximum MX hosts considered per domain.
MAX_HOSTS = 20
#: Maximum addresses tried per attempt.
MAX_TARGETS = 20
#: Routes are cached, because building and comparing them is slow, and identical objects need no comparison.
_ROUTE_CACHE_SIZE = 4096

#: Takes the place of the default route for a domain with a DNS override.
_OVERRIDE_RULE = RouteRule(name="", direct=True, created_at=utc_now())

_ResolvedHost = tuple[MxHost, Sequence[str]]


@dataclass(frozen=True, slots=True)
class Route:
    """The route to a site. Messages with equal routes can share connections.

    Any domain can list another's MX hosts in any order, or list hosts that the operator configured. Equality therefore
    includes the order and ``is_configured``, so that permissions and failures do not leak between routes.

    Attributes:
        site: The name shared by all domains with the same MX hosts or smarthost.
        hosts: Sorted by preference (renumbered from 0), then by name.
        port: The default port for all hosts.
        is_configured: Whether the operator named the host, which allows private addresses.
        is_smarthost: Whether the host relays for us rather than serving the recipient's domain.
        credentials: The SMTP AUTH login, if any.
        security: A TLS level that overrides the message's, if any.
        name: The name of a configured smarthost route; empty for other routes.
        provider: The name of the smarthost's preset, if any.
        max_recipients: The provider's limit per transaction, if any.
        allow_plaintext_auth: Whether the password may be sent without TLS.
        is_lmtp: Whether the server speaks LMTP.
        socket_path: The LMTP server's Unix socket, which takes the place of *hosts*.
    """

    site: str
    hosts: tuple[MxHost, ...]
    port: int
    is_configured: bool = False
    is_smarthost: bool = False
    credentials: SmarthostCredentials | OAuth2Login | None = None
    security: Security | None = field(default=None, compare=False)
    name: str = ""
    provider: str | None = None
    max_recipients: int | None = field(default=None, compare=False)
    allow_plaintext_auth: bool = False
    is_lmtp: bool = False
    socket_path: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkContext:
    """Address checks and TLS contexts for outbound connections.

    Attributes:
        is_own: Returns whether an IP address belongs to this host.
        is_private: Returns whether an IP address is not publicly routable.
        unverified_tls: Skips certificate verification.
        verified_tls: Verifies the certificate and hostname.
    """

    is_own: Callable[[str], bool]
    is_private: Callable[[str], bool]
    unverified_tls: ssl.SSLContext
    verified_tls: ssl.SSLContext


@dataclass(frozen=True, slots=True)
class Target:
    """An address to connect to, and the hostname that its certificate must match."""

    host: str
    address: str
    port: int
    is_lmtp: bool = False

    @property
    def is_socket(self) -> bool:
        """Whether ``address`` is the path of a Unix socket."""
        return self.is_lmtp and self.address.startswith("/")


class Router:
    """Resolves domains to routes and routes to addresses.

    Args:
        own_hostname: Returns the name under which this host may be a domain's backup MX.
    """

    def __init__(
        self,
        options: LiveOptions,
        *,
        resolver: Resolver,
        rules: LiveRules,
        network: NetworkContext,
        rng: random.Random,
        own_hostname: Callable[[], str] = str,
    ) -> None:
        self.options = options
        self._rules = rules
        self._resolver = resolver
        self._network = network
        self._rng = rng
        self._own_hostname = own_hostname
        self._default_options, self._default_rule = options.current, default_route(options.current)
        self._smarthost_routes: dict[str, tuple[RouteRule, Route]] = {}

    @property
    def default_rule(self) -> RouteRule:
        """The default route, as defined by the ``smarthost`` configuration options."""
        if self._default_options is not self.options.current:
            self._default_options, self._default_rule = self.options.current, default_route(self.options.current)
        return self._default_rule

    def is_smarthost_site(self, site: str) -> bool:
        """Return whether *site* has a host that any route uses as its smarthost."""
        routes, hosts = self._rules.tables.get("routes"), site.split(",")
        rules: list[RouteRule] = [self.default_rule, *(routes.by_name.values() if routes is not None else ())]
        return any(address.host in hosts for rule in rules for address in rule.addresses)

    def select(
        self, message: OutboxMessage, sender: Address | None, domain: str, site: str | None = None
    ) -> Sequence[RouteRule | None]:
        """Return the route for *message*, followed by its fallbacks. ``None`` stands for the message's own smarthost.

        Args:
            site: The result of ``find_site``. Without it, a route that matches on sites is only a candidate.

        Raises:
            HostFailure: The message names a route that does not exist.
        """
        if message.smarthost is not None:
            return (None,)
        rules, rule = self._rules, None
        # Without named routes, `route` may be a script's own property, as it could be in earlier releases.
        if message.route is not None and ("routes" in rules.tables or message.route == DEFAULT_ROUTE):
            if (rule := self._find_rule(message.route)) is None:
                text = f"there is no route named {message.route}"
                raise HostFailure(
                    AttemptResult(state="rewrite", result="error", code=451, status="4.3.5", description=text)
                )
        elif "routes" in rules.tables:
            rule = match_route(rules, domain, "" if sender is None else normalize_address(sender), message.tags, site)
        if rule is None:
            rule = _OVERRIDE_RULE if rules.tables and dns_override(rules, domain) is not None else self.default_rule
        fallback_chain = [rule]
        while (name := fallback_chain[-1].fallback) is not None:
            fallback = self._find_rule(name)
            if fallback is None or fallback in fallback_chain:
                break
            fallback_chain.append(fallback)
        return fallback_chain

    async def find_site(self, domain: str) -> str:
        """Return the site that direct delivery to *domain* would use, or an empty string if it has no mail server.

        Raises:
            HostFailure: DNS timed out.
            OutOfFiles: No file descriptor is available for the query.
        """
        try:
            return (await self.route(domain, rule=_OVERRIDE_RULE)).site
        except HostFailure as failure:
            if not failure.result.final:
                raise
            return ""  # a smarthost may still know the domain

    def _find_rule(self, name: str) -> RouteRule | None:
        return self.default_rule if name == DEFAULT_ROUTE else find_route(self._rules, name)

    async def route(self, domain: str, smarthost: Smarthost | None = None, rule: RouteRule | None = None) -> Route:
        """Return the route to *domain* (normalized as in ``Address``).

        Args:
            smarthost: The message's own smarthost, which takes precedence.
            rule: The result of ``select``; defaults to ``default_rule``.

        Raises:
            HostFailure: The domain has no mail server, or DNS timed out.
            OutOfFiles: No file descriptor is available for the query.
        """
        rule = rule or self.default_rule
        if (route := self.find_configured_route(domain, smarthost, rule)) is not None:
            return route
        return _build_mx_route(await self._lookup_mx(domain), self.options.current.delivery_port, rule.security)

    def find_configured_route(self, domain: str, smarthost: Smarthost | None, rule: RouteRule | None) -> Route | None:
        """Like ``route``, but return ``None`` if that needs the domain's MX records.

        With an SMTP sink, each domain is its own site and no DNS query is made, so tests do not depend on DNS.
        """
        if smarthost is not None:
            return _build_message_route(smarthost)
        rule = rule or self.default_rule
        if not rule.direct:
            return self._get_smarthost_route(rule)
        options, security = self.options.current, rule.security
        if options.smtp_sink_address is not None:
            return _build_sink_route(domain, options.delivery_port, security)
        if domain.startswith("["):
            address = domain[1:-1].removeprefix("IPv6:")
            return Route(address, (MxHost(0, address),), options.delivery_port, security=security)
        override = dns_override(self._rules, domain)
        return None if override is None else _build_override_route(override, options.delivery_port, security)

    def _get_smarthost_route(self, rule: RouteRule) -> Route:
        cached_entry = self._smarthost_routes.get(rule.name)
        if cached_entry is None or cached_entry[0] is not rule:
            cached_entry = self._smarthost_routes[rule.name] = rule, build_smarthost_route(rule)
        return cached_entry[1]

    async def _lookup_mx(self, domain: str) -> tuple[MxHost, ...]:
        try:
            hosts = await self._resolver.resolve_mx(to_a_label_domain(domain))
        except NoSuchDomain as error:
            if error.null_mx:
                raise HostFailure(
                    _make_dns_error_result(556, "5.1.10", f"{domain} does not accept mail (null MX)")
                ) from error
            raise HostFailure(_make_dns_error_result(550, "5.1.2", str(error))) from error
        except OutOfFiles:
            raise
        except ResolverTimeout as error:
            raise HostFailure(_make_dns_timeout_result(str(error))) from error
        except ValueError as error:
            raise HostFailure(_make_dns_error_result(550, "5.1.2", f"{domain}: {error}")) from error
        return tuple(hosts)

    async def resolve_targets(self, route: Route) -> list[Target]:
        """Return the route's addresses in MX preference order, shuffling hosts of equal preference.

        Raises:
            HostFailure: The route has no allowed address.
            OutOfFiles: No file descriptor is available for the query.
        """
        if self.options.current.smtp_sink_address is not None:
            sink = self.options.current.smtp_sink_address
            return await self._resolve(
                Route(sink, (MxHost(0, sink),), self.options.current.smtp_sink_port, is_configured=True)
            )
        if route.socket_path is not None:
            return [Target(route.site, route.socket_path, route.port, is_lmtp=True)]
        return await self._resolve(route)

    async def _resolve(self, route: Route) -> list[Target]:
        resolved_hosts: list[_ResolvedHost] = []
        timeout_error: ResolverTimeout | None = None
        timed_out_hosts: list[MxHost] = []
        resolve = self._resolver.search_addresses if route.is_configured else self._resolver.addresses
        for host in route.hosts:
            try:
                resolved_hosts.append((host, await resolve(host.name)))
            except NoSuchDomain:
                continue
            except OutOfFiles:
                raise
            except ResolverTimeout as error:
                timeout_error = error
                timed_out_hosts.append(host)
        if not resolved_hosts:
            if timeout_error is not None:
                raise HostFailure(_make_dns_timeout_result(str(timeout_error)))
            if route.is_configured:
                text = f"the configured host {route.site} does not resolve to an IP address"
                raise HostFailure(
                    AttemptResult(state="dns", result="error", code=451, status="4.4.4", description=text)
                )
            raise HostFailure(
                _make_dns_error_result(550, "5.4.4", f"no IP address found for the MX hosts of {route.site}")
            )
        if not route.is_configured and not self.options.current.delivery_allow_private:
            resolved_hosts = self._filter_allowed_hosts(route, resolved_hosts, all_resolved=timeout_error is None)
        if not route.is_configured:
            resolved_hosts = self._skip_own_backup_mx(route, resolved_hosts, timed_out_hosts)
        return self._order_targets(route, resolved_hosts)

    def _skip_own_backup_mx(
        self, route: Route, resolved_hosts: list[_ResolvedHost], timed_out_hosts: Sequence[MxHost]
    ) -> list[_ResolvedHost]:
        """Keep only the MX hosts that rank above this host's name, which behind NAT resolves to none of its IPs.

        If there are none, the name proves nothing: a relay often greets with the name of its domain's mail server.
        """
        name = self._own_hostname().lower().removesuffix(".")
        rank = next((host.preference for host in route.hosts if host.name.lower() == name), 0)
        if better_hosts := [(host, ips) for host, ips in resolved_hosts if ips and host.preference < rank]:
            return better_hosts
        if any(host.preference < rank for host in timed_out_hosts):
            raise HostFailure(_make_dns_timeout_result(f"DNS lookup timed out for some MX hosts of {route.site}"))
        return resolved_hosts

    def _filter_allowed_hosts(
        self, route: Route, resolved_hosts: list[_ResolvedHost], *, all_resolved: bool
    ) -> list[_ResolvedHost]:
        """Remove private addresses, and MX hosts that rank equal to or below this host (RFC 5321 §5.1)."""
        own_preferences = [
            host.preference for host, addresses in resolved_hosts if any(map(self._network.is_own, addresses))
        ]
        if own_preferences:
            resolved_hosts = [
                (host, addresses) for host, addresses in resolved_hosts if host.preference < min(own_preferences)
            ]
            if not resolved_hosts and all_resolved:
                raise HostFailure(
                    _make_dns_error_result(554, "5.4.6", f"mail for {route.site} loops back to this host")
                )
        is_private = self._network.is_private
        allowed_hosts: list[_ResolvedHost] = [
            (host, [ip for ip in addresses if not is_private(ip)]) for host, addresses in resolved_hosts
        ]
        if any(addresses for _, addresses in allowed_hosts):
            return allowed_hosts
        if not all_resolved:
            raise HostFailure(_make_dns_timeout_result(f"DNS lookup timed out for some MX hosts of {route.site}"))
        raise HostFailure(
            _make_dns_error_result(550, "5.4.4", f"the MX hosts of {route.site} have only private addresses")
        )

    def _order_targets(self, route: Route, resolved_hosts: list[_ResolvedHost]) -> list[Target]:
        targets = []
        for _, group in groupby(resolved_hosts, key=lambda item: item[0].preference):
            equal_preference_hosts = list(group)
            self._rng.shuffle(equal_preference_hosts)
            targets += [
                Target(host.name, ip, host.port or route.port, route.is_lmtp)
                for host, addresses in equal_preference_hosts
                for ip in addresses
            ]
        return targets[:MAX_TARGETS]


@lru_cache(maxsize=_ROUTE_CACHE_SIZE)
def _build_mx_route(hosts: tuple[MxHost, ...], port: int, security: Security | None) -> Route:
    hosts = _normalize_preferences(hosts)
    return Route(",".join(sorted(host.name for host in hosts)), hosts, port, security=security)


@lru_cache(maxsize=_ROUTE_CACHE_SIZE)
def _build_sink_route(domain: str, port: int, security: Security | None) -> Route:
    return Route(domain, (), port, security=security)


def _normalize_preferences(hosts: Sequence[MxHost]) -> tuple[MxHost, ...]:
    """Sort *hosts* and renumber their preferences so that equivalent MX sets compare equal."""
    sorted_hosts = sorted(hosts)[:MAX_HOSTS]
    ranks = {
        preference: rank for rank, preference in enumerate(dict.fromkeys(host.preference for host in sorted_hosts))
    }
    return tuple(host._replace(preference=ranks[host.preference]) for host in sorted_hosts)


def _build_override_route(override: DnsOverride, port: int, security: Security | None) -> Route:
    numbered_hosts = enumerate(override.hosts)
    hosts = tuple(MxHost(preference, host.host, host.port) for preference, host in numbered_hosts)
    site = ",".join(sorted({f"{host.name}:{host.port}" if host.port else host.name for host in hosts}))
    return Route(site, hosts, port, is_configured=True, security=security)


def build_smarthost_route(rule: RouteRule) -> Route:
    """Build the route to the smarthosts or the LMTP server of a rule, which must not specify direct delivery."""
    credentials: SmarthostCredentials | OAuth2Login | None = LoginSettings.read_from(rule).resolve()
    if rule.username is not None and rule.password is not None:
        credentials = SmarthostCredentials(rule.username, rule.password)
    if rule.lmtp is not None:
        return _build_lmtp_route(rule, rule.lmtp, credentials)
    addresses = rule.addresses
    port = addresses[0].port or 25
    return Route(
        ",".join(sorted({address.host for address in addresses})),
        tuple(
            MxHost(rank, host_address.host, None if host_address.port == port else host_address.port)
            for rank, host_address in enumerate(addresses)
        ),
        port,
        is_configured=True,
        is_smarthost=True,
        credentials=credentials,
        security=rule.tls_level,
        name=rule.name,
        provider=rule.provider,
        max_recipients=load_smarthost_providers()[rule.provider].max_recipients if rule.provider else None,
        allow_plaintext_auth=rule.allow_plaintext_auth,
    )


def _build_lmtp_route(rule: RouteRule, server: str, credentials: SmarthostCredentials | OAuth2Login | None) -> Route:
    """Build an LMTP route. It is not a smarthost: its replies concern the recipients, never an account of ours."""
    site = LMTP_SITE_PREFIX + rule.name.lower()
    route = Route(site, (), 0, is_configured=True, name=rule.name, is_lmtp=True)
    if server.startswith("/"):
        return replace(route, socket_path=server)
    host, port = parse_host(server)
    return replace(
        route,
        hosts=(MxHost(0, host),),
        port=port or DEFAULT_LMTP_PORT,
        credentials=credentials,
        security=rule.security or "opportunistic",
        allow_plaintext_auth=rule.allow_plaintext_auth,
    )


def _build_message_route(smarthost: Smarthost) -> Route:
    credentials = None
    if smarthost.username is not None and smarthost.password is not None:
        credentials = SmarthostCredentials(smarthost.username, smarthost.password)
    host, security = smarthost.hostname, smarthost.security
    return Route(
        host,
        (MxHost(0, host),),
        smarthost.port,
        is_configured=True,
        is_smarthost=True,
        credentials=credentials,
        security=security,
    )


def _make_dns_error_result(code: int, status: str, description: str) -> AttemptResult:
    return AttemptResult(state="dns", result="error", code=code, status=status, description=description, final=True)


def _make_dns_timeout_result(description: str) -> AttemptResult:
    return AttemptResult(state="dns", result="timeout", code=451, status="4.4.3", description=description)
