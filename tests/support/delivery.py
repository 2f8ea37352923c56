"""The delivery service with in-memory fakes of its queues, journal, claims, DNS and log."""

from __future__ import annotations

import asyncio
import functools
import itertools
import random
import ssl
import uuid
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any

import orjson

from mtaq.config import DeliverOptions, DeliveryTimeouts
from mtaq.config.storage import StorageOptions
from mtaq.deliver.contents import ContentLoader
from mtaq.deliver.main import DeliveryPipeline, DeliveryResources
from mtaq.deliver.names import DeliveryNames
from mtaq.deliver.routing.router import NetworkContext
from mtaq.deliver.tls.policy import TlsPolicies
from mtaq.model.dns import MxHost
from mtaq.model.errors import BrokerUnavailable, NoSuchDomain, TooLarge, UnconfirmedPublish
from mtaq.model.queue_message import OUTBOX_TYPE, BrokerState, QueueDelivery, QueueMessage
from mtaq.net.addresses import is_local_ip, is_private
from mtaq.net.tls import client_context
from mtaq.rules.rule_set import LiveRules, build_index
from mtaq.storage.content.store import MessageStore
from mtaq.storage.journal.file import JournalEntry
from mtaq.storage.journal.local import DeliveryJournal
from mtaq.telemetry.events import EventLog
from tests.support.counters import new_counters
from tests.support.waiting import MAX_WAIT_S as MAX_WAIT_S

START = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)


def options(**changes: Any) -> DeliverOptions:
    """Return the default options, with short timeouts and no jitter.

    Transactions are not combined, because most tests use one ``outbox_json`` to stand for many different messages.
    """
    timeouts = DeliveryTimeouts(connect=5, banner=5, ehlo=5, tls=5, auth=5, mail=5, rcpt=5, data=5, block=5, dot=5)
    defaults = DeliverOptions(
        delivery_timeouts=timeouts, retry_jitter=0, delivery_allow_private=True, delivery_max_recipients=1
    )
    return replace(defaults, **changes)


def outbox_json(recipient: str = "bob@example.com", **properties: Any) -> dict[str, Any]:
    """Return a small outbox message. Underscores in property names become hyphens."""
    named = {name.replace("_", "-"): value for name, value in properties.items()}
    message = {"message-id": "test.1", "envelope": "ada@example.org", "mime": "Subject: hi\r\n\r\nhello\r\n"}
    return {**message, "recipient": recipient, **named}


class Clock:
    """A clock that advances only when the test moves it."""

    def __init__(self) -> None:
        self.now = START

    def __call__(self) -> datetime:
        return self.now

    def forward(self, seconds: float) -> None:
        self.now += timedelta(seconds=seconds)


class FakeConsumed:
    """A message that ``FakeQueues`` has dispatched to the consumer."""

    def __init__(
        self, queues: FakeQueues, body: bytes, *, publish_id: str, redelivered: bool, headers: Mapping[str, Any]
    ) -> None:
        self.queue = "outbox"
        self.body = body
        self.redelivered = redelivered
        self.interruptions = 0
        self.is_stale = False
        self.type = OUTBOX_TYPE
        self.correlation_id = "test.1"
        self.publish_id = publish_id
        self.priority = 3
        self.headers = headers
        self.settled: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._queues = queues

    def ack(self) -> None:
        self._settle("ack")

    def requeue(self) -> None:
        self._settle("requeue")

    def _settle(self, how: str) -> None:
        assert not self.settled.done(), "settled twice"
        self._queues.history.append(how)
        self.settled.set_result(how)

    async def outcome(self) -> str:
        """Wait for ``ack`` or ``requeue``."""
        async with asyncio.timeout(MAX_WAIT_S):
            return await asyncio.shield(self.settled)


@dataclass
class Stored:
    """A published message and its delay."""

    queue_message: QueueMessage
    delay_s: float

    @property
    def json(self) -> Any:
        return orjson.loads(self.queue_message.body)


