"""The sink, which also shows what load and machine can do at all; and what starting and stopping a peer takes.

A peer that does not start, or loses messages, raises ``PeerFailed``.
"""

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
#: The user of Debian's package; a program started by root becomes it.
USER = "postfix"

_START_S = 30.0
_LOOK_S = 0.01
#: Between looks for a single message, whose way is timed.
_CLOSE_LOOK_S = 0.0002
#: Without a single new message for this long, a relay is taken to have lost some.
_STALLED_S = 60.0


class PeerFailed(Exception):
    """A peer did not start, or lost messages."""


def wait_listening(port: int, process: subprocess.Popen[bytes], told: Callable[[], str]) -> None:
    """
    Wait until *process* listens on *port*.

    Raises:
        PeerFailed: It ended, or takes too long; *told* gives its log.
    """
    deadline = time.monotonic() + _START_S
    while True:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
            return
        if process.poll() is not None or time.monotonic() > deadline:
            raise PeerFailed(f"{process.args!r} does not listen: {told()[-2000:]}")
        time.sleep(_LOOK_S)


def end(process: subprocess.Popen[bytes], *, wait_s: float = 10.0) -> None:
    """Stop a process that leads a group of its own, and whatever else is in the group."""
    if process.poll() is None:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(wait_s)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


class SmtpSink:
    """``smtp-sink``: takes every message and forgets it. On its own it is the ceiling of this load on this machine."""

    name = "smtp-sink"

    def __init__(self, directory: Path, *, sessions: int) -> None:
        self.port = free_port()
        self._counter = directory / "smtp-sink.count"
        self._sessions = sessions
        self._kept = directory / "smtp-sink.kept"
        self._process = self._started("-c")
        self._before = 0

    def _started(self, *options: str) -> subprocess.Popen[bytes]:
        command = [SINK_PROGRAM, *options, "-m", str(max(256, 4 * self._sessions))]
        command += ["-u", USER] if os.geteuid() == 0 else []
        with self._counter.open("wb") as output:
            return subprocess.Popen(
                [*command, f"127.0.0.1:{self.port}", "1000"], stdout=output, stderr=output, start_new_session=True
            )

    def start(self) -> None:
        """Wait until it listens."""
        wait_listening(self.port, self._process, self._counter.read_text)

    def stop(self) -> None:
        """Stop it."""
        end(self._process)

    def groups(self) -> Groups:
        """Its one process."""
        return {"smtp-sink": Group((self._process.pid,))}

    def begin(self) -> None:
        """Count from here."""
        self._before = self._count()

    def wait_done(self, messages: int) -> float:
        """
        Wait until *messages* more have come; return when the last did, to a hundredth of a second, and more exactly
        for a single one.

        Raises:
            PeerFailed: Nothing has come for a minute.
        """
        last, came_at = -1, time.monotonic()
        while (count := self.collect()) < messages:
            if count != last:
                last, came_at = count, time.monotonic()
            elif time.monotonic() - came_at > _STALLED_S:
                raise PeerFailed(f"{count} of {messages} messages came to the sink")
            time.sleep(_LOOK_S if messages > 1 else _CLOSE_LOOK_S)
        return time.monotonic()

    def collect(self) -> int:
        """Return how many messages have come since ``begin``."""
        return self._count() - self._before

    def expect(self, text: bytes, send: Callable[[], object]) -> None:
        """
        Look into one message, which *send* sends; then forget and count as before.

        Raises:
            PeerFailed: It came without *text*, or not at all.
        """
        self._kept.mkdir(exist_ok=True)
        if os.geteuid() == 0:
            shutil.chown(self._kept, USER)
        end(self._process)
        self._process = self._started("-d", f"{self._kept}/%H")
        self.start()
        send()
        deadline = time.monotonic() + _START_S
        while not any(text in file.read_bytes() for file in self._kept.iterdir()):
            if time.monotonic() > deadline:
                raise PeerFailed(f"no message with {text.decode()} came to the sink")
            time.sleep(_LOOK_S)
        end(self._process)
        shutil.rmtree(self._kept)
        self._process = self._started("-c")
        self.start()

    def _count(self) -> int:
        # It writes "sess=1 quit=1 mesg=1\r" after each message and each session.
        with self._counter.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - 200))
            counts: list[bytes] = re.findall(rb"mesg=(\d+)\r", file.read())
        return int(counts[-1]) if counts else 0


class RecipientSink(SmtpSink):
    """``recipient_sink``, for what smtp-sink cannot do. A message has arrived once all its *recipients* have.

    With *certificate*, a PEM file that includes the key, it accepts only signed mail, after STARTTLS.
    """

    def __init__(self, directory: Path, *, recipients: int, certificate: Path | None) -> None:
        self._arguments = [str(recipients), *([str(certificate)] if certificate else [])]
        super().__init__(directory, sessions=0)

    def _started(self, *options: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-IS", str(Path(__file__).with_name("recipient_sink.py")), str(self.port)]
        with self._counter.open("wb") as output:
            return subprocess.Popen([*command, *self._arguments], stdout=output, stderr=output, start_new_session=True)
