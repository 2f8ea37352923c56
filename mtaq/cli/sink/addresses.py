"""Parse the sink's listening addresses and address ranges, as written in options and scripts.

Invalid input raises ``ValueError`` with a message for the user.
"""

from __future__ import annotations

import ipaddress
from typing import NamedTuple

from mtaq.config.values import integer

ADDRESS_FORMAT = "IP:PORT, or 127.0.0.2-9:PORT for several"

_parse_port = integer(0, 65_535)


class SinkAddress(NamedTuple):
    """An IP address and port that the sink listens on."""

    ip: str
    port: int


def parse_listen_addresses(text: str) -> list[SinkAddress]:
    """Parse ``127.0.0.1:2526``, ``[::1]:2526`` or the range ``127.0.0.2-9:2526``.

    Raises:
        ValueError: *text* has none of these formats.
    """
    ip_range, _, port = text.rpartition(":")
    try:
        first, last = _parse_ip_range(ip_range)
        return [SinkAddress(str(first + offset), _parse_port(port)) for offset in range(int(last) - int(first) + 1)]
    except ValueError as error:
        raise ValueError(f"{text!r}: expected {ADDRESS_FORMAT}") from error


class SinkAddressRange(NamedTuple):
    """An inclusive range of IP addresses, with a port or ``None`` for any port."""

    first: ipaddress.IPv4Address | ipaddress.IPv6Address
    last: ipaddress.IPv4Address | ipaddress.IPv6Address
    port: int | None

    def __contains__(self, item: object) -> bool:
        if not isinstance(item, SinkAddress) or self.port not in (None, item.port):
            return False
        ip = ipaddress.ip_address(item.ip)
        return ip.version == self.first.version and int(self.first) <= int(ip) <= int(self.last)

    @classmethod
    def parse(cls, text: str) -> SinkAddressRange:
        """Parse an IP address or range, with an optional port.

        Raises:
            ValueError: *text* is invalid.
        """
        try:
            if "-" not in text:
                ip = ipaddress.ip_address(text.strip("[]"))
                return cls(ip, ip, None)
        except ValueError:
            pass  # the address may include a port
        ip_range, colon, port = text.rpartition(":")
        try:
            return cls(*_parse_ip_range(ip_range if colon else text), _parse_port(port) if colon else None)
        except ValueError as error:
            raise ValueError(f"{text!r}: expected IP, IP:PORT or 127.0.0.2-9") from error


def _parse_ip_range(
    text: str,
) -> tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, ipaddress.IPv4Address | ipaddress.IPv6Address]:
    """Parse a single IP address, or an IPv4 range such as ``127.0.0.2-9``, into its first and last address."""
    start, dash, end = text.partition("-")
    first = ipaddress.ip_address(start.removeprefix("[").removesuffix("]"))
    if not dash:
        return first, first
    last = ipaddress.IPv4Address(f"{start.rpartition('.')[0]}.{end}")
    if last < ipaddress.IPv4Address(start):
        raise ValueError("the range ends before it starts")
    return first, last