class FakeQueues:
    """An in-memory broker.

    Attributes:
        stored: Published messages by queue.
        missing: Queues that do not exist.
        not_declared: Exceptions that ``declare`` raises, one per call, before it succeeds.
        max_bytes: Larger bodies are rejected.
        down: While true, every publish fails.
        history: The sequence of operations, shared with the journal.
    """

    def __init__(self, history: list[str]) -> None:
        self.stored: defaultdict[str, list[Stored]] = defaultdict(list)
        self.missing: set[str] = set()
        self.declared: list[str] = []
        self.not_declared: list[Exception] = []
        self.max_bytes = 1 << 30
        self.down = False
        self.history = history
        self.consuming = False
        self._on_message: Callable[[QueueDelivery], None] | None = None

    async def publish(self, queue: str, queue_message: QueueMessage, *, timeout_s: float, delay_s: float = 0.0) -> None:
        assert timeout_s > 0
        await asyncio.sleep(0)
        if self.down:
            raise BrokerUnavailable("away")
        if queue in self.missing:
            raise UnconfirmedPublish(f"no queue {queue}")
        if len(queue_message.body) > self.max_bytes:
            raise TooLarge(f"{len(queue_message.body)} bytes")
        self.history.append(f"publish {queue}")
        self.stored[queue].append(Stored(queue_message, delay_s))

    def consume(self, queue: str, *, prefetch: int, on_message: Callable[[QueueDelivery], None]) -> FakeQueues:
        assert (queue, prefetch) == ("outbox", 100)
        self._on_message = on_message
        self.consuming = True
        return self

    async def stop(self) -> None:
        self.consuming = False

    async def declare(self, queue: str) -> None:
        if self.not_declared:
            raise self.not_declared.pop(0)
        self.declared.append(queue)
        self.missing.discard(queue)

    def dispatch(
        self,
        message: Mapping[str, Any] | bytes,
        *,
        publish_id: str | None = None,
        redelivered: bool = False,
        headers: Mapping[str, Any] | None = None,
    ) -> FakeConsumed:
        """Pass a message to the consumer."""
        assert self._on_message is not None
        body = message if isinstance(message, bytes) else orjson.dumps(dict(message))
        consumed = FakeConsumed(
            self,
            body,
            publish_id=str(uuid.uuid4()) if publish_id is None else publish_id,
            redelivered=redelivered,
            headers=headers or {},
        )
        self._on_message(consumed)
        return consumed


@dataclass
class FakeEntry:
    data: Mapping[str, Any]
    settled: bool = False


class FakeJournal:
    """An in-memory journal. ``record`` raises each of ``failures`` once before it succeeds."""

    def __init__(self, history: list[str]) -> None:
        self.entries: dict[bytes, FakeEntry] = {}
        self.failures: list[Exception] = []
        self.state = BrokerState.UP
        self.asked = 0
        self._history = history

    async def record(self, key: bytes, entry: Mapping[str, Any], *, settled: bool = False) -> None:
        await asyncio.sleep(0)
        if self.failures:
            raise self.failures.pop(0)
        self._history.append("record")
        self.entries[key] = FakeEntry(orjson.loads(orjson.dumps(dict(entry))), settled)

    def settle(self, key: bytes) -> None:
        self._history.append("settle")
        self.entries[key].settled = True

    async def look_up(self, key: bytes) -> JournalEntry | None:
        self.asked += 1
        await asyncio.sleep(0)
        entry = self.entries.get(key)
        return None if entry is None else JournalEntry(entry.data, entry.settled)


