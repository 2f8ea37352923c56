"""Client identity for limits: an IPv4 address, or an IPv6 /64, the usual customer allocation (RFC 6177 §2)."""

from __future__ import annotations

from functools import lru_cache
from ipaddress import IPv4Address

from mtaq.model.ip import parse_unmapped_ip

#: This prefix is multicast in IPv6, so IPv4 and IPv6 keys cannot collide.
_IPV4_PREFIX = b"\xff\xff\xff\xff"


@lru_cache(maxsize=16384)
def client_key(ip: str) -> bytes:
    """Return an 8-byte key shared by all addresses of a client. IPv4-mapped addresses count as IPv4.

    Raises:
        ValueError: *ip* is not an IP address.
    """
    address = parse_unmapped_ip(ip)
    return _IPV4_PREFIX + address.packed if isinstance(address, IPv4Address) else address.packed[:8]
