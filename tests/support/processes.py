"""Starts third-party servers, waits until they listen, and stops them after the test."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import time
from collections.abc import Iterator


@contextlib.contextmanager
def running(command: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run *command* with its output discarded, and only ``PATH`` in its environment."""
    process = subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env={"PATH": os.environ["PATH"]},
    )
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(10)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def wait_for_tcp(port: int, process: subprocess.Popen[bytes], *, seconds: float) -> None:
    """Wait until *process* accepts connections on *port*. Raise ``RuntimeError`` if it exits or times out."""
    deadline_s = time.monotonic() + seconds
    while True:
        try:
            socket.create_connection(("127.0.0.1", port), 1).close()
            return
        except OSError:
            sleep_before_retry(process, deadline_s)


def sleep_before_retry(process: subprocess.Popen[bytes], deadline_s: float) -> None:
    """Sleep before the next poll. Raise ``RuntimeError`` if *process* has exited or the deadline has passed."""
    if process.poll() is not None or time.monotonic() > deadline_s:
        raise RuntimeError(f"{process.args!r} did not start (status {process.returncode})")
    time.sleep(0.05)
