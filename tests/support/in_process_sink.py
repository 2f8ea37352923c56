"""The server of ``mtaq sink`` inside the test process, which starts faster than a subprocess."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from mtaq.cli.sink.addresses import SinkAddress
from mtaq.cli.sink.certificates import SinkAuthority
from mtaq.cli.sink.host import SinkHost
from mtaq.cli.sink.profile import Profile
from mtaq.cli.sink.record import SinkRecorder
from mtaq.cli.sink.script import parse_script
from mtaq.cli.sink.server import SinkBuilder, start, stop
from mtaq.net.listeners import listen


class Notes:
    """Reads the log and the messages that a sink has written to a directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.log = directory / "log"

    def lines(self, event: str = "") -> list[dict[str, Any]]:
        """Return the log records, optionally only those of *event*."""
        lines = [json.loads(line) for line in self.log.read_text().splitlines()]
        return [line for line in lines if event in ("", line["event"])]

    def notes(self) -> list[dict[str, Any]]:
        """Return the log record of each message."""
        return self.lines("message")

    def contents(self) -> list[bytes]:
        """Return the content of each message, in order of arrival."""
        return [path.read_bytes() for path in sorted((self.directory / "mail" / "new").iterdir())]


class RunningSink(Notes):
    """A sink that runs in a thread, on a free loopback port.

    Attributes:
        authority: The CA that signs its certificates.
    """

    def __init__(
        self,
        directory: Path,
        certificate: Path | None = None,
        *,
        percent: float = 100.0,
        seed: int | None = None,
        script: str = "",
        log_all: bool = False,
        implicit_tls: bool = False,
    ) -> None:
        super().__init__(directory)
        builder = _builder(directory, certificate, script, log_all, percent=percent, seed=seed)
        self.authority = builder.authority
        [listener] = listen(["127.0.0.1"], [0])
        self.port: int = listener.port
        self._sink = builder.build(SinkAddress("127.0.0.1", self.port), implicit_tls=implicit_tls)
        self._loop = asyncio.new_event_loop()
        self._server = self._loop.run_until_complete(start(self._sink, listener.sock))
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()

    @property
    def open(self) -> int:
        """The number of open connections."""
        return len(self._sink.connections)

    def stop(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.run_until_complete(self._stop())
        self._loop.close()

    async def _stop(self) -> None:
        await stop([self._server], [self._sink])
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class InProcessSink(Notes):
    """A sink that runs in the test's event loop, on one or more IP addresses.

    Attributes:
        port: The port, which is the same on every address.
        sinks: One for each address.
        authority: The CA that signs their certificates.
    """

    def __init__(self, directory: Path, port: int, sinks: Sequence[SinkHost], authority: SinkAuthority) -> None:
        super().__init__(directory)
        self.port = port
        self.sinks = sinks
        self.authority = authority

    @property
    def open(self) -> int:
        """The number of open connections."""
        return sum(len(sink.connections) for sink in self.sinks)


@asynccontextmanager
async def scripted(
    directory: Path, script: str, *, ips: Sequence[str] = ("127.0.0.1",), certificate: Path | None = None
) -> AsyncIterator[InProcessSink]:
    """Run a sink with the fault *script* and full logging."""
    builder = _builder(directory, certificate, script, True, percent=100.0, seed=None)
    port, servers, sinks = 0, [], []
    for ip in ips:
        [listener] = listen([ip], [port])
        port = listener.port
        sinks.append(builder.build(SinkAddress(ip, port)))
        servers.append(await start(sinks[-1], listener.sock))
    try:
        yield InProcessSink(directory, port, sinks, builder.authority)
    finally:
        await stop(servers, sinks)


def _builder(
    directory: Path,
    certificate: Path | None,
    text: str,
    log_all: bool,
    *,
    percent: float,
    seed: int | None,
) -> SinkBuilder:
    recorder = SinkRecorder(maildir=directory / "mail", log=directory / "log", verbose=False, log_all=log_all)
    profile = Profile(hostname="sink.test", max_size_bytes=1_000_000, certificate=certificate)
    return SinkBuilder(recorder, parse_script(text, "script"), profile, percent=percent, seed=seed)
