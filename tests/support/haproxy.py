"""Runs a real HAProxy."""

from __future__ import annotations

import shutil
import socket
import subprocess
import time
from pathlib import Path

from tests.support.programs import program_path
from tests.support.waiting import MAX_WAIT_S

PROGRAM = shutil.which(program_path("haproxy"))

DEFAULTS = """\
defaults
    mode tcp
    timeout connect 10s
    timeout client 2m
    timeout server 2m
"""


class Haproxy:
    """A context manager that starts HAProxy and waits until it accepts connections."""

    def __init__(self, directory: Path, configuration: str, *, listens: tuple[tuple[str, int], ...]) -> None:
        """*listens* are the addresses that *configuration* binds."""
        self._listens = listens
        self._path = directory / "haproxy.cfg"
        self._path.write_text(configuration)
        self._log = directory / "haproxy.log"

    def __enter__(self) -> Haproxy:
        assert PROGRAM is not None
        with self._log.open("wb") as log:
            self._process = subprocess.Popen([PROGRAM, "-db", "-f", str(self._path)], stdout=log, stderr=log)
        deadline = time.monotonic() + MAX_WAIT_S
        while not all(self._accepts(address) for address in self._listens):
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.__exit__()
                raise AssertionError(f"haproxy did not start:\n{self._log.read_text()}")
            time.sleep(0.05)
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()

    def _accepts(self, address: tuple[str, int]) -> bool:
        try:
            socket.create_connection(address, 5).close()
        except ConnectionRefusedError:
            return False
        return True
