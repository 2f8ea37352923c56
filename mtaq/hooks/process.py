"""Run a hook program in the calling thread, with limits on its output.

Uses ``subprocess`` because uvloop's subprocesses leak our sockets to the child. The program leads a process group,
which is killed when it exits or times out. This stops its children too. The group is killed before the program is
reaped, while its PID cannot yet be reused by an unrelated process.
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
from mtaq.net.descriptors import create_memfd, open_pidfd

#: A clean environment, without our secrets or library paths.
ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}

#: How much of stderr is kept for the log.
MAX_STDERR_BYTES = 500

_READ_SIZE_BYTES = 65_536

#: The maximum capacity of a pipe (pipe(7)).
_PIPE_SIZE_BYTES = 2**20


@dataclass(frozen=True, slots=True)
class ProgramResult:
    """The result of running a program.

    Attributes:
        status: The exit status, or the negated signal number.
        stdout: Standard output.
        stderr: The start of standard error.
    """

    status: int
    stdout: bytes
    stderr: bytes


class HookProcess:
    """One execution of a program, which can be killed from any thread."""

    def __init__(self, arguments: Sequence[str], stdin: bytes, *, max_output_bytes: int) -> None:
        """Prepare to run a program, given its command line and the data for its standard input."""
        self._arguments = arguments
        self._stdin = stdin
        self._max_output_bytes = max_output_bytes
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._is_killed = self._is_finished = False
        self._stdout = bytearray()
        self._stderr = bytearray()

    def run(self) -> ProgramResult:
        """Run the program to completion.

        Raises:
            HookFailure: The output was too large, or the run was cancelled before it started.
            OSError: The program cannot be started.
        """
        with contextlib.ExitStack() as stack:
            stdin = stack.enter_context(create_memfd("mtaq-hook"))
            _write_all(stdin.fileno(), self._stdin)
            self._stdin = b""
            process = stack.enter_context(self._start(stdin.fileno()))
            try:
                self._register_process(process)
                self._read(process)
            finally:
                self._reap_process(process)
        return ProgramResult(process.returncode, bytes(self._stdout), bytes(self._stderr))

    def kill(self) -> None:
        """Kill the process group, now or as soon as it starts. Never blocks."""
        with self._lock:
            self._is_killed = True
            if self._process is not None and not self._is_finished:
                _kill_group(self._process.pid)

    def _register_process(self, process: subprocess.Popen[bytes]) -> None:
        with self._lock:
            self._process = process
            if self._is_killed:
                raise HookFailure("cancelled before the program started")

    def _start(self, stdin: int) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            self._arguments,
            stdin=stdin,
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
        stdout_fd, stderr_fd = process.stdout.fileno(), process.stderr.fileno()
        exit_fd = open_pidfd(process.pid)
        try:
            poll = select.poll()
            poll.register(exit_fd, select.POLLIN)
            for descriptor in (stdout_fd, stderr_fd):
                os.set_blocking(descriptor, False)
                poll.register(descriptor, select.POLLIN)
            while exit_fd not in (ready_fds := [descriptor for descriptor, _ in poll.poll()]):
                for descriptor in ready_fds:
                    if not self._read_pipe(descriptor, is_stdout=descriptor == stdout_fd):
                        poll.unregister(descriptor)
        finally:
            os.close(exit_fd)
        self._read_pipe(stdout_fd, is_stdout=True)
        self._read_pipe(stderr_fd, is_stdout=False)

    def _read_pipe(self, descriptor: int, *, is_stdout: bool) -> bool:
        """Read the available data, up to one pipe's capacity; return ``False`` at EOF."""
        for _ in range(_PIPE_SIZE_BYTES // _READ_SIZE_BYTES):
            try:
                data = os.read(descriptor, _READ_SIZE_BYTES)
            except BlockingIOError:
                return True
            if not data:
                return False
            if not is_stdout:
                self._stderr += data[: MAX_STDERR_BYTES - len(self._stderr)]
                continue
            self._stdout += data
            if len(self._stdout) > self._max_output_bytes:
                raise HookFailure(f"the program wrote more than {self._max_output_bytes} bytes")
        return True

    def _reap_process(self, process: subprocess.Popen[bytes]) -> None:
        with self._lock:
            self._is_finished = True
            _kill_group(process.pid)
        process.wait()  # after this, the PID may be reused


def _kill_group(leader_pid: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):  # already exited, or setuid
        os.killpg(leader_pid, signal.SIGKILL)


def _write_all(descriptor: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(descriptor, view) :]
    os.lseek(descriptor, 0, os.SEEK_SET)
