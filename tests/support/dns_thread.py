"""Runs the server of ``tests.support.dns_server`` in a thread, for synchronous tests."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any

from tests.support.dns_server import DnsServer, Zones
from tests.support.waiting import MAX_WAIT_S


@contextlib.contextmanager
def running_dns(zones: Zones, **options: Any) -> Iterator[DnsServer]:
    """Serve *zones*, which can be replaced at any time by assigning to ``server.zones``."""
    started: Future[tuple[DnsServer, asyncio.AbstractEventLoop, asyncio.Event]] = Future()

    async def serve() -> None:
        stop = asyncio.Event()
        async with DnsServer(zones, **options) as server:
            started.set_result((server, asyncio.get_running_loop(), stop))
            await stop.wait()

    def run() -> None:
        try:
            asyncio.run(serve())
        except BaseException as error:
            if not started.done():
                started.set_exception(error)
            raise

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    server, loop, stop = started.result(30)
    try:
        yield server
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join(MAX_WAIT_S)
