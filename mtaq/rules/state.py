"""Keeps a process's in-memory rules in sync with the database.

Lookups are synchronous and never block. A background task checks the database's version counters every ``poll_s``
seconds and on each change notification, and reloads the changed rules in a thread. It reloads everything at least every
``ttl_s`` seconds.

During a database outage, which is logged once, mail keeps flowing under the last known rules. Rules added in the
meantime apply locally and are saved when the database returns.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from datetime import datetime
from functools import partial
from typing import Any, TypeVar

from mtaq.broker.port import Broker
from mtaq.config import Settings
from mtaq.model.address import Address
from mtaq.model.errors import BrokerError
from mtaq.model.ip import parse_unmapped_ip
from mtaq.model.times import utc_now
from mtaq.rules.blocking import start_in_thread
from mtaq.rules.cancellations import CANCELLATIONS, CancellationSync
from mtaq.rules.database import Database, StateUnavailable, Versions
from mtaq.rules.engine import sqlite_path
from mtaq.rules.rule_set import LiveRules, RuleIndex, build_index
from mtaq.rules.suppression_store import SuppressionStore
from mtaq.rules.suppressions import SuppressionReader
from mtaq.rules.types import RULE_TYPES
from mtaq.rules.types.block import Block
from mtaq.rules.values import client_network, expiry_after
from mtaq.runtime.tasks import BackgroundTasks, wait_for_event
from mtaq.telemetry.event_types import BLOCK_ADDED, STATE_LOST, STATE_RESTORED
from mtaq.telemetry.events import EventLog

T = TypeVar("T")

#: Polling intervals. A change must reach every process within two seconds.
POLL_S = 1.5
#: For SQLite, if commands cannot announce their changes over RabbitMQ.
FAST_POLL_S = 0.5

#: The pause between syncs is a multiple of the last sync's duration, within these bounds, however many notifications
#: arrive.
_MIN_PAUSE_S, _MAX_PAUSE_S, _PAUSE_FACTOR = 0.2, 1.0, 5
_RETRY_DELAY_S = 1.0
_CLOSE_TIMEOUT_S = 2.0

#: Overall timeout for a database call; longer than the driver's own timeouts.
CALL_TIMEOUT_S = 20.0


class State:
    """One process's view of the runtime rules.

    Attributes:
        rules: The loaded rules, for lookups.
    """

    def __init__(
        self,
        database: Database,
        *,
        events: EventLog,
        clock: Callable[[], datetime],
        ttl_s: float,
        poll_s: float,
        announce: Callable[[bytes], Awaitable[None]] | None = None,
        for_delivery: bool = True,
    ) -> None:
        """Initialize. No rules are loaded until ``start``.

        Args:
            database: The rule database, for exclusive use by this object.
            events: The event log.
            clock: Returns the current timezone-aware time, for rule expiry.
            ttl_s: The maximum interval between full reloads.
            poll_s: The interval between checks for changes.
            announce: Notifies other processes of a change; may raise ``BrokerError``.
            for_delivery: Whether to load delivery rules as well as inbound ones. Only delivery needs the private keys
                and the suppression list, which may be large.
        """
        self._database = database
        self._events = events
        self._clock = clock
        self._ttl_s = ttl_s
        self._poll_s = poll_s
        self._announce = announce
        self._for_delivery = for_delivery
        self._rule_types = [name for name, rule_type in RULE_TYPES.items() if for_delivery or rule_type.used_inbound]
        self._versions: Versions = {}
        self._last_full_load_s = 0.0
        self._is_unavailable = False
        self._wake_event = asyncio.Event()
        self.rules = LiveRules(clock, self._wake_event.set)
        self._suppressions = SuppressionReader(self.rules)
        self._cancellations = CancellationSync(self.rules)
        self._tasks = BackgroundTasks(events)
        self._pending_call: asyncio.Future[Any] | None = None

    def is_local(self, address: Address, delimiters: str = "") -> bool:
        """Return whether *address* is a local recipient; *delimiters* is ``smtp-recipient-delimiter``."""
        table = self.rules.tables.get("local_addresses")
        return table is not None and table.find(address, delimiters) is not None

    def is_local_domain(self, domain: str) -> bool:
        """Return whether *domain* has any local addresses."""
        table = self.rules.tables.get("local_addresses")
        return table is not None and domain in table.known_domains

    def find_block(self, ip: str) -> Block | None:
        """Return the block that applies to the client *ip*, or ``None``."""
        table = self.rules.tables.get("blocks")
        block: Block | None = None if table is None else table.find(ip, self._clock())
        return block

    def ehlo_name(self, ip: str) -> str | None:
        """Return the EHLO name configured for the local *ip*, or ``None``."""
        sources = self.rules.tables.get("sources")
        ehlo_names: dict[str, str] = {} if sources is None else sources.ehlo_names
        name = ehlo_names.get(ip)
        if name is None and ":" in ip and ehlo_names:
            with contextlib.suppress(ValueError):
                name = ehlo_names.get(str(parse_unmapped_ip(ip)))
        return name

    async def add_block(self, network: str, *, reason: str, duration_s: float, automatic: bool = True) -> None:
        """Block a network temporarily. The block applies to this process at once and is saved in the background.

        A single IPv6 address is widened to its /64.

        Raises:
            ValueError: *network* is not an IP address or network.
        """
        now = self._clock()
        block = Block(
            network=str(client_network(network)),
            reason=reason,
            expires_at=expiry_after(now, duration_s),
            automatic=automatic,
            created_at=now,
        )
        if self.rules.add(block):
            self._events.write(BLOCK_ADDED, network=block.network, reason=reason)

    def on_change_notification(self, _body: bytes = b"") -> None:
        """Wake the background task to check for changes."""
        self._wake_event.set()

    async def start(self) -> None:
        """Load all rules, waiting indefinitely for the database, then start the background sync.

        Raises:
            ConfigError: The database is unusable.
        """
        while not await self._sync(is_first=True):  # noqa: ASYNC110 - polls a server
            await asyncio.sleep(_RETRY_DELAY_S)
        self._tasks.keep_running(self._run)

    async def stop(self) -> None:
        """Try briefly to save pending rules, then close the database. Safe to call twice."""
        if not self._tasks:
            return
        await self._tasks.stop()
        with contextlib.suppress(TimeoutError, StateUnavailable):
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                if self._pending_call is not None:
                    await asyncio.wait([self._pending_call])
                await self._save_pending()
                await self._sync_cancellations()
                await self._call_in_thread(self._database.close)

    async def _run(self) -> None:
        clock = asyncio.get_running_loop().time
        while True:
            started_at = clock()
            self._wake_event.clear()
            try:
                await self._sync()
            except Exception as error:  # keep the task alive; the next sync may succeed
                self._events.bug(error)
            pause_s = min(max(_MIN_PAUSE_S, _PAUSE_FACTOR * (clock() - started_at)), _MAX_PAUSE_S)
            await asyncio.sleep(pause_s)
            await wait_for_event(self._wake_event, self._poll_s - pause_s)

    async def _sync(self, *, is_first: bool = False) -> bool:
        """Save pending rules and load changes. Return whether the database was available."""
        try:
            if is_first:
                await self._call_in_thread(self._database.open)
            await self._save_pending()
            await self._load_changes()
        except StateUnavailable as error:
            if not self._is_unavailable:
                self._is_unavailable = True
                self._events.write(STATE_LOST, reason=str(error))
            return False
        if self._is_unavailable:
            self._is_unavailable = False
            self._events.write(STATE_RESTORED)
        return True

    async def _save_pending(self) -> None:
        now = self._clock()
        for rule_type, id in list(self.rules.unsaved_removals):
            await self._call_in_thread(partial(self._database.remove, rule_type, [id], now=now))
            self.rules.unsaved_removals.discard((rule_type, id))
        rules = [rule for rule in self.rules.unsaved.values() if not rule.is_expired(now)]
        if rules:
            await self._call_in_thread(lambda: self._database.put(rules, now=now))
        self.rules.mark_saved(rules)
        if rules and self._announce is not None:
            with contextlib.suppress(BrokerError):  # other processes also poll
                await self._announce(b"changed")

    async def _load_changes(self) -> None:
        now_s = asyncio.get_running_loop().time()
        is_stale = self._is_unavailable or now_s - self._last_full_load_s >= self._ttl_s
        known_versions = None if is_stale or not self._versions else self._versions
        versions, indexes = await self._call_in_thread(lambda: self._load_indexes(known_versions))
        if is_stale:
            self._last_full_load_s = now_s
        changed_types = {name for name, version in versions.items() if self._versions.get(name) != version}
        self._versions = versions
        for rule_type, index in indexes.items():
            self.rules.replace(rule_type, index)
        if self._for_delivery:
            self.rules.notify_changed(changed_types - {"suppressions", CANCELLATIONS})
            await self._sync_cancellations(has_changed=is_stale or CANCELLATIONS in changed_types)
            await self._read_suppressions(is_stale=is_stale)
            self.rules.notify_changed(changed_types & {"suppressions"})

    def _load_indexes(self, known_versions: Versions | None) -> tuple[Versions, dict[str, RuleIndex]]:
        """Load and index the changed rule types. This call blocks."""
        versions, rules_by_type = self._database.read(self._rule_types, known_versions=known_versions)
        return versions, {rule_type: build_index(rule_type, rules) for rule_type, rules in rules_by_type.items()}

    async def _sync_cancellations(self, *, has_changed: bool = False) -> None:
        if self._cancellations.has_progress or (has_changed and CANCELLATIONS in self._versions):
            table = await self._call_in_thread(partial(self._cancellations.exchange, self._database, self._clock()))
            self._cancellations.install(table)

    async def _read_suppressions(self, *, is_stale: bool) -> None:
        reader = self._suppressions
        is_up_to_date = reader.version == self._versions.get("suppressions", 0)
        while not is_up_to_date:
            page = await self._call_in_thread(
                lambda: SuppressionStore(self._database).read(reader.version, is_continuation=reader.is_reloading)
            )
            is_up_to_date = await self._call_in_thread(partial(reader.apply_page, page))
        if is_stale:
            now = self._clock()
            count = await self._call_in_thread(lambda: SuppressionStore(self._database).count(now))
            await self._call_in_thread(lambda: reader.verify_count(count, now))

    async def _call_in_thread(self, function: Callable[[], T]) -> T:
        """Run one database call in a thread, with a timeout."""
        self._pending_call = call = start_in_thread(function)
        await asyncio.wait([call], timeout=CALL_TIMEOUT_S)
        if not call.done():  # abandon the hung thread and its connection
            self._database = self._database.clone()
            raise StateUnavailable(f"{self._database}: no response within {CALL_TIMEOUT_S:g} s")
        return call.result()


#: Timeout for broadcasting a change. Other processes also poll, so a failure is harmless.
ANNOUNCE_TIMEOUT_S = 5.0


def create_state(settings: Settings, broker: Broker, events: EventLog, *, for_delivery: bool) -> State:
    """Create a ``State`` that announces rule changes through the broker. The caller must ``start`` it."""
    exchange = settings.state.cluster_exchange
    is_notified = bool(exchange) and not settings.queues.rabbitmq_address[0].startswith("embedded:")
    # When changes are announced, polling is only a fallback.
    poll_s = FAST_POLL_S if sqlite_path(settings.database_address) and not is_notified else POLL_S
    return State(
        Database(settings.database_address),
        events=events,
        clock=utc_now,
        ttl_s=settings.state.database_ttl,
        poll_s=poll_s,
        announce=partial(broker.broadcast, exchange, timeout_s=ANNOUNCE_TIMEOUT_S) if exchange else None,
        for_delivery=for_delivery,
    )


def subscribe_to_changes(settings: Settings, broker: Broker, state: State) -> None:
    """Subscribe to rule change notifications from other processes, so that the rules are synced immediately."""
    if settings.state.cluster_exchange:
        broker.subscribe(settings.state.cluster_exchange, state.on_change_notification)
