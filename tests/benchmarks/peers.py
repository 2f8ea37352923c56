"""The SMTP sinks that receive relayed mail, and helpers to start and stop other servers ("peers")."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from tests.benchmarks.processes import Group, Groups
from tests.support.instance import free_port
from tests.support.programs import program_path

#: What to install when a program is missing.
PACKAGE = "postfix"

SINK_PROGRAM = program_path("smtp-sink")
#: The Debian package's account, which programs started as root switch to.
USER = "postfix"

_START_TIMEOUT_S = 30.0
_POLL_S = 0.01
#: The polling interval when measuring a single message's latency.
_LATENCY_POLL_S = 0.0002
#: If nothing arrives for this long, the remaining messages are considered lost.
_STALL_TIMEOUT_S = 60.0


class PeerFailed(Exception):
    """A peer did not start, or lost messages."""


def wait_listening(port: int, process: subprocess.Popen[bytes], read_log: Callable[[], str]) -> None:
    """Wait until *process* listens on *port*.

    Raises:
        PeerFailed: The process exited or the wait timed out. The message includes the end of ``read_log()``.
    """
    deadline = time.monotonic() + _START_TIMEOUT_S
    while True:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
            return
        if process.poll() is not None or time.monotonic() > deadline:
            raise PeerFailed(f"{process.args!r} is not listening: {read_log()[-2000:]}")
        time.sleep(_POLL_S)


def end(process: subprocess.Popen[bytes], *, wait_s: float = 10.0) -> None:
    """Terminate a process group leader, then kill the rest of its group."""
    if process.poll() is None:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(wait_s)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


class SmtpSink:
    """Postfix's ``smtp-sink``, which discards all mail. Measured alone, it gives the machine's upper bound."""

    name = "smtp-sink"

    def __init__(self, directory: Path, *, sessions: int) -> None:
        self.port = free_port()
        self._counter = directory / "smtp-sink.count"
        self._sessions = sessions
        self._capture_directory = directory / "smtp-sink.kept"
        self._process = self._spawn("-c")
        self._initial_count = 0

    def _spawn(self, *options: str) -> subprocess.Popen[bytes]:
        command = [SINK_PROGRAM, *options, "-m", str(max(256, 4 * self._sessions))]
        command += ["-u", USER] if os.geteuid() == 0 else []
        with self._counter.open("wb") as output:
            return subprocess.Popen(
                [*command, f"127.0.0.1:{self.port}", "1000"], stdout=output, stderr=output, start_new_session=True
            )

    def start(self) -> None:
        """Wait until the sink listens."""
        wait_listening(self.port, self._process, self._counter.read_text)

    def stop(self) -> None:
        """Stop the sink."""
        end(self._process)

    def groups(self) -> Groups:
        """Return the sink's process."""
        return {"smtp-sink": Group((self._process.pid,))}

    def begin(self) -> None:
        """Start counting messages for a new load."""
        self._initial_count = self._count()

    def wait_done(self, messages: int) -> float:
        """Wait for *messages* messages since ``begin``, and return the monotonic time of the last arrival.

        The resolution is 10 ms, or 0.2 ms for a single message.

        Raises:
            PeerFailed: No message has arrived for a minute.
        """
        last, progress_at = -1, time.monotonic()
        while (count := self.collect()) < messages:
            if count != last:
                last, progress_at = count, time.monotonic()
            elif time.monotonic() - progress_at > _STALL_TIMEOUT_S:
                raise PeerFailed(f"{count} of {messages} messages reached the sink")
            time.sleep(_POLL_S if messages > 1 else _LATENCY_POLL_S)
        return time.monotonic()

    def collect(self) -> int:
        """Return the number of messages received since ``begin``."""
        return self._count() - self._initial_count

    def expect(self, text: bytes, send: Callable[[], object]) -> None:
        """Capture the message that *send* sends and check that it contains *text*, then resume counting.

        Raises:
            PeerFailed: No such message arrived.
        """
        self._capture_directory.mkdir(exist_ok=True)
        if os.geteuid() == 0:
            shutil.chown(self._capture_directory, USER)
        end(self._process)
        self._process = self._spawn("-d", f"{self._capture_directory}/%H")
        self.start()
        send()
        deadline = time.monotonic() + _START_TIMEOUT_S
        while not any(text in file.read_bytes() for file in self._capture_directory.iterdir()):
            if time.monotonic() > deadline:
                raise PeerFailed(f"no message with {text.decode()} reached the sink")
            time.sleep(_POLL_S)
        end(self._process)
        shutil.rmtree(self._capture_directory)
        self._process = self._spawn("-c")
        self.start()

    def _count(self) -> int:
        # smtp-sink writes "sess=1 quit=1 mesg=1\r" after each message and each session.
        with self._counter.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - 200))
            counts: list[bytes] = re.findall(rb"mesg=(\d+)\r", file.read())
        return int(counts[-1]) if counts else 0


class RecipientSink(SmtpSink):
    """``recipient_sink.py``, which counts each recipient as a message.

    With *certificate*, a PEM file that includes the key, it accepts only signed mail, after STARTTLS.
    """

    def __init__(self, directory: Path, *, certificate: Path | None) -> None:
        self._arguments = [str(certificate)] if certificate else []
        super().__init__(directory, sessions=0)

    def _spawn(self, *options: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-IS", str(Path(__file__).with_name("recipient_sink.py")), str(self.port)]
        with self._counter.open("wb") as output:
            return subprocess.Popen([*command, *self._arguments], stdout=output, stderr=output, start_new_session=True)
