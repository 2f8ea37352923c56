"""File descriptor helpers. ``memfd_create`` and ``pidfd_open`` have fallbacks for Python builds that lack them."""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
from typing import BinaryIO

#: The syscall number on all architectures. glibc has no wrapper before 2.36.
_PIDFD_OPEN = 434
_CLOEXEC = 1


def create_memfd(name: str) -> BinaryIO:
    """Return an empty, unbuffered in-memory file. *name* appears in ``/proc``."""
    if hasattr(os, "memfd_create"):
        descriptor = os.memfd_create(name)
    else:
        descriptor = _check_result(_load_libc().memfd_create(name.encode(), _CLOEXEC))
    return open(descriptor, "w+b", buffering=0)


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits. Raises OSError if it does not exist."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _check_result(_load_libc().syscall(_PIDFD_OPEN, pid, 0))


def _load_libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _check_result(descriptor: int) -> int:
    if descriptor < 0:
        error_code = ctypes.get_errno()
        raise OSError(error_code, os.strerror(error_code))
    return descriptor


def shut_down_socket(descriptor: int) -> None:
    """End the connection of a socket that a library owns, without closing its descriptor."""
    with contextlib.suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as duplicate_socket:
        duplicate_socket.shutdown(socket.SHUT_RDWR)
