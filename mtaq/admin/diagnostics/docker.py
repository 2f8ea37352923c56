"""Check whether Docker's proxy turns the published SMTP port into an open relay.

The proxy accepts IPv6 connections on the host and connects to the container from the network's gateway, so mtaq cannot
tell those clients from programs on the host.
"""

from __future__ import annotations

import contextlib
import ipaddress
import sys
from collections.abc import Mapping
from pathlib import Path

from mtaq.admin.diagnostics.finding import WARNING, Finding
from mtaq.config import Settings

#: A container cannot see how its ports are published, so ``docker-compose.yml`` passes ``SMTP_PUBLISH`` in this.
PUBLISH_VARIABLE = "COMPOSE_SMTP_PUBLISH"
CONTAINER_PORT = 2525
#: The configuration keys that the check depends on.
RELAY_KEYS = (
    "smtp-port", "smtp-secure-port", "smtp-enabled", "smtp-range", "smtp-proxy", "smtp-relay", "smtp-auth",
    "smtp-auth-required", "smtp-tls-client-ca",
)  # fmt: skip


def check_published_port(
    settings: Settings, environ: Mapping[str, str], proc_net: Path = Path("/proc/net")
) -> Finding | None:
    """Return a warning if the SMTP port is published on IPv6 while Docker's gateway may relay."""
    published = environ.get(PUBLISH_VARIABLE)
    if not published:
        return None
    host, _, port = published.rpartition(":")
    if not _accepts_remote_ipv6(host):
        return None
    gateway = _find_gateway(proc_net)
    if gateway is None or not _may_relay(settings, gateway):
        return None
    return Finding(
        WARNING,
        f"possible open relay: SMTP_PUBLISH={published} publishes the port on IPv6, where any client can appear as "
        f"Docker's gateway {gateway}, which may relay",
        f"set SMTP_PUBLISH=0.0.0.0:{port} in .env, and run: docker compose up --detach",
    )


def _accepts_remote_ipv6(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host.strip("[]"))
    except ValueError:  # without an address, Docker listens on all of them
        return True
    return address.version == 6 and not address.is_loopback


def _find_gateway(proc_net: Path) -> str | None:
    """Return the address that proxied IPv6 clients have: the IPv6 gateway if there is one, or else the IPv4 one."""
    with contextlib.suppress(OSError):
        for line in (proc_net / "ipv6_route").read_text(encoding="utf-8").splitlines():
            _, prefix_length, _, _, gateway, *_ = line.split()
            if prefix_length == "00" and int(gateway, 16):
                return str(ipaddress.IPv6Address(int(gateway, 16)))
    with contextlib.suppress(OSError):
        for line in (proc_net / "route").read_text(encoding="utf-8").splitlines()[1:]:
            _, destination, gateway, *_ = line.split()
            if destination == "00000000" and int(gateway, 16):
                return str(ipaddress.IPv4Address(int(gateway, 16).to_bytes(4, sys.byteorder)))
    return None


def _may_relay(settings: Settings, ip: str) -> bool:
    """Return whether *ip* may relay without authenticating. A trusted proxy can claim any address."""
    if CONTAINER_PORT not in (*settings.listen.smtp_port, *settings.listen.smtp_secure_port):
        return False
    options = settings.receive(CONTAINER_PORT)
    is_admitted = options.smtp_range.contains(ip) or options.smtp_proxy.contains(ip)
    return options.smtp_enabled and is_admitted and options.relay == "range" and not options.smtp_auth_required
