# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Accept TCP connections, assign connection slots, and read PROXY headers.

A client over the connection limit waits briefly for a slot and then gets a 421. Only the first waiting client's
connection is accepted, so that its waiting time can be measured. The others stay in the kernel backlog. On implicit TLS
ports, rejected clients are closed before the handshake.

A trusted proxy must start with a valid PROXY header or is silently disconnected. Direct plaintext clients that send
data before the greeting are flagged as early talkers.
"""

from __future__ import annotations

import asyncio
import fcntl
import socket
import ssl
import struct
import termios
from collections.abc import Callable, Coroutine
from typing import Any, Final, NamedTuple

from mtaq.limits.slots import ConnectionSlots
from mtaq.model.errors import is_out_of_files
from mtaq.receive.proxy import MalformedHeader, ProxyHeader
from mtaq.receive.proxy_reader import read_header

#: Polling interval while all slots are in use.
RETRY_INTERVAL_S: Final = 0.05

#: Maximum clients accepted per event loop iteration.
MAX_ACCEPTS_PER_ITERATION: Final = 8

#: Timeout for the PROXY header.
PROXY_HEADER_TIMEOUT_S: Final = 5.0

#: Shorter timeout for a proxy connection without a slot, which will only get a 421.
PROXY_HEADER_NO_SLOT_TIMEOUT_S: Final = 1.0

#: Maximum input discarded before the greeting.
MAX_EARLY_INPUT_BYTES: Final = 4096

#: The FIONREAD result (a C int) when no input is pending.
_NO_PENDING_INPUT: Final = bytes(4)


#: ``tcpi_last_data_sent`` in TCP_INFO (``linux/tcp.h``), in milliseconds.
_LAST_DATA_SENT: Final = struct.Struct("=44xI")
#: ``tcpi_unacked``, which is the backlog length on a listening socket.
_BACKLOG: Final = struct.Struct("=24xI")


class HandshakeOptions(NamedTuple):
    """The TLS context and timeout for an implicit TLS handshake."""

    context: ssl.SSLContext
    timeout_s: float


def is_tls_established(transport: asyncio.BaseTransport | None) -> bool:
    """Return whether the TLS handshake completed.

    This must be checked because the event loop raises no error if the client disconnects during the handshake.
    """
    return transport is not None and transport.get_extra_info("ssl_object") is not None


def discard_early_input(client: socket.socket) -> bool:
    """Discard input sent before the greeting and return whether there was any (RFC 5321 §4.3.1).

    Closing a socket that has unread input sends a TCP reset, which could keep the client from reading our reply.
    """
    try:
        # The ioctl costs half as much as an empty read, which raises an exception.
        if fcntl.ioctl(client, termios.FIONREAD, _NO_PENDING_INPUT) == _NO_PENDING_INPUT:
            return False
        return bool(client.recv(MAX_EARLY_INPUT_BYTES))
    except OSError:  # disconnected; the protocol will notice
        return False


def connection_age_s(client: socket.socket) -> float:
    """Return how long a client has been waiting for the greeting, including time in the listen backlog."""
    tcp_info = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_SENT.size)
    age_ms: int = _LAST_DATA_SENT.unpack(tcp_info)[0]
    return age_ms / 1000


def backlog_length(sock: socket.socket) -> int:
    """Return the number of connections waiting to be accepted."""
    count: int = _BACKLOG.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BACKLOG.size))[0]
    return count


class WaitingClient(NamedTuple):
    """The first client that is waiting for a connection slot, and its deadline in event loop time."""

    client: socket.socket
    address: tuple[str, int]
    deadline: float


class Acceptor:
    """Accepts connections on one listening socket."""

    def __init__(
        self,
        sock: socket.socket,
        make_protocol: Callable[[int | None, ProxyHeader | None, bool], asyncio.BaseProtocol],
        *,
        slots: ConnectionSlots,
        is_proxy: Callable[[str], bool],
        is_allowed: Callable[[str, int], bool],
        on_bad_header: Callable[[str, int, str], None],
        handshake: Callable[[], HandshakeOptions] | None,
        wait_s: float,
        close_idle: Callable[[], None] = lambda: None,
    ) -> None:
        """Create an acceptor for the listening socket *sock*.

        Args:
            make_protocol: Creates a protocol from the slot, the PROXY header and the early talker flag.
            is_proxy: Returns whether an IP is a trusted proxy.
            is_allowed: Returns whether a client IP with the given slot may start a TLS handshake.
            on_bad_header: Called with the IP, port and reason when a PROXY header is missing or invalid.
            handshake: Returns the implicit TLS options; ``None`` on plaintext ports.
            wait_s: How long a client over the limit waits for a slot.
            close_idle: Called to close idle connections when file descriptors run out.
        """
        self._loop = asyncio.get_running_loop()
        self._sock = sock
        self._make_protocol = make_protocol
        self._slots = slots
        self._is_proxy = is_proxy
        self._is_allowed = is_allowed
        self._on_bad_header = on_bad_header
        self._get_handshake_options = handshake
        self._slot_wait_s = wait_s
        self._close_idle = close_idle
        self._waiting_client: WaitingClient | None = None
        self._retry_timer: asyncio.TimerHandle | None = None
        self._setup_tasks: set[asyncio.Task[None]] = set()
        self._is_listening = False

    def start(self) -> None:
        """Start accepting connections."""
        self._is_listening = True
        self._loop.add_reader(self._sock.fileno(), self._on_readable)

    def stop(self) -> None:
        """Stop accepting, leaving the backlog to other processes that share the socket."""
        if self._is_listening:
            self._loop.remove_reader(self._sock.fileno())
            self._sock.close()
        self._is_listening = False
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        if self._waiting_client is not None:
            waiting_client, self._waiting_client = self._waiting_client, None
            self._serve(waiting_client.client, waiting_client.address, None)

    def _on_readable(self) -> None:
        # Clients accepted together share broker writes, but taking the whole backlog would leave the other processes
        # idle.
        for _ in range(min(backlog_length(self._sock) // 2 + 1, MAX_ACCEPTS_PER_ITERATION)):
            if not self._accept():
                return

    def _accept(self) -> bool:
        """Accept one connection; return whether the next one can be accepted immediately."""
        slot = self._slots.acquire()
        try:
            client, address = self._sock.accept()
        except (BlockingIOError, InterruptedError):
            self._release_slot(slot)
            return False
        except OSError as error:  # client disconnected or out of file descriptors; retry shortly
            self._release_slot(slot)
            if is_out_of_files(error):
                self._close_idle()
            self._pause()
            return False
        peer = address[0], address[1]  # IPv6 has two more parts
        if slot is None and (remaining_s := self._slot_wait_s - connection_age_s(client)) > 0:
            self._waiting_client = WaitingClient(client, peer, self._loop.time() + remaining_s)
            self._pause()
            return False
        self._serve(client, peer, slot)
        return True

    def _serve(self, client: socket.socket, address: tuple[str, int], slot: int | None) -> None:
        if self._is_proxy(address[0]):
            self._start_task(self._open_proxied_session(client, address, slot))
        elif self._may_open_session(address[0], slot):
            self._start_task(self._open_session(client, slot, None))
        else:
            self._close_client(client, slot)

    def _pause(self) -> None:
        self._loop.remove_reader(self._sock.fileno())
        self._retry_timer = self._loop.call_later(RETRY_INTERVAL_S, self._resume)

    def _resume(self) -> None:
        if self._waiting_client is not None:
            slot = self._slots.acquire()
            if slot is None and self._loop.time() < self._waiting_client.deadline:
                self._retry_timer = self._loop.call_later(RETRY_INTERVAL_S, self._resume)
                return
            waiting_client, self._waiting_client = self._waiting_client, None
            self._serve(waiting_client.client, waiting_client.address, slot)
        if self._is_listening:
            self._loop.add_reader(self._sock.fileno(), self._on_readable)

    def _release_slot(self, slot: int | None) -> None:
        if slot is not None:
            self._slots.release(slot)

    def _close_client(self, client: socket.socket, slot: int | None) -> None:
        client.close()
        self._release_slot(slot)

    def _may_open_session(self, client_ip: str, slot: int | None) -> bool:
        """Return whether to set up this connection. With implicit TLS, access is checked before the handshake."""
        return self._get_handshake_options is None or (slot is not None and self._is_allowed(client_ip, slot))

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(coroutine)
        self._setup_tasks.add(task)
        task.add_done_callback(self._setup_tasks.discard)

    async def _open_proxied_session(self, client: socket.socket, peer: tuple[str, int], slot: int | None) -> None:
        client.setblocking(False)
        try:
            header = await read_header(
                client, timeout_s=PROXY_HEADER_TIMEOUT_S if slot is not None else PROXY_HEADER_NO_SLOT_TIMEOUT_S
            )
        except (MalformedHeader, OSError) as error:
            self._close_client(client, slot)
            self._on_bad_header(peer[0], peer[1], str(error) or "timed out waiting for the PROXY header")
            return
        except asyncio.CancelledError:
            self._close_client(client, slot)
            raise
        client_ip = header.source[0] if header.source else peer[0]
        # A proxy's health check is exempt from the client IP range.
        if (header.is_local and slot is not None) or self._may_open_session(client_ip, slot):
            await self._open_session(client, slot, header)
        else:
            self._close_client(client, slot)

    async def _open_session(self, client: socket.socket, slot: int | None, header: ProxyHeader | None) -> None:
        is_early_talker = self._get_handshake_options is None and header is None and discard_early_input(client)
        try:
            protocol = self._make_protocol(slot, header, is_early_talker)
        except Exception:  # don't leak the socket or slot
            self._close_client(client, slot)
            raise
        try:
            if self._get_handshake_options is None:
                await self._loop.connect_accepted_socket(lambda: protocol, client)
                return
            context, timeout_s = self._get_handshake_options()
            transport, _ = await self._loop.connect_accepted_socket(
                lambda: protocol, client, ssl=context, ssl_handshake_timeout=timeout_s
            )
            if not is_tls_established(transport):
                raise ConnectionResetError("the client disconnected")
        except OSError:  # disconnect or failed handshake; connection_made was not called
            self._close_client(client, slot)
