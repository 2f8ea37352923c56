"""Parsers for network values: IP addresses, CIDR ranges, ports, hosts and broker URLs.

Only syntax is checked. Parsers raise ``ValueError`` describing the expected format, and never echo a value that may
contain a password.
"""

from __future__ import annotations

import re
from ipaddress import ip_network
from typing import NamedTuple
from urllib.parse import SplitResult, parse_qsl, urlsplit

from mtaq.config.ranges import EVERYTHING, LOOPBACK, Network, Ranges, plain_network
from mtaq.config.values import integer, split
from mtaq.model.ip import plain_address

_port = integer(1, 65535)
_BROKER_PARAMETERS = ("cafile", "certfile", "keyfile")
_LABEL = r"[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_HOST_NAME = re.compile(rf"{_LABEL}(?:\.{_LABEL})*\.?", re.ASCII)


class HostPort(NamedTuple):
    """A hostname or IP address (without brackets) and a port."""

    host: str
    port: int


def port(text: str) -> int:
    """Parse a port number, 1-65535."""
    return _port(text)


def ports(text: str) -> tuple[int, ...]:
    """Parse ports and ranges such as ``25,2525,1024-1026``, keeping their order and dropping duplicates."""
    found: list[int] = []
    for item in split(text, ","):
        first, dash, last = (part.strip() for part in item.partition("-"))
        low, high = _port(first), _port(last if dash else first)
        if low > high:
            raise ValueError(f"port range {item!r} is reversed; expected {high}-{low}")
        found.extend(range(low, high + 1))
    return tuple(dict.fromkeys(found))


def ip_addresses(text: str) -> tuple[str, ...]:
    """Parse ``;``-separated IP addresses into canonical form (RFC 5952)."""
    return tuple(dict.fromkeys(_ip_text(item) for item in split(text, ";")))


def _ip_text(text: str) -> str:
    try:
        return str(plain_address(_without_brackets(text)))
    except ValueError:
        raise ValueError(f"{text!r} is not an IP address; expected addresses separated by ;") from None


def ranges(text: str) -> Ranges:
    """Parse ``;``-separated CIDR networks or IP addresses. An empty list matches nothing."""
    return Ranges(_network(item) for item in split(text, ";"))


def mappable_ranges(text: str) -> Ranges:
    """Like ``ranges``, but also accept the keyword ``non-loopback``."""
    return Ranges(EVERYTHING, excluding=LOOPBACK) if text == "non-loopback" else ranges(text)


def _network(text: str) -> Network:
    try:
        return plain_network(text)
    except ValueError:
        try:
            meant = ip_network(text, strict=False)
        except ValueError:
            raise ValueError(f"{text!r} is not a network; expected CIDR like 192.0.2.0/24, separated by ;") from None
        raise ValueError(f"{text!r} has host bits set; expected {meant}") from None


def host(text: str) -> str:
    """Parse a hostname or IP address, removing any brackets."""
    bare = _without_brackets(text)
    try:
        return str(plain_address(bare))
    except ValueError:
        if len(bare) > 253 or not _HOST_NAME.fullmatch(bare) or re.fullmatch("[0-9.]+", bare):
            raise ValueError(f"{text!r} is not a valid host; expected a hostname or an IP address") from None
        return bare.rstrip(".").lower()


def sink_host(text: str) -> str | None:
    """Like ``host``, but return ``None`` for an empty value or MailerQ's ``0.0.0.0``."""
    return host(text) if text not in ("", "0.0.0.0") else None  # noqa: S104 - compared with, not bound to


def smtp_name(text: str) -> str:
    """Parse a banner or EHLO name: a domain or an address literal like ``[192.0.2.1]`` (RFC 5321 §4.1.3)."""
    if text.startswith("[") and text.endswith("]"):
        tag, address = ("IPv6:", text[6:-1]) if text[1:6].lower() == "ipv6:" else ("", text[1:-1])
        try:
            found = plain_address(address)
        except ValueError:
            raise ValueError(
                f"{text!r} is not an address literal; expected [192.0.2.1] or [IPv6:2001:db8::1]"
            ) from None
        if (found.version == 6) == bool(tag):
            return f"[{tag}{found}]"
    elif len(text) <= 253 and _HOST_NAME.fullmatch(text) and not re.fullmatch("[0-9.]+", text):
        return text.rstrip(".").lower()
    raise ValueError(f"{text!r} is not a valid hostname; expected one like mail.example.com, or [192.0.2.1]")


