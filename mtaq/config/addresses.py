"""Parsers for network values: IP addresses, CIDR ranges, ports, hosts and broker URLs.

Only syntax is checked. Parsers raise ``ValueError`` describing the expected format, and never echo a value that may
contain a password.
"""

from __future__ import annotations

import re
from ipaddress import ip_network
from typing import NamedTuple
from urllib.parse import SplitResult, parse_qsl, urlsplit

from mtaq.config.ranges import ALL_NETWORKS, LOOPBACK, IpRanges, Network, normalize_network
from mtaq.config.values import integer, split_list
from mtaq.model.ip import parse_unmapped_ip

parse_port = integer(1, 65535)
_BROKER_PARAMETERS = ("cafile", "certfile", "keyfile")
_BROKER_URL_PARTS = re.compile(r"(amqps?://(?:[^/?#]*@)?)([^/?#@]*)([/?#].*|)")
_LABEL = r"[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_HOST_NAME = re.compile(rf"{_LABEL}(?:\.{_LABEL})*\.?", re.ASCII)


class HostPort(NamedTuple):
    """A hostname or IP address (without brackets) and a port."""

    host: str
    port: int


def parse_ports(text: str) -> tuple[int, ...]:
    """Parse ports and ranges such as ``25,2525,1024-1026``, keeping their order and dropping duplicates."""
    ports: list[int] = []
    for item in split_list(text, ","):
        first_port, dash, last_port = (part.strip() for part in item.partition("-"))
        low, high = parse_port(first_port), parse_port(last_port if dash else first_port)
        if low > high:
            raise ValueError(f"port range {item!r} is reversed; expected {high}-{low}")
        ports.extend(range(low, high + 1))
    return tuple(dict.fromkeys(ports))


def parse_ip_addresses(text: str) -> tuple[str, ...]:
    """Parse ``;``-separated IP addresses into canonical form (RFC 5952)."""
    return tuple(dict.fromkeys(_parse_ip(item) for item in split_list(text, ";")))


def _parse_ip(text: str) -> str:
    try:
        return str(parse_unmapped_ip(_strip_brackets(text)))
    except ValueError:
        raise ValueError(f"{text!r} is not an IP address; expected semicolon-separated addresses") from None


def parse_ranges(text: str) -> IpRanges:
    """Parse ``;``-separated CIDR networks or IP addresses. An empty list matches nothing."""
    return IpRanges(_parse_network(item) for item in split_list(text, ";"))


def parse_mappable_ranges(text: str) -> IpRanges:
    """Like ``parse_ranges``, but also accept the keyword ``non-loopback``."""
    return IpRanges(ALL_NETWORKS, excluding=LOOPBACK) if text == "non-loopback" else parse_ranges(text)


def _parse_network(text: str) -> Network:
    try:
        return normalize_network(text)
    except ValueError:
        try:
            suggestion = ip_network(text, strict=False)
        except ValueError:
            raise ValueError(f"{text!r} is not a network; expected CIDR like 192.0.2.0/24, separated by ';'") from None
        raise ValueError(f"{text!r} has host bits set; expected {suggestion}") from None


def parse_host_or_ip(text: str) -> str:
    """Parse a hostname or IP address, removing any brackets."""
    unbracketed_text = _strip_brackets(text)
    try:
        return str(parse_unmapped_ip(unbracketed_text))
    except ValueError:
        if (
            len(unbracketed_text) > 253
            or not _HOST_NAME.fullmatch(unbracketed_text)
            or re.fullmatch("[0-9.]+", unbracketed_text)
        ):
            raise ValueError(f"{text!r} is not a valid host; expected a hostname or an IP address") from None
        return unbracketed_text.rstrip(".").lower()


def parse_sink_host(text: str) -> str | None:
    """Like ``parse_host_or_ip``, but return ``None`` for an empty value or MailerQ's ``0.0.0.0``."""
    return parse_host_or_ip(text) if text not in ("", "0.0.0.0") else None  # noqa: S104 - compared with, not bound to


def parse_smtp_name(text: str) -> str:
    """Parse a banner or EHLO name: a domain or an address literal like ``[192.0.2.1]`` (RFC 5321 §4.1.3)."""
    if text.startswith("[") and text.endswith("]"):
        tag, address = ("IPv6:", text[6:-1]) if text[1:6].lower() == "ipv6:" else ("", text[1:-1])
        try:
            ip = parse_unmapped_ip(address)
        except ValueError:
            raise ValueError(
                f"{text!r} is not an address literal; expected [192.0.2.1] or [IPv6:2001:db8::1]"
            ) from None
        if (ip.version == 6) == bool(tag):
            return f"[{tag}{ip}]"
    elif len(text) <= 253 and _HOST_NAME.fullmatch(text) and not re.fullmatch("[0-9.]+", text):
        return text.rstrip(".").lower()
    raise ValueError(f"{text!r} is not a valid hostname; expected one like mail.example.com, or [192.0.2.1]")


def parse_nameservers(text: str) -> tuple[HostPort, ...]:
    """Parse comma-separated resolver IP addresses, each with an optional port (default 53)."""
    servers = []
    for item in split_list(text, ","):
        server = _parse_host_port(item, default_port=53)
        try:
            servers.append(HostPort(str(parse_unmapped_ip(server.host)), server.port))
        except ValueError:
            raise ValueError(
                f"{item!r} is not an IP address; expected one like 192.0.2.1, 192.0.2.1:5353 or [::1]:53"
            ) from None
    return tuple(servers)


