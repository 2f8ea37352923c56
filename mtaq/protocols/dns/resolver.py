"""Resolve MX hosts, IP addresses and reverse DNS names.

Host lookups consult ``/etc/hosts`` first; raw record lookups do not. Only ``NoSuchDomain`` and ``ResolverTimeout`` are
raised, the latter for any inconclusive result.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import dns.exception
import dns.reversename

from mtaq.config import Settings
from mtaq.model.dns import DnsAnswer, DnsLookup, DnsQuery, DnsStatus, MxHost, Resolved
from mtaq.model.errors import NoSuchDomain, ResolverTimeout
from mtaq.model.ip import is_ip, parse_unmapped_ip
from mtaq.protocols.dns.answers import CachingLookup
from mtaq.protocols.dns.budget import BoundedLookup
from mtaq.protocols.dns.capacity import CONTENDED_TIMEOUT_S, QueryLimiter
from mtaq.protocols.dns.hosts import HostsFile
from mtaq.protocols.dns.query import UpstreamResolvers
from mtaq.protocols.dns.search import SearchList, read_search_list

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


def read_system_nameservers(path: Path = Path("/etc/resolv.conf")) -> tuple[tuple[str, int], ...]:
    """Return the resolvers in resolv.conf(5), defaulting to localhost like the C library."""
    # dnspython can parse this file, but that would import an HTTP client into every process.
    try:
        lines = [line.split() for line in path.read_text(errors="replace").splitlines()]
    except OSError:
        lines = []
    servers = [fields[1] for fields in lines if len(fields) > 1 and fields[0] == "nameserver" and is_ip(fields[1])]
    return tuple((server, 53) for server in servers) or (("127.0.0.1", 53),)


class Resolver:
    """A caching stub resolver; use one per process.

    Args:
        clock: A monotonic clock for cache expiry, in seconds.
    """

    def __init__(self, options: ResolverOptions | None = None, *, clock: Callable[[], float] = time.monotonic) -> None:
        options = options if options is not None else ResolverOptions()
        servers = UpstreamResolvers(
            options.nameservers or read_system_nameservers(),
            attempts=options.attempts,
            interval_s=options.interval_s,
            timeout_s=options.timeout_s,
            limiter=QueryLimiter(options.capacity, contended_timeout_s=CONTENDED_TIMEOUT_S),
            rotate=options.rotate,
            trust_ad=options.trust_ad,
        )
        self._cache = CachingLookup(servers, min_ttl_s=options.min_ttl_s, clock=clock)
        self._hosts = HostsFile(options.hosts)
        self._search_list = options.search

    async def lookup(self, query: DnsQuery) -> DnsAnswer:
        """Look up *query* in DNS, ignoring ``/etc/hosts``. Never raises.

        Invalid names are reported as nonexistent. PTR queries take a reverse name such as ``4.3.2.1.in-addr.arpa``.
        """
        return await self._cache.lookup(query)

    def bounded_lookup(self, *, timeout_s: float) -> DnsLookup:
        """Return a lookup function for one mail authentication check, limited to *timeout_s* seconds in total."""
        return BoundedLookup(self._cache.lookup, timeout_s=timeout_s).lookup

    async def resolve_mx(self, domain: str) -> Sequence[MxHost]:
        """Return the MX hosts of *domain* by preference, falling back to the domain itself (RFC 5321 §5.1).

        Hosts of equal preference keep the resolver's order. MX records that contain an IP address are skipped: they are
        invalid, and could be mistaken for an address configured by the operator.

        Raises:
            NoSuchDomain: The domain does not exist or has no MX host; ``.null_mx`` is set for a null MX (RFC 7505).
            ResolverTimeout: The lookup failed.
        """
        return list((await self.resolve_mx_with_dnssec(domain)).items)

    async def resolve_mx_with_dnssec(self, domain: str) -> Resolved[MxHost]:
        """Like ``resolve_mx``, but also report whether the answer is DNSSEC-validated."""
        domain = domain.rstrip(".").lower()
        if _canonicalize_ip(domain) is not None:
            return Resolved((MxHost(0, domain),))
        answer = await self.lookup(DnsQuery(domain, "MX"))
        if answer.status is DnsStatus.RECORDS:
            return Resolved(_extract_mx_hosts(domain, answer), answer.secure)
        if self._hosts.addresses(domain):
            return Resolved((MxHost(0, domain),))
        if answer.status is DnsStatus.FAILED:
            raise answer.to_error(f"MX lookup for {domain}")
        if answer.status is DnsStatus.NO_NAME:
            raise NoSuchDomain(f"{domain} does not exist")
        await self.addresses(domain)
        return Resolved((MxHost(0, domain),), answer.secure)

    async def addresses(self, host: str) -> Sequence[str]:
        """Return the IP addresses of *host*, IPv6 first and otherwise in the resolver's order.

        If the lookup fails for one address family, the other family's addresses are still returned.

        Raises:
            NoSuchDomain: The host has no addresses.
            ResolverTimeout: The lookup failed.
        """
        return list((await self.addresses_with_dnssec(host)).items)

    async def search_addresses(self, host: str) -> Sequence[str]:
        """Like ``addresses``, but apply the search domains. Never use this for recipient domains or MX hosts."""
        if _canonicalize_ip(host) is not None or self._hosts.addresses(host):
            return await self.addresses(host)
        failure: NoSuchDomain | ResolverTimeout = NoSuchDomain(f"{host} has no address")
        for name in self._search_list.expand(host):
            try:
                return await self.addresses(name)
            except NoSuchDomain:
                continue
            except ResolverTimeout as error:
                failure = error
        raise failure

    async def addresses_with_dnssec(self, host: str) -> Resolved[str]:
        """Like ``addresses``, but also report whether the answer is DNSSEC-validated."""
        host = host.rstrip(".").lower()
        literal_ip = _canonicalize_ip(host)
        if literal_ip is not None:
            return Resolved((literal_ip,))
        hosts_file_result = self._hosts.addresses(host)
        if hosts_file_result:
            return Resolved(_sort_ipv6_first(hosts_file_result))
        answers = await asyncio.gather(self.lookup(DnsQuery(host, "AAAA")), self.lookup(DnsQuery(host, "A")))
        ips = [ip for answer in answers for record in answer.records if (ip := _canonicalize_ip(record)) is not None]
        if ips:
            return Resolved(_sort_ipv6_first(ips), all(answer.secure for answer in answers))
        for answer in answers:
            if answer.status is DnsStatus.FAILED:
                raise answer.to_error(f"address lookup for {host}")
        raise NoSuchDomain(f"{host} has no address")

    async def reverse(self, ip: str) -> str | None:
        """Return the hostname of *ip* from ``/etc/hosts`` or its PTR record, or ``None``.

        The peer may control the record, so only valid lowercase hostnames are returned, and they prove nothing about
        its identity.
        """
        hosts_file_result = self._hosts.find_hostname(ip)
        if hosts_file_result is not None:
            return hosts_file_result
        try:
            name = dns.reversename.from_address(ip).to_text(omit_final_dot=True)
        except dns.exception.DNSException:
            return None
        answer = await self.lookup(DnsQuery(name, "PTR"))
        return next((name for name in answer.records if _HOST_NAME.fullmatch(name)), None)


def _extract_mx_hosts(domain: str, answer: DnsAnswer) -> tuple[MxHost, ...]:
    hosts = [MxHost(preference, name) for preference, name in answer.records if _is_usable_mx_name(name)]
    if hosts:
        return tuple(sorted(hosts, key=lambda host: host.preference))
    null_mx = not any(name for _, name in answer.records)
    problem = "does not accept mail (null MX)" if null_mx else "has no MX record with a valid hostname"
    raise NoSuchDomain(f"{domain} {problem}", null_mx=null_mx)


def _is_usable_mx_name(name: str) -> bool:
    """Return whether *name* is non-empty, not an IP address, and free of escaped bytes."""
    return bool(name) and "\\" not in name and _canonicalize_ip(name) is None


def _sort_ipv6_first(ips: Sequence[str]) -> tuple[str, ...]:
    return tuple(sorted(ips, key=lambda ip: ":" not in ip))


def _canonicalize_ip(text: str) -> str | None:
    """Return the canonical form of an IP address (RFC 5952, IPv4-mapped as IPv4), or ``None`` if invalid."""
    try:
        return str(parse_unmapped_ip(text))
    except ValueError:
        return None


def create_resolver(settings: Settings) -> Resolver:
    """Create a resolver from the ``dns-*`` settings."""
    dns_settings = settings.dns
    return Resolver(
        ResolverOptions(
            nameservers=tuple((server.host, server.port) for server in dns_settings.dns_nameserver),
            min_ttl_s=dns_settings.dns_min_ttl,
            timeout_s=dns_settings.dns_timeout,
            interval_s=dns_settings.dns_interval,
            attempts=dns_settings.dns_attempts,
            capacity=dns_settings.dns_capacity,
            rotate=dns_settings.dns_rotate,
            trust_ad=dns_settings.dns_trust_ad,
            search=read_search_list(os.environ),
        )
    )
