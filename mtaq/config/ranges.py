"""Sets of IP networks, such as ``192.168.0.0/16;2001:db8::/32``.

Membership is tested for every connection, so results are cached. IPv4-mapped IPv6 addresses are treated as IPv4
throughout (RFC 4291 §2.5.5.2).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache
from ipaddress import (
    IPv4Address,
    IPv4Network,
    IPv6Address,
    IPv6Network,
    collapse_addresses,
    ip_network,
)

from mtaq.model.ip import parse_unmapped_ip

Network = IPv4Network | IPv6Network

LOOPBACK: tuple[Network, ...] = (ip_network("127.0.0.0/8"), ip_network("::1/128"))
ALL_NETWORKS: tuple[Network, ...] = (ip_network("0.0.0.0/0"), ip_network("::/0"))

_CACHE_SIZE = 4096
_GLOBAL_UNICAST = IPv6Network("2000::/3")


def normalize_network(text: str) -> Network:
    """Parse a network or a single address; ``::ffff:192.0.2.0/120`` becomes ``192.0.2.0/24``.

    Raises:
        ValueError: The network is invalid or has host bits set.
    """
    network = ip_network(text)
    mapped_ipv4 = network.network_address.ipv4_mapped if isinstance(network, IPv6Network) else None
    if mapped_ipv4 is not None and network.prefixlen >= 96:
        return IPv4Network((mapped_ipv4, network.prefixlen - 96))
    return network


class IpRanges:
    """An immutable set of IP addresses.

    Attributes:
        networks: The included networks.
        excluding: The excluded networks.
        contains: The membership test; false for anything that is not an IP address, such as a Unix socket peer.
    """

    __slots__ = ("contains", "excluding", "networks")

    def __init__(self, networks: Iterable[Network] = (), excluding: Iterable[Network] = ()) -> None:
        self.networks = tuple(networks)
        self.excluding = tuple(excluding)
        self.contains: Callable[[str], bool] = lru_cache(_CACHE_SIZE)(self._contains_uncached)

    def _contains_uncached(self, ip_text: str) -> bool:
        try:
            address = parse_unmapped_ip(ip_text)
        except ValueError:
            return False
        return _in_any_network(self.networks, address) and not _in_any_network(self.excluding, address)

    @property
    def covers_internet(self) -> bool:
        """Whether the set covers at least half of IPv4 or of global unicast IPv6 (RFC 4291 §2.4).

        The threshold is half because ``0.0.0.0/1`` is as dangerous as ``0.0.0.0/0``.
        """
        v4 = collapse_addresses(network for network in self.networks if isinstance(network, IPv4Network))
        v6 = collapse_addresses(network for network in self.networks if isinstance(network, IPv6Network))
        return (
            sum(network.num_addresses for network in v4) >= 2**31
            or sum(_count_global_unicast_addresses(network) for network in v6) >= _GLOBAL_UNICAST.num_addresses // 2
        )

    def __bool__(self) -> bool:
        return bool(self.networks)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, IpRanges):
            return NotImplemented
        return (self.networks, self.excluding) == (other.networks, other.excluding)

    def __hash__(self) -> int:
        return hash((self.networks, self.excluding))

    def __repr__(self) -> str:
        exclusion_suffix = f" without {';'.join(map(str, self.excluding))}" if self.excluding else ""
        return f"Ranges({';'.join(map(str, self.networks))}{exclusion_suffix})"


def _in_any_network(networks: tuple[Network, ...], address: IPv4Address | IPv6Address) -> bool:
    return any(address in network for network in networks)


def _count_global_unicast_addresses(network: IPv6Network) -> int:
    if _GLOBAL_UNICAST.subnet_of(network):
        return _GLOBAL_UNICAST.num_addresses
    return network.num_addresses if network.subnet_of(_GLOBAL_UNICAST) else 0