class FakeClaims:
    """In-memory message claims."""

    def __init__(self) -> None:
        self.held: set[bytes] = set()
        self.twins: set[bytes] = set()
        self.sending: set[bytes] = set()
        self.here: set[bytes] = set()
        self.equal: defaultdict[bytes, int] = defaultdict(int)

    def try_claim(self, key: bytes) -> bool:
        if key in self.held:
            return False
        self.held.add(key)
        return True

    def release(self, key: bytes) -> None:
        self.held.remove(key)

    def mark_possible_duplicate(self, key: bytes) -> None:
        self.twins.add(key)

    def may_have_duplicate(self, key: bytes) -> bool:
        return key in self.twins

    def mark_sending(self, key: bytes) -> None:
        self.sending.add(key)

    def clear_sending(self, key: bytes) -> None:
        self.sending.discard(key)

    def was_sending(self, key: bytes) -> bool:
        return key in self.sending

    def mark_consumed(self, key: bytes) -> bool:
        """Mark *key* as consumed, and return whether it already was."""
        known = key in self.here
        self.here.add(key)
        return known

    def increment_count(self, key: bytes) -> None:
        self.equal[key] += 1

    def get_count(self, key: bytes) -> int:
        return self.equal[key]


class FakeSlots:
    """In-memory connection slots.

    Attributes:
        free: The total number of slots.
        claims: The counter that each slot is claimed for.
        elsewhere: The number of claims by other processes, by counter.
    """

    def __init__(self, free: int = 1 << 30) -> None:
        self.free = free
        self.held: set[int] = set()
        self.claims: dict[int, bytes] = {}
        self.elsewhere: dict[bytes, int] = {}
        self._numbers = itertools.count()

    def acquire(self) -> int | None:
        if len(self.held) >= self.free:
            return None
        slot = next(self._numbers)
        self.held.add(slot)
        return slot

    def release(self, slot: int) -> None:
        self.held.remove(slot)
        self.claims.pop(slot, None)

    def claim_for(self, slot: int, counter: bytes, cap: int) -> bool:
        assert slot in self.held
        others = self.count_claimed(counter)
        if others < cap:
            self.claims[slot] = counter
        return others < cap

    def count_claimed(self, counter: bytes) -> int:
        """Count the connections of all processes."""
        return sum(other == counter for other in self.claims.values()) + self.elsewhere.get(counter, 0)


def live_rules(clock: Callable[[], datetime]) -> LiveRules:
    """Return an empty rule set that has no database."""
    return LiveRules(clock, lambda: None)


def set_rules(control: LiveRules, kind: str, *entries: Any) -> None:
    """Replace all rules of the type *kind* with *entries*."""
    control.replace(kind, build_index(kind, entries))
    control.notify_changed([kind])


class FakeResolver:
    """In-memory DNS: MX hosts by domain, and addresses by host. A value that is an exception is raised."""

    def __init__(self) -> None:
        self.mx: dict[str, list[MxHost] | Exception] = {}
        self.ips: dict[str, list[str] | Exception] = {}
        self.asked: list[str] = []

    def add(self, domain: str, *hosts: tuple[int, str, str]) -> None:
        """Add MX hosts for *domain*, each as (preference, name, address)."""
        self.mx[domain] = [MxHost(preference, name) for preference, name, _ in hosts]
        self.ips |= {name: [ip] for _, name, ip in hosts}

    async def resolve_mx(self, domain: str) -> Sequence[MxHost]:
        self.asked.append(domain)
        found: Sequence[MxHost] = self._look_up(self.mx, domain)
        return found

    async def addresses(self, host: str) -> Sequence[str]:
        """Resolve *host*. An IP address resolves to itself."""
        self.asked.append(host)
        if host[0].isdigit() or ":" in host:
            return [host]
        found: Sequence[str] = self._look_up(self.ips, host)
        return found

    async def search_addresses(self, host: str) -> Sequence[str]:
        """Resolve with an empty search list."""
        return await self.addresses(host)

    @staticmethod
    def _look_up(table: Mapping[str, Any], name: str) -> Any:
        answer = table.get(name, NoSuchDomain(f"{name} does not exist"))
        if isinstance(answer, Exception):
            raise answer
        return answer


class Lines:
    """A log sink that collects its records."""

    def __init__(self) -> None:
        self.records: list[dict[str, Any]] = []

    def write(self, level: int, record: dict[str, Any]) -> None:
        self.records.append(record)

    def of(self, event: str) -> list[dict[str, Any]]:
        """Return the records of one event type."""
        return [record for record in self.records if record["event"] == event]


