"""Ports for test servers that no other test gets, even in another pytest run on the same machine.

Each process reserves blocks of ports by binding abstract Unix sockets, which the kernel releases when it exits.
The ports are below the ephemeral range, so an outgoing connection cannot take one while its server restarts.
"""

from __future__ import annotations

import contextlib
import os
import random
import socket
import threading
from collections.abc import Iterator

FIRST, LAST = 10_240, 32_000
BLOCK_SIZE = 128


def _reserve_ports() -> Iterator[int]:
    blocks = list(range(FIRST, LAST, BLOCK_SIZE))
    random.SystemRandom().shuffle(blocks)  # the ports of the previous run may still be in TIME_WAIT
    with contextlib.ExitStack() as reservations:
        for first in blocks:
            try:
                reservations.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0mtaq-test-ports-{first}")
            except OSError:
                continue
            yield from range(first, first + BLOCK_SIZE)


_ports = _reserve_ports()
_lock = threading.Lock()


def _forget_reservations() -> None:
    global _ports
    _ports = _reserve_ports()


os.register_at_fork(after_in_child=_forget_reservations)


def free_port(ip: str = "127.0.0.1", kind: socket.SocketKind = socket.SOCK_STREAM) -> int:
    """Return an unused port that stays reserved until this process exits."""
    with _lock:
        for _ in range(BLOCK_SIZE):
            port = next(_ports)
            with socket.socket(type=kind) as probe, contextlib.suppress(OSError):
                probe.bind((ip, port))
                return port
    raise AssertionError(f"cannot bind any port on {ip}")
