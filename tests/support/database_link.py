"""One host's connection to a test's PostgreSQL server, which the test can cut or freeze."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from urllib.parse import urlsplit

from mtaq.storage.postgresql.database import SharedDatabase
from tests.support.waiting import until


class DatabaseLink:
    """Forwards a loopback port to the server.

    Attributes:
        address: The ``database-address`` that leads through the link.
        database: Connected through the link.
        sent_bytes: The traffic to the server so far.
    """

    def __init__(self, address: str) -> None:
        self._server_address = address
        self._is_cut = False
        self._replies_flow = asyncio.Event()
        self._replies_flow.set()
        self._writers: set[asyncio.StreamWriter] = set()
        self.sent_bytes = 0

    async def __aenter__(self) -> DatabaseLink:
        self._listener = await asyncio.start_server(self._forward, "127.0.0.1", 0)
        port = self._listener.sockets[0].getsockname()[1]
        self.address = self._server_address.replace(f":{urlsplit(self._server_address).port}/", f":{port}/")
        self.database = SharedDatabase(self.address)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.database.close()
        self._listener.close()
        self.cut()

    def cut(self) -> None:
        """Close the connections, and all new ones."""
        self._is_cut = True
        for writer in self._writers:
            writer.transport.abort()
        self._replies_flow.set()

    def freeze(self) -> None:
        """Hold back the replies. Statements still reach the server."""
        self._replies_flow.clear()

    async def restore(self) -> None:
        """Forward again, and wait until ``database`` has reconnected."""
        self._is_cut = False
        self._replies_flow.set()
        await until(lambda: self.database.is_available)

    async def _forward(self, client_reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        server_reader, server = await asyncio.open_connection("127.0.0.1", urlsplit(self._server_address).port)
        self._writers |= {client, server}
        if self._is_cut:
            self.cut()
        await asyncio.gather(
            self._copy(client_reader, server, is_reply=False), self._copy(server_reader, client, is_reply=True)
        )
        self._writers -= {client, server}

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_reply: bool) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(65536):
                if is_reply:
                    await self._replies_flow.wait()
                else:
                    self.sent_bytes += len(data)
                if writer.is_closing():
                    return
                writer.write(data)


@contextlib.asynccontextmanager
async def database_links(address: str, count: int = 3) -> AsyncIterator[list[DatabaseLink]]:
    """Yield the links of *count* hosts to the database at *address*."""
    async with contextlib.AsyncExitStack() as stack:
        yield [await stack.enter_async_context(DatabaseLink(address)) for _ in range(count)]


async def wait_for_no_rows(database: SharedDatabase, query: str) -> None:
    """Wait until *query* returns nothing; the test's timeout applies."""
    while await database.query(query):
        await asyncio.sleep(0.02)
