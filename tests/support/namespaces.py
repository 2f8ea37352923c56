"""A private network of Linux network namespaces, which needs root and ``ip``.

The namespaces have no names and no link to the machine's own network, so they disappear with the test process.
Servers and clients outside them are reached through TCP forwarding.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import socket
import subprocess
import threading
import weakref
from collections.abc import Callable, Collection, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager
from functools import cache
from typing import Any, TypeVar

from tests.support.programs import has_program, program_path
from tests.support.waiting import MAX_WAIT_S

T = TypeVar("T")
Endpoint = tuple[str, int]

_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


def _check(status: int) -> None:
    if status:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


class Namespace:
    """A handle on the calling thread's network namespace, which keeps the namespace alive until it is closed."""

    def __init__(self) -> None:
        self._fd = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        self.path = f"/proc/{os.getpid()}/fd/{self._fd}"

    @classmethod
    def create(cls) -> Namespace:
        """Return a new namespace that has only a loopback interface."""
        with contextlib.closing(cls()) as current, current.entered():
            _check(_libc.unshare(_CLONE_NEWNET))
            namespace = cls()
        namespace.configure("link set lo up")
        return namespace

    def close(self) -> None:
        """Release the handle."""
        os.close(self._fd)

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Create the block's sockets, threads and processes in this namespace. The block must not ``await``."""
        with contextlib.closing(Namespace()) as previous:
            _check(_libc.setns(self._fd, _CLONE_NEWNET))
            try:
                yield
            finally:
                _check(_libc.setns(previous._fd, _CLONE_NEWNET))

    def configure(self, *commands: str) -> None:
        """Run ``ip`` *commands* in this namespace."""
        with self.entered():
            subprocess.run([program_path("ip"), "-batch", "-"], input="\n".join(commands), text=True, check=True)


@cache
def can_create_namespaces() -> bool:
    """Return whether this process has the privileges and programs that a ``Network`` needs."""
    if not has_program("ip"):
        return False
    try:
        Namespace.create().close()
    except OSError:
        return False
    return True


class Network(contextlib.ExitStack):
    """A /24 network on a bridge, with a thread that runs servers and forwarders until the context ends.

    Attributes:
        hub: The namespace of the bridge, which has the addresses given to the constructor.
        outside: The machine's own namespace.
    """

    def __init__(self, *ips: str) -> None:
        super().__init__()
        self.outside = self.enter_context(contextlib.closing(Namespace()))
        self.hub = self.enter_context(contextlib.closing(Namespace.create()))
        # Without a fixed MAC address, a bridge changes it as ports are added.
        self.hub.configure(
            "link add hub address 02:00:00:00:00:01 type bridge",
            *(f"address add {ip}/24 dev hub" for ip in ips),
            "link set hub up",
        )
        self._ports = 0
        self._forwarded: weakref.WeakSet[asyncio.StreamWriter] = weakref.WeakSet()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        with self.hub.entered():
            self._thread.start()
        self.callback(self._stop_thread)

    def add_host(self, *ips: str) -> Namespace:
        """Return a new namespace on the bridge, whose interface ``eth0`` has *ips*."""
        host = self.enter_context(contextlib.closing(Namespace.create()))
        self._ports += 1
        self.hub.configure(
            f"link add port{self._ports} type veth peer name eth0 netns {host.path}",
            f"link set port{self._ports} master hub up",
        )
        host.configure(*(f"address add {ip}/24 dev eth0" for ip in ips), "link set eth0 up")
        return host

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run *coroutine* in the hub, and return its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(MAX_WAIT_S)

    def call(self, function: Callable[[], T]) -> T:
        """Call *function* in the hub's thread, and return its result."""

        async def call() -> T:
            return function()

        return self.run(call())

    def serve(self, server: AbstractAsyncContextManager[T]) -> T:
        """Run *server* in the hub for as long as the network exists."""
        started = self.run(server.__aenter__())
        self.callback(lambda: self.run(server.__aexit__(None, None, None)))
        return started

    def forward(self, source: Namespace, listen: Endpoint, target: Namespace, connect: Endpoint) -> None:
        """Forward connections from *listen* in *source* to *connect* in *target*."""

        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._forwarded.add(writer)
            with target.entered():
                upstream = socket.socket(proto=socket.IPPROTO_TCP)  # asyncio sets TCP_NODELAY only with the protocol
            upstream.setblocking(False)
            with contextlib.closing(writer), upstream, contextlib.suppress(OSError, asyncio.CancelledError):
                await self._loop.sock_connect(upstream, connect)
                upstream_reader, upstream_writer = await asyncio.open_connection(sock=upstream.dup())
                await asyncio.gather(_copy(reader, upstream_writer), _copy(upstream_reader, writer))

        with source.entered():
            listener = socket.socket(proto=socket.IPPROTO_TCP)
        listener.bind(listen)
        server = self.run(asyncio.start_server(relay, sock=listener))
        self.callback(self.call, server.close)

    def drop_connections(self, clients: Collection[str], server: str) -> None:
        """Close the forwarded connections from the IPs in *clients* to the IP *server*."""
        for writer in self.call(lambda: list(self._forwarded)):
            peer = writer.get_extra_info("peername")  # None if the client reset the connection at once
            if writer.get_extra_info("sockname")[0] == server and peer and peer[0] in clients:
                self.call(writer.close)

    def _stop_thread(self) -> None:
        async def cancel_tasks() -> None:
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        self.run(cancel_tasks())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()


@contextlib.contextmanager
def dropping_packets(host: Namespace, ip: str) -> Iterator[None]:
    """Silently drop the packets from *host* to *ip* during the block, by sending them to an unused MAC address."""
    host.configure(f"neighbour replace {ip} lladdr 02:00:00:00:00:02 dev eth0")
    try:
        yield
    finally:
        host.configure(f"neighbour delete {ip} dev eth0")
