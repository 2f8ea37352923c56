"""A synchronous dnspython resolver, for libraries that require one.

Use it only in CLI commands: it blocks, and bypasses our cache and limits.
"""

from __future__ import annotations

from collections.abc import Sequence

import dns.nameserver
import dns.resolver

from mtaq.protocols.dns.resolver import read_system_nameservers


def create_blocking_resolver(nameservers: Sequence[tuple[str, int]]) -> dns.resolver.Resolver:
    """Return a resolver for the given ``(IP, port)`` pairs, or for ``/etc/resolv.conf`` if there are none."""
    resolver = dns.resolver.Resolver(configure=False)
    resolver.nameservers = [
        dns.nameserver.Do53Nameserver(*server) for server in nameservers or read_system_nameservers()
    ]
    return resolver
