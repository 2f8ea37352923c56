"""Resolve MX hosts, IP addresses and reverse DNS names.

Host lookups consult ``/etc/hosts`` first; raw record lookups do not. Only ``NoSuchDomain`` and ``ResolverTimeout`` are
raised, the latter for any inconclusive result.
"""

from __future__ import annotations

import asyncio
import ipaddress
import os
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import dns.exception
import dns.reversename

from mtaq.config import Settings
from mtaq.dns.answers import Answers
from mtaq.dns.hosts import HostsFile
from mtaq.dns.inquiry import Inquiry
from mtaq.dns.question import NameServers
from mtaq.dns.search import SearchList, read_search_list
from mtaq.dns.turns import PATIENCE_S, Turns
from mtaq.model.dns import Ask, DnsAnswer, Found, Located, MailHost, Question
from mtaq.model.errors import NoSuchDomain, ResolverTimeout
from mtaq.model.ip import plain_address

_HOST_NAME = re.compile(r"(?=.{1,253}$)[a-z0-9_]([a-z0-9_-]*[a-z0-9_])?(\.[a-z0-9_]([a-z0-9_-]*[a-z0-9_])?)*", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class ResolverOptions:
    """The ``dns-*`` options.

    Attributes:
        nameservers: ``(IP address, port)`` pairs; empty to use ``/etc/resolv.conf``.
        min_ttl_s: The minimum cache time; 0 uses the published TTL.
        timeout_s: The timeout for a lookup, including retries.
        interval_s: The delay before a query is resent.
        attempts: The maximum number of queries per lookup.
        capacity: The maximum number of queries in flight.
        rotate: Whether to start each lookup with the next server.
        trust_ad: Whether to trust the resolvers' DNSSEC validation.
        hosts: The path of the hosts file.
        search: The search domains for configured hostnames.
    """

    nameservers: tuple[tuple[str, int], ...] = ()
    min_ttl_s: int = 60
    timeout_s: float = 60.0
    interval_s: float = 3.0
    attempts: int = 5
    capacity: int = 100
    rotate: bool = True
    trust_ad: bool = False
    hosts: Path = Path("/etc/hosts")
    search: SearchList = field(default_factory=SearchList)


def system_nameservers(path: Path = Path("/etc/resolv.conf")) -> tuple[tuple[str, int], ...]:
    """Return the resolvers in resolv.conf(5), defaulting to localhost like the C library."""
    # dnspython can parse this file, but that would import an HTTP client into every process.
    try:
        lines = [line.split() for line in path.read_text(errors="replace").splitlines()]
    except OSError:
        lines = []
    named = [words[1] for words in lines if len(words) > 1 and words[0] == "nameserver" and _is_ip(words[1])]
    return tuple((server, 53) for server in named) or (("127.0.0.1", 53),)


def _is_ip(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


class Resolver:
    """A caching stub resolver; use one per process.

    Args:
        clock: A monotonic clock for cache expiry, in seconds.
    """

    def __init__(self, options: ResolverOptions | None = None, *, clock: Callable[[], float] = time.monotonic) -> None:
        options = options if options is not None else ResolverOptions()
        servers = NameServers(
            options.nameservers or system_nameservers(),
            attempts=options.attempts,
            interval_s=options.interval_s,
            timeout_s=options.timeout_s,
            turns=Turns(options.capacity, patience_s=PATIENCE_S),
            rotate=options.rotate,
            trust_ad=options.trust_ad,
        )
        self._answers = Answers(servers, min_ttl_s=options.min_ttl_s, clock=clock)
        self._hosts = HostsFile(options.hosts)
        self._search = options.search

    async def ask(self, question: Question) -> DnsAnswer:
        """Look up *query* in DNS, ignoring ``/etc/hosts``. Never raises.

        Invalid names are reported as nonexistent. PTR queries take a reverse name such as ``4.3.2.1.in-addr.arpa``.
        """
        return await self._answers.ask(question)

    def inquiry(self, *, timeout_s: float) -> Ask:
        """Return a lookup function for one check, whose queries share a deadline *timeout_s* from now."""
        return Inquiry(self._answers.ask, timeout_s=timeout_s).ask

    async def mail_hosts(self, domain: str) -> Sequence[MailHost]:
        """Return the MX hosts of *domain* by preference, falling back to the domain itself (RFC 5321 §5.1).

        Hosts of equal preference keep the resolver's order. MX records that contain an IP address are skipped: they are
        invalid, and could be mistaken for an address configured by the operator.

        Raises:
            NoSuchDomain: The domain does not exist or has no MX host; ``.null_mx`` is set for a null MX (RFC 7505).
            ResolverTimeout: The lookup failed.
        """
        return list((await self.locate_mail_hosts(domain)).found)

    async def locate_mail_hosts(self, domain: str) -> Located[MailHost]:
        """Like ``resolve_mx``, but also report whether the answer is DNSSEC-validated."""
        domain = domain.rstrip(".").lower()
        if _ip(domain) is not None:
            return Located((MailHost(0, domain),))
        answer = await self.ask(Question(domain, "MX"))
        if answer.found is Found.RECORDS:
            return Located(_mail_hosts(domain, answer), answer.secure)
        if self._hosts.addresses(domain):
            return Located((MailHost(0, domain),))
        if answer.found is Found.FAILED:
            raise answer.failure(f"MX of {domain}")
        if answer.found is Found.NO_NAME:
            raise NoSuchDomain(f"{domain} does not exist")
        await self.addresses(domain)
        return Located((MailHost(0, domain),), answer.secure)

    async def addresses(self, host: str) -> Sequence[str]:
        """Return the IP addresses of *host*, IPv6 first and otherwise in the resolver's order.

        If the lookup fails for one address family, the other family's addresses are still returned.

        Raises:
            NoSuchDomain: The host has no addresses.
            ResolverTimeout: The lookup failed.
        """
        return list((await self.locate_addresses(host)).found)

    async def search_addresses(self, host: str) -> Sequence[str]:
        """Like ``addresses``, but apply the search domains. Never use this for recipient domains or MX hosts."""
        if _ip(host) is not None or self._hosts.addresses(host):
            return await self.addresses(host)
        failure: NoSuchDomain | ResolverTimeout = NoSuchDomain(f"{host} has no address")
        for name in self._search.expand(host):
            try:
                return await self.addresses(name)
            except NoSuchDomain:
                continue
            except ResolverTimeout as error:
                failure = error
        raise failure

    async def locate_addresses(self, host: str) -> Located[str]:
        """Like ``addresses``, but also report whether the answer is DNSSEC-validated."""
        host = host.rstrip(".").lower()
        itself = _ip(host)
        if itself is not None:
            return Located((itself,))
        listed = self._hosts.addresses(host)
        if listed:
            return Located(_ipv6_first(listed))
        answers = await asyncio.gather(self.ask(Question(host, "AAAA")), self.ask(Question(host, "A")))
        found = [ip for answer in answers for record in answer.records if (ip := _ip(record)) is not None]
        if found:
            return Located(_ipv6_first(found), all(answer.secure for answer in answers))
        for answer in answers:
            if answer.found is Found.FAILED:
                raise answer.failure(f"addresses of {host}")
        raise NoSuchDomain(f"{host} has no address")

    async def reverse(self, ip: str) -> str | None:
        """Return the hostname of *ip* from ``/etc/hosts`` or its PTR record, or ``None``.

        The peer may control the record, so only valid lowercase hostnames are returned, and they prove nothing about
        its identity.
        """
        listed = self._hosts.name_of(ip)
        if listed is not None:
            return listed
        try:
            name = dns.reversename.from_address(ip).to_text(omit_final_dot=True)
        except dns.exception.DNSException:
            return None
        answer = await self.ask(Question(name, "PTR"))
        return next((name for name in answer.records if _HOST_NAME.fullmatch(name)), None)


def _mail_hosts(domain: str, answer: DnsAnswer) -> tuple[MailHost, ...]:
    named = [MailHost(preference, name) for preference, name in answer.records if _can_be_host(name)]
    if named:
        return tuple(sorted(named, key=lambda host: host.preference))
    null_mx = not any(name for _, name in answer.records)
    problem = "does not accept mail (null MX)" if null_mx else "has no MX record with a valid hostname"
    raise NoSuchDomain(f"{domain} {problem}", null_mx=null_mx)


def _can_be_host(name: str) -> bool:
    """Return whether *name* is non-empty, not an IP address, and free of escaped bytes."""
    return bool(name) and "\\" not in name and _ip(name) is None


def _ipv6_first(ips: Sequence[str]) -> tuple[str, ...]:
    return tuple(sorted(ips, key=lambda ip: ":" not in ip))


def _ip(text: str) -> str | None:
    """Return the canonical form of an IP address (RFC 5952, IPv4-mapped as IPv4), or ``None`` if invalid."""
    try:
        return str(plain_address(text))
    except ValueError:
        return None


def resolver_for(settings: Settings) -> Resolver:
    """Create a resolver from the ``dns-*`` settings."""
    dns = settings.dns
    return Resolver(
        ResolverOptions(
            nameservers=tuple((server.host, server.port) for server in dns.dns_nameserver),
            min_ttl_s=dns.dns_min_ttl,
            timeout_s=dns.dns_timeout,
            interval_s=dns.dns_interval,
            attempts=dns.dns_attempts,
            capacity=dns.dns_capacity,
            rotate=dns.dns_rotate,
            trust_ad=dns.dns_trust_ad,
            search=read_search_list(os.environ),
        )
    )
