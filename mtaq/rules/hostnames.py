"""Hostnames of local IPs: configured, looked up by reverse DNS at startup, or the system hostname."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Sequence

from mtaq.model.errors import ResolverError
from mtaq.protocols.dns.resolver import Resolver
from mtaq.rules.state import State


class Hostnames:
    """The hostname to use for each local IP."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._system_hostname = socket.getfqdn()
        self._reverse_names: dict[str, str] = {}

    async def resolve(self, ips: Sequence[str], resolver: Resolver) -> None:
        """Look up the reverse DNS names of *ips*. IPs without one use the system hostname."""

        async def resolve_one(ip: str) -> None:
            with contextlib.suppress(ResolverError):
                name = await resolver.reverse(ip)
                if name:
                    self._reverse_names[ip] = name

        await asyncio.gather(*(resolve_one(ip) for ip in ips))

    def configured_name(self, local_ip: str) -> str | None:
        """Return the EHLO name configured for *local_ip*, or ``None``."""
        return self._state.ehlo_name(local_ip)

    def resolved_name(self, local_ip: str) -> str:
        """Return the reverse DNS name of *local_ip*, falling back to the system hostname."""
        return self._reverse_names.get(local_ip, self._system_hostname)