def listen_address(text: str) -> HostPort:
    """Parse ``[ip:]port``. The IP address defaults to loopback."""
    host_text, colon, port_text = text.rpartition(":")
    if not colon:
        return HostPort("127.0.0.1", parse_port(text))
    return HostPort(_parse_ip(host_text), parse_port(port_text))


def parse_metrics_address(text: str) -> HostPort:
    """Like ``listen_address``, but the IP address may be ``*``, for all IPv4 and IPv6 addresses."""
    return HostPort("*", parse_port(text[2:])) if text.startswith("*:") else listen_address(text)


def parse_console_ip(text: str) -> str:
    """Parse the console's listen address; ``0.0.0.0`` and ``::`` mean all of one IP version, and ``*`` all of both."""
    if text == "*":
        return text
    try:
        return str(parse_unmapped_ip(_strip_brackets(text)))
    except ValueError:
        raise ValueError(f"{text!r} is not an IP address; expected one like 127.0.0.1") from None


def _parse_host_port(text: str, *, default_port: int) -> HostPort:
    bracket_match = re.fullmatch(r"\[([^\]]*)\](?::([0-9]+))?", text)
    if bracket_match:
        return HostPort(bracket_match[1], parse_port(bracket_match[2]) if bracket_match[2] else default_port)
    if text.count(":") == 1:
        host_text, _, port_text = text.partition(":")
        return HostPort(host_text, parse_port(port_text))
    return HostPort(text, default_port)


def _strip_brackets(text: str) -> str:
    return text[1:-1] if text.startswith("[") and text.endswith("]") else text


def parse_broker_addresses(text: str) -> tuple[str, ...]:
    """Parse the ``amqp(s)://`` URLs of a RabbitMQ cluster's nodes, or a single ``embedded:///directory``.

    Raises:
        ValueError: The value is invalid. It is not echoed, since it may contain a password.
    """
    urls = [url for item in split_list(text, ",") for url in expand_cluster_hosts(item)]
    if not urls:
        raise ValueError("no address given; expected amqp://user:password@host/vhost or embedded:///directory")
    for position, address in enumerate(urls, start=1):
        try:
            _check_broker_address(address)
        except ValueError as error:
            prefix = f"address {position} of {len(urls)}: " if len(urls) > 1 else ""
            raise ValueError(f"{prefix}{error}") from None
    if len(urls) > 1 and any(address.startswith("embedded:") for address in urls):
        raise ValueError(
            "the embedded queue cannot be combined with other broker addresses; expected one embedded:/// "
            "URL, or only amqp URLs"
        )
    if len({_get_shared_url_parts(address) for address in urls}) > 1:
        raise ValueError(
            "cluster node URLs may differ only in host and port; expected the same credentials, vhost and parameters"
        )
    return tuple(urls)


def expand_cluster_hosts(url: str) -> list[str]:
    """Expand MailerQ's short cluster syntax, ``amqp://user:password@host1;host2/vhost``, to one URL per node."""
    match = _BROKER_URL_PARTS.fullmatch(url)
    return [url] if match is None else [f"{match[1]}{host.strip()}{match[3]}" for host in match[2].split(";")]


def _get_shared_url_parts(address: str) -> tuple[str, str, str, str]:
    parts = urlsplit(address)
    return parts.scheme, parts.netloc.rpartition("@")[0], parts.path.strip("/"), parts.query


def _check_broker_address(address: str) -> None:
    try:
        parts = urlsplit(address)
        is_port_valid = parts.port != 0
    except ValueError:
        raise ValueError("invalid URL or port; expected amqp://user:password@host:5672/vhost") from None
    if parts.scheme == "embedded":
        _check_embedded(address, parts)
    elif parts.scheme not in ("amqp", "amqps"):
        raise ValueError("unknown scheme; expected amqp://, amqps:// or embedded:/// (encode a comma as %2C)")
    elif not parts.hostname or not is_port_valid or "/" in parts.path[1:] or parts.fragment:
        raise ValueError("expected amqp://user:password@host:port/vhost (encode / as %2F, ? as %3F, # as %23)")
    elif any(name not in _BROKER_PARAMETERS for name, _ in parse_qsl(parts.query, keep_blank_values=True)):
        raise ValueError("unknown query parameter; expected cafile, certfile or keyfile (encode a literal ? as %3F)")


def _check_embedded(address: str, parts: SplitResult) -> None:
    if not address.startswith("embedded:///") or parts.path in ("", "/") or parts.query or parts.fragment:
        raise ValueError("missing directory; expected an absolute path, as in embedded:///var/lib/mtaq/queue")


def mask_urls(text: str) -> str:
    """Mask the passwords in a list of URLs. Items that are not URLs are masked entirely."""
    return ",".join(mask_url(item) for item in split_list(text, ","))


def mask_url(text: str) -> str:
    """Mask the password in a URL, or all of *text* if it is not a URL."""
    scheme, slashes, rest = text.partition("://")
    credentials, at_sign, location = rest.rpartition("@")
    if not slashes:
        return "***"
    user, colon, _ = credentials.partition(":")
    return f"{scheme}://{user}{colon}{'***' if colon else ''}{at_sign}{location}"
