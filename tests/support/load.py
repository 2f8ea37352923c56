"""An SMTP load generator that records which messages were accepted.

Each message has unique recipients, so every arrival can be identified. A message is not sent again after a rejection or
a broken connection: only accepted mail counts.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from datetime import datetime

from tests.support.instance import Sink


@dataclass
class Ledger:
    """The relay's responses to the load.

    Attributes:
        accepted: Recipients whose message got a 250 reply.
        refused: The number of rejections, by reply code.
        broken: The number of connections that were lost in mid-session.
    """

    accepted: list[str] = field(default_factory=list)
    refused: dict[str, int] = field(default_factory=dict)
    broken: int = 0


class Load:
    """Sends over parallel sessions until stopped; each session waits *pause_s* between messages."""

    def __init__(
        self,
        port: int,
        *,
        sessions: int = 8,
        size_bytes: int = 2000,
        prefix: str = "m",
        pause_s: float = 0,
        recipients: int = 1,
    ) -> None:
        self.ledger = Ledger()
        self._port = port
        self._pause_s = pause_s
        self._prefix = prefix
        self._recipients = recipients
        self._numbers = itertools.count(1)
        self._line = b"x" * 76 + b"\r\n"
        self._lines = max(1, size_bytes // len(self._line))
        self._running = True
        self._tasks = [asyncio.create_task(self._session()) for _ in range(sessions)]

    async def stop(self) -> Ledger:
        """Let the messages in flight finish, and return the ledger."""
        self._running = False
        await asyncio.gather(*self._tasks)
        return self.ledger

    async def sent(self, count: int) -> None:
        """Wait until *count* recipients have been accepted."""
        while len(self.ledger.accepted) < count:
            await asyncio.sleep(0.05)

    async def _session(self) -> None:
        while self._running:
            try:
                reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
            except OSError:
                await asyncio.sleep(0.05)
                continue
            try:
                await self._send_messages(reader, writer)
            except (OSError, EOFError):
                self.ledger.broken += 1
                await asyncio.sleep(0.05)
            finally:
                writer.transport.abort()

    async def _send_messages(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if (await read_reply(reader))[:3] != "220":
            await asyncio.sleep(0.2)
            return
        await self._command(reader, writer, b"EHLO load.test\r\n")
        while self._running:
            recipients = [f"{self._prefix}{next(self._numbers)}@example.com" for _ in range(self._recipients)]
            rcpt_commands = "".join(f"RCPT TO:<{recipient}>\r\n" for recipient in recipients)
            envelope = f"MAIL FROM:<load@example.org>\r\n{rcpt_commands}DATA\r\n".encode()
            writer.write(envelope)
            replies = [await read_reply(reader) for _ in range(2 + len(recipients))]
            if replies[-1][:3] != "354":
                self._record_rejection(replies[-1])
                return
            writer.write(b"Subject: " + recipients[0].encode() + b"\r\n\r\n" + self._line * self._lines + b".\r\n")
            final = await read_reply(reader)
            if final.startswith("250"):
                self.ledger.accepted += recipients
                await asyncio.sleep(self._pause_s)
            else:
                self._record_rejection(final)
                await asyncio.sleep(0.05)
        with contextlib.suppress(OSError, EOFError):
            await self._command(reader, writer, b"QUIT\r\n")

    def _record_rejection(self, reply: str) -> None:
        key = reply[:9]
        self.ledger.refused[key] = self.ledger.refused.get(key, 0) + 1

    @staticmethod
    async def _command(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, line: bytes) -> str:
        writer.write(line)
        return await read_reply(reader)


def wait_for_arrivals(promised: Collection[str], sink: Sink, *, patience_s: float = 150) -> dict[str, list[float]]:
    """Wait until every recipient in *promised* has mail at *sink*, and return the arrival times by recipient.

    There is no overall timeout. After *patience_s* without progress, the remaining messages count as lost.
    """
    progress_at, missing = time.monotonic(), len(promised) + 1
    while True:
        arrivals: dict[str, list[float]] = {}
        for record in sink.notes():
            for recipient in record["forward-paths"]:
                arrivals.setdefault(recipient, []).append(datetime.fromisoformat(record["time"]).timestamp())
        lost = set(promised) - arrivals.keys()
        if not lost:
            return arrivals
        if len(lost) < missing:
            progress_at, missing = time.monotonic(), len(lost)
        sample = sorted(lost)[:10]
        assert time.monotonic() - progress_at < patience_s, (
            f"{len(lost)} of {len(promised)} accepted messages are lost: {sample}"
        )
        time.sleep(0.25)


async def read_reply(reader: asyncio.StreamReader) -> str:
    """Read one complete, possibly multiline, reply.

    Raises:
        EOFError: The connection was closed.
    """
    lines = []
    while True:
        line = await reader.readline()
        if not line.endswith(b"\n"):
            raise EOFError("the connection ended inside a reply")
        lines.append(line.decode("utf-8", "replace").rstrip())
        if line[3:4] != b"-":
            return "\n".join(lines)
