"""Listening sockets, bound before privileges are dropped and inherited by the workers.

Listening starts only when a worker is ready; until then, clients are refused and retry or use another MX. Failures
raise ``OSError`` with a message for the operator, and leave no sockets open.
"""

from __future__ import annotations

import errno
import ipaddress
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Self

#: Binding to all interfaces is the intended default; `smtp-range` controls access.
ALL_ADDRESSES = ("0.0.0.0", "::")  # noqa: S104 - see above
#: Connections the kernel holds until they are accepted; it caps this at ``net.core.somaxconn``.
BACKLOG = 1024


class _FastAcceptSocket(socket.socket):
    """A socket with integer family and type, which avoids five enum conversions per accepted connection."""

    family: Any = socket.SocketType.family
    type: Any = socket.SocketType.type
    _accept: Callable[[], tuple[int, Any]]

    def accept(self) -> tuple[socket.socket, Any]:
        fd, address = self._accept()
        return _FastAcceptSocket(self.family, self.type, self.proto, fd), address


@dataclass(frozen=True, slots=True)
class Listener:
    """A listening socket.

    Attributes:
        ip: The bound address; ``0.0.0.0`` or ``::`` for all interfaces.
        implicit_tls: Whether connections start with a TLS handshake (RFC 8314 §3.3).
    """

    sock: socket.socket
    ip: str
    port: int
    implicit_tls: bool = False

    @classmethod
    def from_fd(cls, fd: int, *, implicit_tls: bool = False) -> Self:
        """Adopt the inherited socket *fd* and make it non-inheritable. Raises ``OSError`` if it is not a socket."""
        sock = _FastAcceptSocket(fileno=fd)
        sock.set_inheritable(False)
        return cls._from_socket(sock, implicit_tls)

    @classmethod
    def _from_socket(cls, sock: socket.socket, implicit_tls: bool) -> Self:
        sock.setblocking(False)
        local_address = sock.getsockname()
        return cls(sock, local_address[0], local_address[1], implicit_tls)

    def listen(self) -> None:
        """Start listening; harmless if another process sharing the socket already has.

        Raises:
            OSError: Another program has taken the address.
        """
        try:
            self.sock.listen(BACKLOG)
        except OSError as error:
            raise _make_listen_error(error, self.ip, self.port) from error

    def __str__(self) -> str:
        return _format_endpoint(self.ip, self.port)


def listen(ips: Sequence[str], ports: Sequence[int], *, implicit_tls: bool = False) -> list[Listener]:
    """Like ``bind``, but start listening immediately."""
    listeners = bind(ips, ports, implicit_tls=implicit_tls)
    try:
        for listener in listeners:
            listener.listen()
    except OSError:
        for listener in listeners:
            listener.sock.close()
        raise
    return listeners


def bind(ips: Sequence[str], ports: Sequence[int], *, implicit_tls: bool = False) -> list[Listener]:
    """Bind a socket for each combination of port and IP address. No *ips*, or ``*``, means all interfaces.

    IPv4 and IPv6 get separate sockets, so IPv4 clients never appear with mapped addresses. The IPv6 wildcard is skipped
    on hosts without IPv6.

    Raises:
        OSError: A port is in use, or permission is denied.
    """
    listeners: list[Listener] = []
    is_wildcard = not ips or "*" in ips
    try:
        for port in ports:
            for ip in ALL_ADDRESSES if is_wildcard else ips:
                try:
                    listeners.append(Listener._from_socket(_bind_socket(ip, port), implicit_tls))
                except OSError as error:
                    if not is_wildcard or ip != "::" or error.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
                        raise
    except OSError:
        for listener in listeners:
            listener.sock.close()
        raise
    return listeners


def _bind_socket(ip: str, port: int) -> socket.socket:
    # All workers share this socket. SO_REUSEPORT would cost more per message, and strand the clients in a dead
    # worker's backlog.
    family = socket.AF_INET6 if ipaddress.ip_address(ip).version == 6 else socket.AF_INET
    try:
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            sock.bind((ip, port))
        except OSError:
            sock.close()
            raise
    except OSError as error:
        raise _make_listen_error(error, ip, port) from error
    return sock


def _make_listen_error(error: OSError, ip: str, port: int) -> OSError:
    return OSError(error.errno, f"cannot listen on {_format_endpoint(ip, port)}: {_describe_error(error, port)}")


def _describe_error(error: OSError, port: int) -> str:
    reason = error.strerror or str(error)
    if error.errno == errno.EACCES and port < 1024:
        return f"{reason} (ports below 1024 need root or CAP_NET_BIND_SERVICE)"
    return reason


def _format_endpoint(ip: str, port: int) -> str:
    return f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"
