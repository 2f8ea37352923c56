"""Runs ``mtaq script`` on a file that a test has written."""

from __future__ import annotations

import contextlib
import textwrap
from collections.abc import Iterator
from pathlib import Path

from tests.support.instance import Program
from tests.support.script_queues import ScriptQueues
from tests.support.waiting import until


class HandlerScript(Program):
    """``mtaq script``, which learns where the broker is from its environment alone."""

    def __init__(self, directory: Path, address: str, source: str, *arguments: str) -> None:
        self.path = directory / "consumer.py"
        self.path.write_text(textwrap.dedent(source))
        super().__init__(directory, "script", "script", str(self.path), *arguments)
        self.environment = {"MTAQ_RABBITMQ_ADDRESS": address}

    @property
    def output(self) -> str:
        return self.log.read_text()

    async def wait_for_output(self, text: str, count: int = 1) -> None:
        process = self.process
        assert process is not None
        await until(lambda: self.output.count(text) >= count or process.poll() is not None)
        assert self.output.count(text) >= count, self.output


@contextlib.contextmanager
def running_handler(directory: Path, queues: ScriptQueues, source: str, *arguments: str) -> Iterator[HandlerScript]:
    """Run *source* on the test's private queues."""
    names = [f"--rabbitmq-{name}={queues.names[name]}" for name in ("inbox", "outbox", "dead")]
    script = HandlerScript(directory, queues.address, source, *names, *arguments)
    script.start()
    try:
        yield script
    finally:
        script.cleanup()
        print(script.output[-4000:])  # shown if the test fails
