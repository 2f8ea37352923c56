"""Classify IP addresses as local to this host, internal or private.

Local addresses are read from Linux's ``/proc/net``. Without it, an address is local if it can be bound.
"""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Sequence
from pathlib import Path

Network = ipaddress.IPv4Network | ipaddress.IPv6Network
_Ip = ipaddress.IPv4Address | ipaddress.IPv6Address

_FIB_LOCAL = re.compile(r"\|-- ([\d.]+)((?:\n +/\d+ .*)+)")
_FIB_LOCAL_PREFIX = re.compile(r"/(\d+) host LOCAL")
_NAT64_NETWORK = ipaddress.IPv6Network("64:ff9b::/96")
#: The only allocated range (RFC 4291 §2.4). Other ranges can embed IPv4 addresses (RFC 4291 §2.5.5.1, RFC 8215).
_GLOBAL_UNICAST = ipaddress.IPv6Network("2000::/3")
_LAN_NETWORKS = tuple(map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")))


def local_networks(proc_net: Path = Path("/proc/net")) -> tuple[Network, ...]:
    """Return this host's IP addresses (as /32 or /128), plus any networks routed entirely to this host.

    They are read from the LOCAL routes in ``fib_trie`` and from ``if_inet6``; the result is empty if those files are
    missing.
    """
    return tuple(sorted(_read_local_ipv4_networks(proc_net), key=str)) + tuple(
        sorted(_read_local_ipv6_networks(proc_net), key=str)
    )


def is_local_ip(ip: str, networks: Sequence[Network] | None = None) -> bool:
    """Return whether a connection to *ip* would reach this host.

    Args:
        networks: A cached result of ``local_networks``, or ``None`` to read it now.
    """
    address = _parse_and_unwrap(ip)
    if address.is_loopback or address.is_unspecified:
        return True
    if networks is None:
        networks = local_networks()
    return any(address in network for network in networks) if networks else can_bind(str(address))


def is_internal(ip: str) -> bool:
    """Return whether *ip* is a loopback, link-local or LAN address (RFC 1918, RFC 4193)."""
    address = ipaddress.ip_address(ip)
    return address.is_loopback or address.is_link_local or any(address in network for network in _LAN_NETWORKS)


def is_private(ip: str) -> bool:
    """Return whether *ip* is loopback, private, link-local, shared, reserved or multicast.

    IPv4-mapped, 6to4 and NAT64 addresses are classified by their embedded IPv4 address.
    """
    address = _parse_and_unwrap(ip)
    if isinstance(address, ipaddress.IPv6Address) and address not in _GLOBAL_UNICAST:
        return True
    return not address.is_global or address.is_multicast


def can_bind(ip: str) -> bool:
    """Return whether *ip* can currently be used as a source IP."""
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as sock:
            sock.bind((ip, 0))
    except OSError:
        return False
    return True


def _read_local_ipv4_networks(proc_net: Path) -> set[Network]:
    networks: set[Network] = set()
    for address, lines in _FIB_LOCAL.findall(_read_or_empty(proc_net / "fib_trie")):
        for prefix in _FIB_LOCAL_PREFIX.findall(lines):
            networks.add(ipaddress.IPv4Network(f"{address}/{prefix}"))
    return networks


def _read_local_ipv6_networks(proc_net: Path) -> set[Network]:
    rows = (line.split() for line in _read_or_empty(proc_net / "if_inet6").splitlines())
    return {ipaddress.IPv6Network((bytes.fromhex(line[0]), 128)) for line in rows if line}


def _read_or_empty(path: Path) -> str:
    try:
        return path.read_text("ascii")
    except OSError:
        return ""


def _parse_and_unwrap(ip: str) -> _Ip:
    address = ipaddress.ip_address(ip)
    if isinstance(address, ipaddress.IPv4Address):
        return address
    if address in _NAT64_NETWORK:
        return ipaddress.IPv4Address(address.packed[12:])
    return address.ipv4_mapped or address.sixtofour or address


def list_host_ips(proc_net: Path = Path("/proc/net")) -> list[str]:
    """Return this host's possible source IPs, excluding loopback and link-local addresses."""
    host_addresses = [network[0] for network in local_networks(proc_net) if network.num_addresses == 1]
    return [str(ip) for ip in host_addresses if not ip.is_loopback and not ip.is_link_local]
