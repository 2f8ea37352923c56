"""Runs a relay or a sink as a subprocess, the way an operator starts it."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from mtaq.telemetry.event_types import EVENTS
from tests.support.ports import free_port as free_port
from tests.support.waiting import MAX_WAIT_S

ROOT = Path(__file__).resolve().parents[2]
#: The commits of earlier releases, oldest first.
RELEASES = ["147c4a3", "bb223a8", "a1fa9b2f", "b27726ce"]


def wait_until(condition: Any, what: str, deadline_s: float = MAX_WAIT_S) -> Any:
    """Poll *condition* and return its first true value. On timeout, fail with a message that names *what*."""
    deadline = time.monotonic() + deadline_s
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {deadline_s:g} s for {what}")
        time.sleep(0.05)


class JsonLines:
    """Reads a growing file of JSON lines, parsing each line only once."""

    def __init__(self) -> None:
        self._cache: tuple[bytes, list[dict[str, Any]]] = (b"", [])

    def read(self, path: Path) -> list[dict[str, Any]]:
        """Return all records, ignoring lines that are incomplete or not JSON."""
        data = path.read_bytes()
        data = data[: data.rfind(b"\n") + 1]
        parsed, records = self._cache if data.startswith(self._cache[0]) else (b"", [])
        records = list(records)
        for line in data[len(parsed) :].splitlines():
            with contextlib.suppress(ValueError):
                records.append(json.loads(line.decode(errors="replace")))
        self._cache = data, records
        return [dict(record) for record in records]


class Program:
    """An mtaq subprocess whose output goes to a log file."""

    def __init__(self, directory: Path, name: str, *arguments: str, cwd: Path = ROOT) -> None:
        self.name = name
        self.arguments = arguments
        self.cwd = cwd
        self.log = directory / f"{name}.log"
        self._lines = JsonLines()
        self.python = [sys.executable]
        self.environment: dict[str, str] = {}
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("MTAQ_")}
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*self.python, "-m", "mtaq", *self.arguments], stdout=log, stderr=log, stdin=subprocess.DEVNULL,
                cwd=self.cwd, env=environment | self.environment, start_new_session=True,
            )  # fmt: skip

    def stop(self) -> int:
        """Send SIGTERM and return the exit status."""
        assert self.process is not None
        self.process.terminate()
        return self.wait()

    def wait(self, timeout_s: float = MAX_WAIT_S) -> int:
        """Wait for the process to exit, and return its status."""
        assert self.process is not None
        try:
            return self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            os.killpg(self.process.pid, signal.SIGKILL)
            raise AssertionError(f"{self.name} did not exit; its log:\n{self.log.read_text()[-4000:]}") from None

    def cleanup(self) -> None:
        """Stop the process if it is still running, and kill its process group."""
        if self.process is None:
            return
        if self.process.poll() is None:
            self.process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(20)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


class Relay(Program):
    """``mtaq run``, or another *command*, with its own configuration file."""

    def __init__(
        self, directory: Path, address: str, *, command: str = "run", name: str = "relay", **options: object
    ) -> None:
        self.directory = directory
        self.port = free_port()
        self.metrics_port = free_port()
        self.configuration = directory / f"{name}.conf"
        self.options: dict[str, object] = {
            "smtp-ip": "127.0.0.1",
            "smtp-port": self.port,
            "smtp-range": "127.0.0.0/8",
            "smtp-hostname": "relay.test",
            "smtp-threads": 1,
            "server-id": "test",
            "rabbitmq-address": address,
            "data-directory": directory / "data",
            "run-directory": directory / "instance",
            "metrics-port": self.metrics_port,
        } | {key.replace("_", "-"): value for key, value in options.items()}
        super().__init__(directory, name, command, "--config", str(self.configuration))

    def write_configuration(self) -> None:
        self.configuration.write_text("".join(f"{key}: {value}\n" for key, value in self.options.items()))

    def start(self) -> None:
        self.write_configuration()
        super().start()

    def greeting(self) -> str:
        """Connect and return the SMTP greeting, or an empty string on failure."""
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port), timeout=5) as client:
            return client.recv(1000).decode()
        return ""

    def wait_ready(self) -> None:
        """Wait until the relay accepts mail and all workers are connected to the broker."""

        def ready() -> bool:
            assert self.process is not None
            assert self.process.poll() is None, f"{self.name} ended:\n{self.log.read_text()[-4000:]}"
            return self.health()

        wait_until(ready, "the relay to be ready: " + str(self.log))

    def health(self) -> bool:
        """Return whether ``/ready`` responds with 200."""
        request = b"GET /ready HTTP/1.0\r\n\r\n"
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.metrics_port), 5) as client:
            client.sendall(request)
            return b" 200 " in client.recv(100)
        return False

    def events(self, name: str = "") -> list[dict[str, Any]]:
        """Return the logged events, optionally only those called *name*."""
        return [event for event in self._lines.read(self.log) if not name or event.get("event") == name]

    def cleanup(self) -> None:
        """Stop the relay, and assert that it logged only declared events and fields."""
        super().cleanup()
        declared = {event.name: {"at", "event", "level", "node", *event.fields.split()} for event in EVENTS}
        lines = self.events() if self.log.exists() else []
        undeclared = {(line["event"], *(line.keys() - declared[line["event"]])) for line in lines if "event" in line}
        assert not [line for line in undeclared if len(line) > 1], undeclared

    def worker_pids(self, role: str) -> list[int]:
        """Return the PIDs of the running workers of *role*."""
        pids = [event["pid"] for event in self.events("worker.started") if event["role"] == role]
        return [pid for pid in pids if Path(f"/proc/{pid}").exists()]


class Sink(Program):
    """``mtaq sink``, logging every message that it accepts."""

    def __init__(self, directory: Path, *arguments: str, keep: bool = True) -> None:
        self.port = free_port()
        self.noted = directory / "sink.jsonl"
        self.maildir = directory / "sink"
        storage = ["--maildir", str(self.maildir)] if keep else ["--discard"]
        super().__init__(
            directory,
            "sink",
            "sink",
            "--listen",
            f"127.0.0.1:{self.port}",
            "--log",
            str(self.noted),
            *storage,
            *arguments,
        )

    def start(self) -> None:
        """Start the sink and wait until it listens."""
        super().start()

        def listens() -> bool:
            with contextlib.suppress(OSError):
                socket.create_connection(("127.0.0.1", self.port), 1).close()
                return True
            return False

        wait_until(listens, "the sink to listen")

    def notes(self) -> list[dict[str, Any]]:
        """Return the log record of each message, ignoring an incomplete last line."""
        return self._lines.read(self.noted) if self.noted.exists() else []

    def count_messages(self) -> int:
        """Return the number of accepted messages. Unlike ``notes``, this is cheap enough to poll under load."""
        return self.noted.read_bytes().count(b"\n") if self.noted.exists() else 0

    def contents(self) -> list[bytes]:
        """Return the content of every stored message."""
        directory = self.maildir / "new"
        return [path.read_bytes() for path in sorted(directory.iterdir())] if directory.exists() else []
