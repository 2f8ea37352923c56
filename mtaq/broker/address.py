"""Parse ``rabbitmq-address``.

Error messages never include the address, because it contains the password.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from mtaq.config.addresses import expand_cluster_hosts
from mtaq.model.errors import ConfigError

_KEY = "rabbitmq-address"
_DEFAULT_PORTS = {"amqp": 5672, "amqps": 5671}
_FORMAT_HINT = "expected amqp://user:password@host:port/vhost, amqps://… or embedded:///path/to/directory"


@dataclass(frozen=True, slots=True, kw_only=True)
class RabbitMQAddress:
    """The address of a RabbitMQ cluster.

    Attributes:
        nodes: The host and port of each node, in connection order; never empty.
        tls: Whether to use TLS (``amqps``).
        user: The username.
        password: Omitted from ``repr`` and ``str``.
        vhost: The virtual host.
        parameters: Query parameters for the client library (``cafile``, ``certfile``, ``keyfile``).
    """

    nodes: tuple[tuple[str, int], ...]
    tls: bool
    user: str
    password: str = field(repr=False)
    vhost: str = "/"
    parameters: tuple[tuple[str, str], ...] = ()

    def __str__(self) -> str:
        scheme = "amqps" if self.tls else "amqp"
        hosts = ",".join(f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in self.nodes)
        return f"{scheme}://{hosts}{'' if self.vhost == '/' else '/' + self.vhost}"


@dataclass(frozen=True, slots=True)
class EmbeddedAddress:
    """The absolute path of an embedded queue's directory."""

    path: Path

    def __str__(self) -> str:
        return f"embedded://{self.path}"


BrokerAddress = RabbitMQAddress | EmbeddedAddress


def parse_addresses(text: str) -> BrokerAddress:
    """Parse one address, or a comma-separated list of cluster nodes.

    The user, password and vhost are percent-decoded; commas in them must be written as ``%2C``.

    Raises:
        ConfigError: An address is invalid, or the nodes differ in more than host and port.
    """
    parts = [url for part in text.split(",") for url in expand_cluster_hosts(part.strip())]
    if parts[0].startswith("embedded:"):
        return _parse_embedded(parts)
    addresses = [_parse_node(part, position) for position, part in enumerate(parts, 1)]
    first_address = addresses[0]
    for position, other_address in enumerate(addresses[1:], 2):
        if _get_shared_settings(other_address) != _get_shared_settings(first_address):
            raise _make_address_error("cluster node URLs may differ only in host and port", position)
    return RabbitMQAddress(
        nodes=tuple(node for address in addresses for node in address.nodes),
        tls=first_address.tls,
        user=first_address.user,
        password=first_address.password,
        vhost=first_address.vhost,
        parameters=first_address.parameters,
    )


def _parse_embedded(parts: list[str]) -> EmbeddedAddress:
    if len(parts) > 1:
        raise _make_address_error("the embedded queue cannot be combined with other broker addresses", 2)
    url = _split_url(parts[0], 1)
    if url.netloc or not url.path.startswith("/") or url.query or url.fragment:
        raise _make_address_error("expected embedded:///path/to/directory, with three slashes", 1)
    return EmbeddedAddress(Path(unquote(url.path)))


def _parse_node(text: str, position: int) -> RabbitMQAddress:
    url = _split_url(text, position)
    if url.scheme not in _DEFAULT_PORTS or not url.hostname or url.fragment:
        raise _make_address_error(_FORMAT_HINT, position)
    if "/" in url.path[1:]:
        raise _make_address_error("a slash in a virtual host name must be written as %2F", position)
    return RabbitMQAddress(
        nodes=((url.hostname, _parse_port(url, position)),),
        tls=url.scheme == "amqps",
        user=unquote(url.username) if url.username is not None else "guest",
        password=unquote(url.password) if url.password is not None else "guest",
        vhost=unquote(url.path[1:]) or "/",
        parameters=tuple(parse_qsl(url.query, keep_blank_values=True)),
    )


def _split_url(text: str, position: int) -> SplitResult:
    try:
        return urlsplit(text)
    except ValueError:
        raise _make_address_error(_FORMAT_HINT, position) from None


def _parse_port(url: SplitResult, position: int) -> int:
    try:
        port = url.port
    except ValueError:
        raise _make_address_error("the port must be a number from 1 to 65535", position) from None
    if port == 0:
        raise _make_address_error("the port must be a number from 1 to 65535", position)
    return port if port is not None else _DEFAULT_PORTS[url.scheme]


def _get_shared_settings(address: RabbitMQAddress) -> tuple[object, ...]:
    return (address.tls, address.user, address.password, address.vhost, address.parameters)


def _make_address_error(problem: str, position: int) -> ConfigError:
    prefix = f"address {position}: " if position > 1 else ""
    return ConfigError(prefix + problem, key=_KEY)
