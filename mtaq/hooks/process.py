"""Run a hook program in the calling thread, with limits on its output.

Uses ``subprocess`` because uvloop's subprocesses leak our sockets to the child. The program leads a process group,
which is killed when it exits or times out. That happens before the PID is reaped, so no child survives and no unrelated
process is hit.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import threading
from collections.abc import Sequence
from dataclasses import dataclass

from mtaq.hooks.code import HookFailure
from mtaq.net.descriptors import memory_file, process_descriptor

#: A clean environment, without our secrets or library paths.
ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}

#: How much of stderr is kept for the log.
KEPT_ERRORS_BYTES = 500

_PIECE_BYTES = 65_536

#: The maximum capacity of a pipe (pipe(7)).
_PIPE_BYTES = 2**20


@dataclass(frozen=True, slots=True)
class Ended:
    """The result of running a program.

    Attributes:
        status: The exit status, or the negated signal number.
        output: Standard output.
        errors: The start of standard error.
    """

    status: int
    output: bytes
    errors: bytes


class Program:
    """One execution of a program, which can be killed from any thread."""

    def __init__(self, arguments: Sequence[str], given: bytes, *, max_output_bytes: int) -> None:
        """Prepare to run *arguments* with *stdin* as its input."""
        self._arguments = arguments
        self._given = given
        self._max_output_bytes = max_output_bytes
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._killed = self._over = False
        self._output = bytearray()
        self._errors = bytearray()

    def run(self) -> Ended:
        """Run the program to completion.

        Raises:
            HookFailure: The output was too large, or the run was cancelled before it started.
            OSError: The program cannot be started.
        """
        with contextlib.ExitStack() as stack:
            given = stack.enter_context(memory_file("mtaq-hook"))
            _write_all(given.fileno(), self._given)
            self._given = b""
            process = stack.enter_context(self._start(given.fileno()))
            try:
                self._started(process)
                self._read(process)
            finally:
                self._end(process)
        return Ended(process.returncode, bytes(self._output), bytes(self._errors))

    def kill(self) -> None:
        """Kill the process group, now or as soon as it starts. Never blocks."""
        with self._lock:
            self._killed = True
            if self._process is not None and not self._over:
                _kill_group(self._process.pid)

    def _started(self, process: subprocess.Popen[bytes]) -> None:
        with self._lock:
            self._process = process
            if self._killed:
                raise HookFailure("cancelled before the program started")

    def _start(self, given: int) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            self._arguments,
            stdin=given,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd="/",
            env=ENVIRONMENT,
            start_new_session=True,
        )

    def _read(self, process: subprocess.Popen[bytes]) -> None:
        """Collect output until the program exits, ignoring later output from its children."""
        assert process.stdout is not None
        assert process.stderr is not None
        output, errors = process.stdout.fileno(), process.stderr.fileno()
        ended = process_descriptor(process.pid)
        try:
            poll = select.poll()
            poll.register(ended, select.POLLIN)
            for descriptor in (output, errors):
                os.set_blocking(descriptor, False)
                poll.register(descriptor, select.POLLIN)
            while ended not in (ready := [descriptor for descriptor, _ in poll.poll()]):
                for descriptor in ready:
                    if not self._take(descriptor, is_output=descriptor == output):
                        poll.unregister(descriptor)
        finally:
            os.close(ended)
        self._take(output, is_output=True)
        self._take(errors, is_output=False)

    def _take(self, descriptor: int, *, is_output: bool) -> bool:
        """Read the available data, up to one pipe's capacity; return ``False`` at EOF."""
        for _ in range(_PIPE_BYTES // _PIECE_BYTES):
            try:
                data = os.read(descriptor, _PIECE_BYTES)
            except BlockingIOError:
                return True
            if not data:
                return False
            if not is_output:
                self._errors += data[: KEPT_ERRORS_BYTES - len(self._errors)]
                continue
            self._output += data
            if len(self._output) > self._max_output_bytes:
                raise HookFailure(f"the program wrote more than {self._max_output_bytes} bytes")
        return True

    def _end(self, process: subprocess.Popen[bytes]) -> None:
        with self._lock:
            self._over = True
            _kill_group(process.pid)
        process.wait()  # after this, the PID may be reused


def _kill_group(leader: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):  # already exited, or setuid
        os.killpg(leader, signal.SIGKILL)


def _write_all(descriptor: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(descriptor, view) :]
    os.lseek(descriptor, 0, os.SEEK_SET)
