"""Where does mail for a domain go? First its site, by MX; then, when a connection is opened, the addresses to try.

Null MX, loops and forbidden addresses are decided here (RFC 5321 §5.1, RFC 7505); the look-ups themselves, and the
fall-back to A and AAAA, are the resolver's. Raises ``HostFailure`` with the ending that holds for every message to
that domain; DNS that is silent is transient, DNS that says no is final unless the operator configured the host.
"""

from __future__ import annotations

import ipaddress
import random
import ssl
from base64 import b64encode
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import groupby

from mtaq.config import DeliverOptions, Security
from mtaq.deliver.ending import Ending, HostFailure
from mtaq.dns.resolver import Resolver
from mtaq.model.dns import MailHost
from mtaq.model.errors import NoSuchDomain, OutOfFiles, ResolverTimeout
from mtaq.model.message import Smarthost
from mtaq.smtp.grammar import a_label_domain
from mtaq.state.control import LiveControl
from mtaq.state.kinds.dns_override import DnsOverride, dns_override

#: MX hosts that are looked at; no honest domain has more.
MAX_HOSTS = 20
#: Addresses tried in one attempt.
MAX_TARGETS = 20
#: So many equal characters in a row are not a coincidence.
TELLING = 8

_Located = tuple[MailHost, Sequence[str]]


@dataclass(frozen=True, slots=True)
class Login:
    """User and password at a smarthost (RFC 4954)."""

    user: str
    password: str = field(repr=False)

    def is_told_by(self, text: str) -> bool:
        """Does *text* hold the password or a part of it, as it is or as it is sent (RFC 4616 §2)?"""
        password = self.password.encode()
        sent = (b64encode(secret).decode() for secret in (password, b"\0%b\0%b" % (self.user.encode(), password)))
        return any(_shares(text, secret) for secret in (self.password, *sent))


@dataclass(frozen=True, slots=True)
class Route:
    """The way to one site. Messages with equal routes can share connections.

    Anybody can write the hosts of others into his DNS, in an order of his own, and hosts that an operator named for
    somebody: what is allowed there, and what fails there, is not for the others.

    Attributes:
        site: Its name: equal for all domains with the same MX hosts (or the same smarthost).
        hosts: By preference, which counts from 0 without gaps; equal ones by name.
        port: At all of them.
        named: The operator named the host: any address of it is allowed.
        is_smarthost: The host relays for us, as opposed to being the recipient's server.
        login: Who we are there; ``None`` without a login.
        security: What is demanded there, whatever the message says; ``None`` for nothing of its own.
    """

    site: str
    hosts: tuple[MailHost, ...]
    port: int
    named: bool = False
    is_smarthost: bool = False
    login: Login | None = None
    security: Security | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Surroundings:
    """Where delivery stands among hosts.

    Attributes:
        is_own: Would a connection to this IP address end on this host?
        is_private: Is this IP address one that cannot be reached on the Internet?
        unverified: TLS without looking at the certificate.
        verified: TLS with a certificate that is valid for the host's name.
    """

    is_own: Callable[[str], bool]
    is_private: Callable[[str], bool]
    unverified: ssl.SSLContext
    verified: ssl.SSLContext


@dataclass(frozen=True, slots=True)
class Target:
    """One address to connect to, and the name its certificate must have."""

    host: str
    address: str
    port: int


