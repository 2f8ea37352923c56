"""Fakes for the SMTP server tests."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from mtaq.broker.port import Broker
from mtaq.config import Settings, load
from mtaq.limits.memory import MemoryBudget
from mtaq.limits.slots import ConnectionSlots
from mtaq.model.address import Address
from mtaq.model.errors import NoSuchDomain
from mtaq.model.message import ConnectionInfo
from mtaq.model.queue_message import BrokerState, QueueMessage
from mtaq.receive.auth.authenticator import Authenticator
from mtaq.receive.connection_services import ServerResources
from mtaq.receive.domains import DomainCheck
from mtaq.receive.message import SessionContext
from mtaq.receive.policy import PortPolicy
from mtaq.receive.rejected_mail import RejectedMailSaver
from mtaq.rules.types.block import Block
from mtaq.storage.logins.local import LoginFailureStore
from mtaq.telemetry.events import EventLog

NOW = datetime(2026, 5, 1, 5, 59, 58, tzinfo=UTC)


@dataclass
class ManualBroker:
    """A broker whose publishes wait until the test confirms or fails them."""

    state: BrokerState = BrokerState.UP
    waiting: list[tuple[str, QueueMessage, asyncio.Future[None]]] = field(default_factory=list)

    async def publish(self, queue: str, queue_message: QueueMessage, *, timeout_s: float) -> None:
        """Wait for ``settle``."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.waiting.append((queue, queue_message, future))
        await future

    def settle(self, number: int, error: Exception | None = None) -> None:
        """Confirm the *number*-th publish, or fail it with *error*."""
        future = self.waiting[number][2]
        if error is None:
            future.set_result(None)
        else:
            future.set_exception(error)


class PromptBroker:
    """A broker that confirms immediately and records the published messages in ``messages``."""

    def __init__(self) -> None:
        self.state = BrokerState.UP
        self.messages: list[tuple[str, QueueMessage]] = []

    async def publish(self, queue: str, queue_message: QueueMessage, *, timeout_s: float) -> None:
        """Record the message."""
        self.messages.append((queue, queue_message))


class Names:
    """A host name source with no configured names."""

    def configured_name(self, local_ip: str) -> str | None:
        """Return ``None``."""
        return None

    def resolved_name(self, local_ip: str) -> str:
        """Return the same name for every address."""
        return "found.test"


class State:
    """Fake rules: ``local`` addresses, ``blocked`` IPs, and the automatic blocks that were ``added``."""

    def __init__(self) -> None:
        self.local: set[Address] = set()
        self.blocked: set[str] = set()
        self.added: list[tuple[str, str]] = []

    def is_local_domain(self, domain: str) -> bool:
        return any(address.domain == domain for address in self.local)

    def is_local(self, address: Address, delimiters: str = "") -> bool:
        """Return whether the address is local."""
        return address in self.local

    def find_block(self, ip: str) -> Block | None:
        """Return a block if the IP is blocked."""
        return Block(network=ip, created_at=NOW) if ip in self.blocked else None

    async def add_block(self, network: str, *, reason: str, duration_s: float, automatic: bool = True) -> None:
        """Record the block."""
        self.added.append((network, reason))


class Counts:
    """Per-process counters whose window never expires."""

    def __init__(self) -> None:
        self.counts: dict[bytes, int] = {}

    def acquire(self, key: bytes, *, limit: int, now: float) -> float:
        """Increment the count, unless it has reached the limit."""
        if self.counts.get(key, 0) >= limit:
            return 1.0
        self.add(key, now=now)
        return 0.0

    def add(self, key: bytes, *, now: float) -> int:
        """Increment the count."""
        self.counts[key] = self.counts.get(key, 0) + 1
        return self.counts[key]

    def count(self, key: bytes, *, now: float) -> int:
        """Return the count."""
        return self.counts.get(key, 0)


class Domains:
    """A resolver for which every domain exists, except those in ``unknown``."""

    def __init__(self) -> None:
        self.unknown: set[str] = set()

    async def resolve_mx(self, domain: str) -> list[object]:
        """Return no MX hosts, or raise for an unknown domain."""
        if domain in self.unknown:
            raise NoSuchDomain(domain)
        return []


class Lines:
    """A log sink that keeps its records."""

    def __init__(self) -> None:
        self.records: list[dict[str, Any]] = []

    def write(self, level: int, record: dict[str, Any]) -> None:
        """Keep the record."""
        self.records.append(record)


def settings(**options: str) -> Settings:
    """Return settings with some options given."""
    overrides = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
    return load(path="/dev/null", environ={}, overrides=overrides)


def policy(
    port: int = 25,
    broker_max_bytes: int | None = None,
    starttls: bool = False,
    logins: Authenticator | None = None,
    **options: str,
) -> PortPolicy:
    """Return the policy of a port."""
    return PortPolicy(
        settings(**options).receive(port), port=port, hostnames=Names(), broker_max_bytes=broker_max_bytes,
        starttls=starttls, authenticator=logins,
    )  # fmt: skip


def event_log() -> tuple[EventLog, Lines]:
    """Return an event log and its sink."""
    lines = Lines()
    return EventLog(lines, node="test", clock=lambda: NOW), lines


def facilities(
    broker: Broker, slots: ConnectionSlots, events: EventLog, *, state: State | None = None, memory_bytes: int = 2**30
) -> ServerResources:
    """Return the resources of a single-process SMTP server."""
    return ServerResources(
        broker=broker, broker_watch=broker, slots=slots, state=state or State(), rates=Counts(), abuse_counts=Counts(),
        domains=DomainCheck(Domains()), memory=MemoryBudget(memory_bytes), events=events, clock=lambda: NOW,
        now=lambda: 0.0, login_failures=LoginFailureStore(),
    )  # fmt: skip


def no_evidence(broker: Broker, queue: str | None = None) -> RejectedMailSaver:
    """Return a saver that publishes rejected mail to *queue*, or discards it."""
    tasks: set[asyncio.Task[None]] = set()
    return RejectedMailSaver(queue, broker=broker, track_task=tasks.add, server_id="test", clock=lambda: NOW)


def facts(port_policy: PortPolicy, local_ip: str = "127.0.0.1") -> SessionContext:
    """Return the context of a plain session."""
    connection = ConnectionInfo(
        local_ip=local_ip, local_port=25, remote_ip="198.51.100.7", remote_port=40112, helo="client.test"
    )
    return SessionContext(
        session_id="s-1", connection=connection, hostname="relay.test", esmtp=True, policy=port_policy,
        hook=port_policy.hook,
    )  # fmt: skip
