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

from mtaq.model.login import LoginVerdict
from mtaq.net.descriptors import memory_file, process_descriptor

_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_LAST_REFUSAL = 125  # shells use 126 and 127 for "cannot execute"


class LoginProgram:
    """Authenticates by running a program."""

    at_once = 16

    def __init__(self, path: str) -> None:
        self._path = path

    @property
    def name(self) -> str:
        """The backend URL."""
        return f"exec://{self._path}"

    async def check(self, user: str, password: str, client_ip: str) -> LoginVerdict:
        """Run the program. The caller sets the timeout."""
        starting = asyncio.ensure_future(asyncio.to_thread(self._start, user, password, client_ip))
        try:
            process = await asyncio.shield(starting)
        except asyncio.CancelledError:
            starting.add_done_callback(_kill_what_started)
            raise
        try:
            await _end_of(process)
        except asyncio.CancelledError:
            await asyncio.to_thread(_kill, process)
            raise
        return _verdict(process.wait())

    async def close(self) -> None:
        """Do nothing; there are no resources to release."""

    def _start(self, user: str, password: str, client_ip: str) -> subprocess.Popen[bytes]:
        with memory_file("mtaq-login") as given:
            given.write(f"{user}\n{password}\n".encode())
            given.seek(0)
            return subprocess.Popen(
                [self._path],
                stdin=given,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                env={"PATH": _PATH, "LANG": "C.UTF-8", "MTAQ_USER": user, "MTAQ_CLIENT_IP": client_ip},
                start_new_session=True,
            )


async def _end_of(process: subprocess.Popen[bytes]) -> None:
    """Wait for the process to exit, without reaping it."""
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    descriptor = process_descriptor(process.pid)
    loop.add_reader(descriptor, ended.set)
    try:
        await ended.wait()
    finally:
        loop.remove_reader(descriptor)
        os.close(descriptor)


def _kill(process: subprocess.Popen[bytes]) -> None:
    """Kill the process group before reaping, while the PID cannot yet be reused."""
    with contextlib.suppress(ProcessLookupError, PermissionError):  # already exited, or setuid
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def _kill_what_started(starting: asyncio.Future[subprocess.Popen[bytes]]) -> None:
    """Kill a program whose check was cancelled while it was starting."""
    if not starting.cancelled() and starting.exception() is None:
        _kill(starting.result())


def _verdict(status: int) -> LoginVerdict:
    if status == 0:
        return LoginVerdict.ACCEPTED
    if 1 <= status <= _LAST_REFUSAL:
        return LoginVerdict.REFUSED
    raise OSError(f"the program exited with status {status}")