class Router:
    """Finds routes.

    Attributes:
        options: May be replaced at any time.
    """

    def __init__(
        self,
        options: DeliverOptions,
        *,
        resolver: Resolver,
        control: LiveControl,
        surroundings: Surroundings,
        rng: random.Random,
    ) -> None:
        self.options = options
        self._control = control
        self._resolver = resolver
        self._surroundings = surroundings
        self._rng = rng

    async def route(self, domain: str, smarthost: Smarthost | None = None) -> Route:
        """
        Return the way to *domain* (as in an ``Address``), or to the *smarthost* that the message names.

        With a sink every domain is a site of its own and DNS is not asked: a test must not depend on it.

        Raises:
            HostFailure: It has no mail host, or DNS was silent.
            OutOfFiles: DNS could not be asked.
        """
        options = self.options
        if smarthost is None and options.smarthost is not None:
            smarthost = Smarthost(
                hostname=options.smarthost,
                port=options.smarthost_port,
                username=options.smarthost_username,
                password=options.smarthost_password,
                security=options.smarthost_security,
            )
        if smarthost is not None:
            return _to_smarthost(smarthost)
        if options.smtp_sink_address is not None:
            return Route(domain, (), options.delivery_port)
        if domain.startswith("["):
            address = domain[1:-1].removeprefix("IPv6:")
            return Route(address, (MailHost(0, address),), options.delivery_port)
        override = dns_override(self._control, domain)
        if override is not None:
            return _overridden(override, options.delivery_port)
        hosts = await self._mail_hosts(domain)
        return Route(",".join(sorted(host.name for host in hosts)), hosts, options.delivery_port)

    async def _mail_hosts(self, domain: str) -> tuple[MailHost, ...]:
        try:
            hosts = await self._resolver.mail_hosts(a_label_domain(domain))
        except NoSuchDomain as error:
            if error.null_mx:
                raise HostFailure(_dns_error(556, "5.1.10", f"{domain} takes no mail (null MX)")) from error
            raise HostFailure(_dns_error(550, "5.1.2", str(error))) from error
        except OutOfFiles:
            raise
        except ResolverTimeout as error:
            raise HostFailure(_dns_timeout(str(error))) from error
        except ValueError as error:
            raise HostFailure(_dns_error(550, "5.1.2", f"{domain}: {error}")) from error
        return _ranked(hosts)

    async def targets(self, route: Route) -> list[Target]:
        """
        Return the addresses of *route* in the order to try them: by preference, hosts of equal preference shuffled.

        Raises:
            HostFailure: There is none that may be connected to.
            OutOfFiles: DNS could not be asked.
        """
        if self.options.smtp_sink_address is not None:
            sink = self.options.smtp_sink_address
            return await self._at(Route(sink, (MailHost(0, sink),), self.options.smtp_sink_port, named=True))
        return await self._at(route)

    async def _at(self, route: Route) -> list[Target]:
        found: list[_Located] = []
        silent: ResolverTimeout | None = None
        resolve = self._resolver.search_addresses if route.named else self._resolver.addresses
        for host in route.hosts:
            try:
                found.append((host, await resolve(host.name)))
            except NoSuchDomain:
                continue
            except OutOfFiles:
                raise
            except ResolverTimeout as error:
                silent = error
        if not found:
            if silent is not None:
                raise HostFailure(_dns_timeout(str(silent)))
            if route.named:
                text = f"the configured host {route.site} does not resolve to an IP address"
                raise HostFailure(Ending(state="dns", result="error", code=451, status="4.4.4", description=text))
            raise HostFailure(_dns_error(550, "5.4.4", f"no address for the mail hosts of {route.site}"))
        if not route.named and not self.options.delivery_allow_private:
            found = self._allowed(route, found, certain=silent is None)
        return self._in_order(route, found)

    def _allowed(self, route: Route, found: list[_Located], *, certain: bool) -> list[_Located]:
        """Leave out us and everything behind us (RFC 5321 §5.1), and addresses that the Internet does not have."""
        own = [host.preference for host, addresses in found if any(map(self._surroundings.is_own, addresses))]
        if own:
            found = [(host, addresses) for host, addresses in found if host.preference < min(own)]
            if not found and certain:
                raise HostFailure(_dns_error(554, "5.4.6", f"mail for {route.site} loops back to this host"))
        is_private = self._surroundings.is_private
        allowed: list[_Located] = [(host, [ip for ip in addresses if not is_private(ip)]) for host, addresses in found]
        if any(addresses for _, addresses in allowed):
            return allowed
        if not certain:
            raise HostFailure(_dns_timeout(f"no answer about some mail hosts of {route.site}"))
        raise HostFailure(_dns_error(550, "5.4.4", f"the mail hosts of {route.site} have only private addresses"))

    def _in_order(self, route: Route, found: list[_Located]) -> list[Target]:
        targets = []
        for _, group in groupby(found, key=lambda item: item[0].preference):
            equal = list(group)
            self._rng.shuffle(equal)
            targets += [Target(host.name, ip, host.port or route.port) for host, addresses in equal for ip in addresses]
        return targets[:MAX_TARGETS]


def _ranked(hosts: Sequence[MailHost]) -> tuple[MailHost, ...]:
    """Leave only the order of *hosts*: domains differ in the numbers and in the order of equal ones."""
    ordered = sorted(hosts)[:MAX_HOSTS]
    ranks = {preference: rank for rank, preference in enumerate(dict.fromkeys(host.preference for host in ordered))}
    return tuple(host._replace(preference=ranks[host.preference]) for host in ordered)


def _overridden(override: DnsOverride, port: int) -> Route:
    named = enumerate(override.hosts)
    hosts = tuple(MailHost(preference, host.host, host.port) for preference, host in named)
    site = ",".join(sorted({f"{host.name}:{host.port}" if host.port else host.name for host in hosts}))
    return Route(site, hosts, port, named=True)


def _to_smarthost(smarthost: Smarthost) -> Route:
    login = None
    if smarthost.username is not None and smarthost.password is not None:
        login = Login(smarthost.username, smarthost.password)
    host, security = smarthost.hostname, smarthost.security
    return Route(
        host, (MailHost(0, host),), smarthost.port, named=True, is_smarthost=True, login=login, security=security
    )


def _shares(text: str, secret: str) -> bool:
    length = min(len(secret), TELLING)
    return any(secret[at : at + length] in text for at in range(len(secret) - length + 1))


def is_ip(text: str) -> bool:
    """Is *text* an IP address?"""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _dns_error(code: int, status: str, description: str) -> Ending:
    return Ending(state="dns", result="error", code=code, status=status, description=description, final=True)


def _dns_timeout(description: str) -> Ending:
    return Ending(state="dns", result="timeout", code=451, status="4.4.3", description=description)
