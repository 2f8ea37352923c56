"""The load generator, Postfix's ``smtp-source``, which is the same for every server."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from tests.support.programs import program_path

PROGRAM = program_path("smtp-source")


class LoadFailed(Exception):
    """The server rejected a message, or ``smtp-source`` failed."""


@dataclass(frozen=True, slots=True)
class Case:
    """The parameters of a load.

    Attributes:
        size_bytes: The body size, without headers.
        reuse: Whether a session sends all its messages over one connection, instead of one connection per message.
        sessions: The number of concurrent sessions.
        file: The message to send, or ``None`` to have smtp-source generate one.
        recipients: The number of recipients per message.
        starttls: Whether to use STARTTLS, and therefore ``tls_source`` in place of smtp-source.
    """

    size_bytes: int
    reuse: bool
    sessions: int
    file: Path | None = None
    recipients: int = 1
    starttls: bool = False

    def __str__(self) -> str:
        connections = "reused connections" if self.reuse else "new connections"
        return f"{self.size_bytes / 1024:g} KB, {self.sessions} sessions, {connections}"


@dataclass(frozen=True, slots=True)
class Sent:
    """A completed load, in which every message was accepted.

    Attributes:
        began: The start time, on the monotonic clock.
        seconds: The time from the start to the last reply.
        cpu_s: The load generator's CPU time.
        peak_bytes: The load generator's peak memory.
    """

    began: float
    seconds: float
    cpu_s: float
    peak_bytes: int


def send(port: int, case: Case, messages: int) -> Sent:
    """Send *messages* messages to *port* on 127.0.0.1, and wait for all replies.

    Raises:
        LoadFailed: A message was not accepted.
    """
    command = [PROGRAM, "-s", str(case.sessions), "-m", str(messages)]
    command += ["-F", str(case.file)] if case.file else ["-l", str(case.size_bytes)]
    command += ["-f", "sender@load.test", "-t", "recipient@destination.test", "-M", "load.test"]
    command += ["-d"] if case.reuse else []
    command += ["-r", str(case.recipients)] if case.recipients > 1 else []
    if case.starttls:
        source = str(Path(__file__).with_name("tls_source.py"))
        command = [sys.executable, "-IS", source, *map(str, (case.sessions, messages, case.size_bytes))]
    with tempfile.TemporaryFile() as output:
        began = time.monotonic()
        process = subprocess.Popen([*command, f"127.0.0.1:{port}"], stdout=output, stderr=output)
        try:
            _, status, usage = os.wait4(process.pid, 0)
        except BaseException:
            process.kill()
            process.wait()
            raise
        seconds = time.monotonic() - began
        process.returncode = os.waitstatus_to_exitcode(status)
        output.seek(0)
        error_text = output.read().decode(errors="replace")
    if process.returncode or error_text:
        raise LoadFailed(f"smtp-source ({case}) exited with status {process.returncode}: {error_text.strip()[-500:]}")
    return Sent(began, seconds, usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024)
