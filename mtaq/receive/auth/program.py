"""The ``exec://`` backend: an external program verifies the credentials.

The program gets the username and password as two lines on standard input, and ``MTAQ_USER`` and ``MTAQ_CLIENT_IP`` in a
clean environment. Exit status 0 accepts and 1 to 125 rejects; anything else raises ``OSError``. Output is discarded. On
timeout, the whole process group is killed.

Uses ``subprocess`` because uvloop's subprocesses leak descriptors to the child, including other logins' standard input.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess

from mtaq.model.login import AuthVerdict
from mtaq.net.descriptors import create_memfd, open_pidfd

_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_MAX_REJECT_STATUS = 125  # shells use 126 and 127 for "cannot execute"


class ProgramBackend:
    """Authenticates by running a program."""

    max_concurrency = 16

    def __init__(self, path: str) -> None:
        self._path = path

    @property
    def name(self) -> str:
        """The backend URL."""
        return f"exec://{self._path}"

    async def check(self, user: str, password: str, client_ip: str) -> AuthVerdict:
        """Run the program. The caller sets the timeout."""
        start_future = asyncio.ensure_future(asyncio.to_thread(self._start, user, password, client_ip))
        try:
            process = await asyncio.shield(start_future)
        except asyncio.CancelledError:
            start_future.add_done_callback(_kill_when_started)
            raise
        try:
            await _wait_for_exit(process)
        except asyncio.CancelledError:
            await asyncio.to_thread(_kill, process)
            raise
        return _verdict_from_exit_status(process.wait())

    async def close(self) -> None:
        """Do nothing; there are no resources to release."""

    def _start(self, user: str, password: str, client_ip: str) -> subprocess.Popen[bytes]:
        with create_memfd("mtaq-login") as stdin:
            stdin.write(f"{user}\n{password}\n".encode())
            stdin.seek(0)
            return subprocess.Popen(
                [self._path],
                stdin=stdin,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                env={"PATH": _PATH, "LANG": "C.UTF-8", "MTAQ_USER": user, "MTAQ_CLIENT_IP": client_ip},
                start_new_session=True,
            )


async def _wait_for_exit(process: subprocess.Popen[bytes]) -> None:
    """Wait for the process to exit, without reaping it."""
    loop, exit_event = asyncio.get_running_loop(), asyncio.Event()
    descriptor = open_pidfd(process.pid)
    loop.add_reader(descriptor, exit_event.set)
    try:
        await exit_event.wait()
    finally:
        loop.remove_reader(descriptor)
        os.close(descriptor)


def _kill(process: subprocess.Popen[bytes]) -> None:
    """Kill the program's process group. This must precede reaping, after which the PID could be reused."""
    with contextlib.suppress(ProcessLookupError, PermissionError):  # already exited, or setuid
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def _kill_when_started(start_future: asyncio.Future[subprocess.Popen[bytes]]) -> None:
    """Kill a program whose check was cancelled while it was starting."""
    if not start_future.cancelled() and start_future.exception() is None:
        _kill(start_future.result())


def _verdict_from_exit_status(status: int) -> AuthVerdict:
    if status == 0:
        return AuthVerdict.ACCEPTED
    if 1 <= status <= _MAX_REJECT_STATUS:
        return AuthVerdict.REFUSED
    raise OSError(f"the program exited with status {status}")
