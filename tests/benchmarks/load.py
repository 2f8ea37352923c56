"""The load generator, which is the same for every server: Postfix's ``smtp-source``, or else ``source.py``."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path

from tests.support.programs import program_path

PROGRAM = program_path("smtp-source")

#: An assumed mix of office mail: the number of messages, their size in KB, and their recipients.
_OFFICE_MAIL = (
    (270, 8, 1), (30, 8, 3), (110, 40, 1), (17, 40, 5), (3, 40, 20), (45, 150, 1), (18, 800, 2), (6, 3 * 1024, 1),
    (1, 9 * 1024, 1),
)  # fmt: skip
#: The size in bytes and the recipients of each message, in an order that is the same in every run.
OFFICE_MIX = [(size_kb * 1024, recipients) for count, size_kb, recipients in _OFFICE_MAIL for _ in range(count)]
random.Random(0).shuffle(OFFICE_MIX)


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
        starttls: Whether to use STARTTLS, and therefore ``source.py``.
        is_mix: Whether ``source.py`` repeats ``OFFICE_MIX``, whatever *size_bytes* and *recipients* are.
    """

    size_bytes: int
    reuse: bool
    sessions: int
    file: Path | None = None
    recipients: int = 1
    starttls: bool = False
    is_mix: bool = False

    def list_messages(self, messages: int) -> list[tuple[int, int]]:
        """Return the size in bytes and the number of recipients for each of the first *messages* messages."""
        return list(islice(cycle(OFFICE_MIX if self.is_mix else [(self.size_bytes, self.recipients)]), messages))

    def count_recipients(self, messages: int) -> int:
        """Return the number of recipients of the first *messages* messages."""
        return sum(recipients for _, recipients in self.list_messages(messages))

    def __str__(self) -> str:
        connections = "reused connections" if self.reuse else "new connections"
        mail = "office mix" if self.is_mix else f"{self.size_bytes / 1024:g} KB"
        return f"{mail}, {self.sessions} sessions, {connections}"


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
    with tempfile.TemporaryFile() as output, tempfile.NamedTemporaryFile("w") as load:
        if case.starttls or case.is_mix:
            json.dump(
                {"sessions": case.sessions, "starttls": case.starttls, "messages": case.list_messages(messages)}, load
            )
            load.flush()
            command = [sys.executable, "-IS", str(Path(__file__).with_name("source.py")), load.name]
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