def nameservers(text: str) -> tuple[HostPort, ...]:
    """Parse comma-separated resolver IP addresses, each with an optional port (default 53)."""
    found = []
    for item in split(text, ","):
        server = _host_port(item, default_port=53)
        try:
            found.append(HostPort(str(plain_address(server.host)), server.port))
        except ValueError:
            raise ValueError(
                f"{item!r} is not an IP address; expected one like 192.0.2.1, 192.0.2.1:5353 or [::1]:53"
            ) from None
    return tuple(found)


def listen_address(text: str) -> HostPort:
    """Parse ``[ip:]port``. The IP address defaults to loopback."""
    host_text, colon, port_text = text.rpartition(":")
    if not colon:
        return HostPort("127.0.0.1", _port(text))
    return HostPort(_ip_text(host_text), _port(port_text))


def console_ip(text: str) -> str:
    """Parse the console's listen address; ``0.0.0.0`` and ``::`` mean all interfaces."""
    try:
        return str(plain_address(_without_brackets(text)))
    except ValueError:
        raise ValueError(f"{text!r} is not an IP address; expected one like 127.0.0.1") from None


def _host_port(text: str, *, default_port: int) -> HostPort:
    bracketed = re.fullmatch(r"\[([^\]]*)\](?::([0-9]+))?", text)
    if bracketed:
        return HostPort(bracketed[1], _port(bracketed[2]) if bracketed[2] else default_port)
    if text.count(":") == 1:
        host_text, _, port_text = text.partition(":")
        return HostPort(host_text, _port(port_text))
    return HostPort(text, default_port)


def _without_brackets(text: str) -> str:
    return text[1:-1] if text.startswith("[") and text.endswith("]") else text


def broker_addresses(text: str) -> tuple[str, ...]:
    """Parse the ``amqp(s)://`` URLs of a RabbitMQ cluster's nodes, or a single ``embedded:///directory``.

    Raises:
        ValueError: The value is invalid. It is not echoed, since it may contain a password.
    """
    found = split(text, ",")
    if not found:
        raise ValueError("no address given; expected amqp://user:password@host/vhost or embedded:///directory")
    for number, address in enumerate(found, start=1):
        try:
            _check_broker_address(address)
        except ValueError as error:
            which = f"address {number} of {len(found)}: " if len(found) > 1 else ""
            raise ValueError(f"{which}{error}") from None
    if len(found) > 1 and any(address.startswith("embedded:") for address in found):
        raise ValueError(
            "the embedded queue cannot be combined with other addresses; expected one embedded:/// "
            "URL, or only amqp URLs"
        )
    if len({_but_host_and_port(address) for address in found}) > 1:
        raise ValueError(
            "cluster node URLs may differ only in host and port; expected the same credentials, vhost and parameters"
        )
    return tuple(found)


def _but_host_and_port(address: str) -> tuple[str, str, str, str]:
    parts = urlsplit(address)
    return parts.scheme, parts.netloc.rpartition("@")[0], parts.path.strip("/"), parts.query


def _check_broker_address(address: str) -> None:
    try:
        parts = urlsplit(address)
        has_port = parts.port != 0
    except ValueError:
        raise ValueError("invalid URL or port; expected amqp://user:password@host:5672/vhost") from None
    if parts.scheme == "embedded":
        _check_embedded(address, parts)
    elif parts.scheme not in ("amqp", "amqps"):
        raise ValueError("unknown scheme; expected amqp://, amqps:// or embedded:/// (encode a comma as %2C)")
    elif not parts.hostname or not has_port or "/" in parts.path[1:] or parts.fragment:
        raise ValueError("expected amqp://user:password@host:port/vhost (encode / as %2F, ? as %3F, # as %23)")
    elif any(name not in _BROKER_PARAMETERS for name, _ in parse_qsl(parts.query, keep_blank_values=True)):
        raise ValueError("unknown query parameter; expected cafile, certfile or keyfile (encode a literal ? as %3F)")


def _check_embedded(address: str, parts: SplitResult) -> None:
    if not address.startswith("embedded:///") or parts.path in ("", "/") or parts.query or parts.fragment:
        raise ValueError(
            "missing directory; expected embedded:/// and an absolute path: embedded:///var/lib/mtaq/queue"
        )


def mask_urls(text: str) -> str:
    """Mask the passwords in a list of URLs. Items that are not URLs are masked entirely."""
    return ",".join(_mask_url(item) for item in split(text, ","))


def _mask_url(text: str) -> str:
    scheme, slashes, rest = text.partition("://")
    credentials, at, place = rest.rpartition("@")
    if not slashes:
        return "***"
    user, colon, _ = credentials.partition(":")
    return f"{scheme}://{user}{colon}{'***' if colon else ''}{at}{place}"
