"""A test harness for one SMTP connection, with a fake transport and a manually confirming broker."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any

from mtaq.receive.connection import SmtpConnection
from mtaq.receive.intake import IntakeOptions
from mtaq.receive.policy import PortPolicy
from mtaq.receive.proxy import ProxyHeader
from mtaq.receive.service import SmtpServer
from tests.unit.receive.fakes import Lines, ManualBroker, State, event_log, facilities, policy

TRANSACTION = b"MAIL FROM:<ada@example.org>\r\nRCPT TO:<grace@example.com>\r\nDATA\r\nSubject: a\r\n\r\nb\r\n.\r\n"


class Client(asyncio.Transport):
    """A fake transport that records what the server writes."""

    def __init__(self, *, tls: bool = False) -> None:
        known = {"peername": ("127.0.0.1", 40112), "sockname": ("127.0.0.1", 25)}
        super().__init__({**known, "ssl_object": object() if tls else None})
        self.received = b""
        self.reads = True
        self.closed = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Record the data."""
        self.received += data

    def close(self) -> None:
        """Mark the transport as closed."""
        self.closed = True

    def abort(self) -> None:
        """Mark the transport as closed."""
        self.closed = True

    def is_closing(self) -> bool:
        """Return whether the transport was closed."""
        return self.closed

    def pause_reading(self) -> None:
        """Record that reading is paused."""
        self.reads = False

    def resume_reading(self) -> None:
        """Record that reading has resumed."""
        self.reads = True


class FreeSlots:
    """Unlimited connection slots; ``released`` lists those that were returned."""

    def __init__(self) -> None:
        self.released: list[int] = []

    def take(self) -> int | None:
        """Always return the same slot."""
        return 7

    def claim(self, slot: int, client_ip: str, cap: int) -> bool:
        """Always succeed."""
        return True

    def release(self, slot: int) -> None:
        """Record the release."""
        self.released.append(slot)


@dataclass
class Harness:
    """An SMTP service with a connected client."""

    broker: ManualBroker = field(default_factory=ManualBroker)
    slots: FreeSlots = field(default_factory=FreeSlots)
    client: Client = field(default_factory=Client)
    state: State = field(default_factory=State)
    memory_bytes: int = 2**30
    lines: Lines = field(init=False)
    service: SmtpServer = field(init=False)
    connection: SmtpConnection = field(init=False)

    def open(self, port_policy: PortPolicy | None = None) -> Harness:
        """Connect the client."""
        self.prepare()
        return self.connect(port_policy)

    def prepare(self) -> Harness:
        """Set up the service."""
        events, self.lines = event_log()
        given = facilities(self.broker, self.slots, events, state=self.state, memory_bytes=self.memory_bytes)
        options = IntakeOptions(inbox="inbox", server_id="test", broker_max_bytes=None)
        self.service = SmtpServer(options, given, slot_wait_s=0)
        return self

    def connect(
        self,
        port_policy: PortPolicy | None = None,
        header: ProxyHeader | None = None,
        *,
        spoke_early: bool = False,
        tls: bool = False,
    ) -> Harness:
        """Connect a new client."""
        self.client = Client(tls=tls)
        selected = port_policy or policy(smtp_range="127.0.0.0/8", smtp_hostname="relay.test")
        self.connection = SmtpConnection(
            self.service.services, self.service.connections, selected, 7, "s-1", header, early_talker=spoke_early
        )
        self.connection.connection_made(self.client)
        return self

    async def until_published(self, count: int) -> None:
        """Let the loop run until *count* publishes have begun, or nothing more happens."""
        for _ in range(20):
            await asyncio.sleep(0)
            if len(self.broker.waiting) >= count:
                return

    def closed_lines(self) -> list[dict[str, Any]]:
        """Return the ``session.closed`` log records."""
        return [record for record in self.lines.records if record["event"] == "session.closed"]
