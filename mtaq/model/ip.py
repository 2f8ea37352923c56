"""IP address normalization."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address, ip_address


def parse_unmapped_ip(ip: str | IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    """Parse *ip*, converting an IPv4-mapped IPv6 address to IPv4 (RFC 4291 §2.5.5.2).

    Raises:
        ValueError: *ip* is not an IP address.
    """
    address = ip_address(ip)
    mapped_ipv4 = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return mapped_ipv4 or address


def is_ip(text: str) -> bool:
    """Return whether *text* is an IP address."""
    try:
        ip_address(text)
    except ValueError:
        return False
    return True
