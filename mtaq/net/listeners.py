"""Listening sockets: bound once, before privileges are dropped, and handed down to the processes that accept.

They listen only once somebody can serve: until then clients are refused, and go elsewhere or come again. Raises
``OSError`` with a sentence for the operator; after an error nothing is left open.
"""

from __future__ import annotations

import errno
import ipaddress
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Self

#: Where "all addresses" is: not a mistake but the default, who may connect is `smtp-range`'s business.
ALL_ADDRESSES = ("0.0.0.0", "::")  # noqa: S104 - see above
#: Connections the kernel holds until they are accepted; it caps this at ``net.core.somaxconn``.
BACKLOG = 1024


class _QuickSocket(socket.socket):
    """Has family and type as numbers: ``socket`` makes an enumeration of them five times for each client."""

    family: Any = socket.SocketType.family
    type: Any = socket.SocketType.type
    _accept: Callable[[], tuple[int, Any]]

    def accept(self) -> tuple[socket.socket, Any]:
        fd, address = self._accept()
        return _QuickSocket(self.family, self.type, self.proto, fd), address


@dataclass(frozen=True, slots=True)
class Listener:
    """One socket to listen on.

    Attributes:
        ip: Address it is bound to; ``0.0.0.0`` or ``::`` for all of a family.
        implicit_tls: TLS from the first byte (RFC 8314 §3.3).
    """

    sock: socket.socket
    ip: str
    port: int
    implicit_tls: bool = False

    @classmethod
    def from_fd(cls, fd: int, *, implicit_tls: bool = False) -> Self:
        """
        Take over the inherited socket *fd*; no program that we start inherits it in turn.

        Raises:
            OSError: It is not a socket.
        """
        sock = _QuickSocket(fileno=fd)
        sock.set_inheritable(False)
        return cls._of(sock, implicit_tls)

    @classmethod
    def _of(cls, sock: socket.socket, implicit_tls: bool) -> Self:
        sock.setblocking(False)
        name = sock.getsockname()
        return cls(sock, name[0], name[1], implicit_tls)

    def listen(self) -> None:
        """
        Let clients connect; does nothing when another process that holds the socket has done so.

        Raises:
            OSError: Somebody else listens there by now; says where.
        """
        try:
            self.sock.listen(BACKLOG)
        except OSError as error:
            raise _refused(error, self.ip, self.port) from error

    def __str__(self) -> str:
        return _spell(self.ip, self.port)


def listen(ips: Sequence[str], ports: Sequence[int], *, implicit_tls: bool = False) -> list[Listener]:
    """
    As ``bind``, and listen at once.

    Raises:
        OSError: A port is in use or not ours to take; says which one.
    """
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
    """
    Take every one of *ports* of every one of *ips*; of all addresses when *ips* is empty.

    "All" is a socket for IPv4 and one for IPv6, each for its own family, so that an IPv4 client is never seen under a
    mapped IPv6 address. A host without IPv6 gets the first alone.

    Raises:
        OSError: A port is in use or not ours to take; says which one.
    """
    listeners: list[Listener] = []
    try:
        for port in ports:
            for ip in ips or ALL_ADDRESSES:
                try:
                    listeners.append(Listener._of(_bound(ip, port), implicit_tls))
                except OSError as error:
                    if ips or ip != "::" or error.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
                        raise
    except OSError:
        for listener in listeners:
            listener.sock.close()
        raise
    return listeners


def _bound(ip: str, port: int) -> socket.socket:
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
        raise _refused(error, ip, port) from error
    return sock


def _refused(error: OSError, ip: str, port: int) -> OSError:
    return OSError(error.errno, f"cannot listen on {_spell(ip, port)}: {_reason(error, port)}")


def _reason(error: OSError, port: int) -> str:
    reason = error.strerror or str(error)
    if error.errno == errno.EACCES and port < 1024:
        return f"{reason} (ports below 1024 need root or CAP_NET_BIND_SERVICE)"
    return reason


def _spell(ip: str, port: int) -> str:
    return f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"