@functools.cache
def unverified_context() -> ssl.SSLContext:
    return client_context(verified=False)


def network_context(**changes: Any) -> NetworkContext:
    """Return a network context that verifies no certificates by default."""
    context = unverified_context()
    defaults: dict[str, Any] = {
        "is_own": is_local_ip,
        "is_private": is_private,
        "unverified_tls": context,
        "verified_tls": context,
    }
    return NetworkContext(**{**defaults, **changes})


NAMES = DeliveryNames(
    ehlo_name=lambda source: "out.test",
    outbox="outbox",
    dead="dead",
    results="results",
    success="success",
    failure="failure",
    retry="retry",
    prefetch=100,
)


@dataclass(kw_only=True)
class DeliveryHarness:
    """A delivery service whose dependencies default to fakes."""

    options: DeliverOptions = field(default_factory=options)
    names: DeliveryNames = NAMES
    network: NetworkContext = field(default_factory=network_context)
    declare: bool = False
    journal: Any = None
    claims: Any = None
    shared_journal: DeliveryJournal | None = None
    slots: Any = None
    meters: Any = None
    control: Any = None
    resolver: Any = None
    tls: Any = None
    keys: Any = None
    hosts: Any = None
    peer_may_have_sent: Callable[[], bool] = lambda: False
    queues: Any = None
    clock: Any = None
    sleep: Callable[[float], Awaitable[None]] | None = None
    store: MessageStore | None = None
    storage: StorageOptions = field(default_factory=StorageOptions)

    def __post_init__(self) -> None:
        self.history: list[str] = []
        self.clock = self.clock or Clock()
        self.lines = Lines()
        self.resolver = self.resolver or FakeResolver()
        self.queues = self.queues or FakeQueues(self.history)
        self.journal = self.journal or FakeJournal(self.history)
        self.claims = self.claims or FakeClaims()
        self.slots = self.slots or FakeSlots()
        self.control = self.control or live_rules(self.clock)
        self.slept: list[float] = []
        self.kept: deque[Any] = deque()
        self.pipeline = self._build_pipeline()
        self.service = self.pipeline.service

    def _build_pipeline(self) -> DeliveryPipeline:
        events = EventLog(self.lines, node="test", clock=self.clock, level="debug")
        events.history = self.kept
        resources = DeliveryResources(
            broker=self.queues,
            journal=self.shared_journal
            or DeliveryJournal(self.journal, self.claims, lambda: self.peer_may_have_sent()),
            content_loader=ContentLoader(self.store, self.storage, events=events, clock=self.clock),
            idempotency_keys=self.keys,
            slots=self.slots,
            counters=self.meters or new_counters(),
            rules=self.control,
            resolver=self.resolver,
            tls=self.tls or TlsPolicies(clock=self.clock),
            network=self.network,
            events=events,
            declare=self.queues.declare if self.declare else None,
            hosts=self.hosts,
            clock=self.clock,
            rng=random.Random(1),
            sleep=self.sleep or self._sleep,
        )
        return DeliveryPipeline(self.options, self.names, resources)

    async def _sleep(self, seconds: float) -> None:
        """Record the delay and yield to other tasks, without waiting that long."""
        self.slept.append(seconds)
        await asyncio.sleep(0.001)

    async def __aenter__(self) -> DeliveryHarness:
        self.service.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.service.stop(grace_s=0.2)

    async def deliver(self, message: Mapping[str, Any] | bytes, **properties: Any) -> str:
        """Dispatch *message*, wait until it is settled, and return ``ack`` or ``requeue``."""
        consumed: FakeConsumed = self.queues.dispatch(message, **properties)
        return await consumed.outcome()

    def result(self, queue: str) -> dict[str, Any]:
        """Return the last attempt's result in the only message of *queue*."""
        [stored] = self.queues.stored[queue]
        result: dict[str, Any] = stored.json["results"][-1]
        return result
