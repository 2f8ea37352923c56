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
from mtaq.model.ip import plain_address
from mtaq.model.times import utc_now
from mtaq.state.aside import begin_aside
from mtaq.state.control import LiveControl, Prepared, prepare
from mtaq.state.database import Database, StateUnavailable, Versions
from mtaq.state.engine import sqlite_path
from mtaq.state.kinds import KINDS
from mtaq.state.kinds.block import Block
from mtaq.state.suppression_store import SuppressionStore
from mtaq.state.suppressions import SuppressionReader
from mtaq.state.values import client_network, end_after
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import BLOCK_ADDED, STATE_LOST, STATE_RESTORED

T = TypeVar("T")

#: Polling intervals. A change must reach every process within two seconds.
SQLITE_POLL_S = 0.5
POSTGRESQL_POLL_S = 1.5

#: The pause between syncs is a multiple of the last sync's duration, within these bounds, however many notifications
#: arrive.
_PAUSE_S, _LONGEST_PAUSE_S, _PAUSES = 0.2, 1.0, 5
_RETRY_S = 1.0
_CLOSE_TIMEOUT_S = 2.0

#: Overall timeout for a database call; longer than the driver's own timeouts.
ANSWER_TIMEOUT_S = 20.0


class State:
    """One process's view of the runtime rules.

    Attributes:
        control: The loaded rules, for lookups.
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
            for_delivery: Whether to load delivery rules as well as inbound ones. Other processes should hold neither
                the private keys nor a large suppression list.
        """
        self._database = database
        self._events = events
        self._clock = clock
        self._ttl_s = ttl_s
        self._poll_s = poll_s
        self._announce = announce
        self._for_delivery = for_delivery
        self._kinds = [name for name, kind in KINDS.items() if for_delivery or kind.for_reception]
        self._known: Versions = {}
        self._read_all_at = 0.0
        self._lost = False
        self._wake = asyncio.Event()
        self.control = LiveControl(clock, self._wake.set)
        self._suppressions = SuppressionReader(self.control)
        self._task: asyncio.Task[None] | None = None
        self._working: asyncio.Future[Any] | None = None

    def is_local(self, address: Address) -> bool:
        """Return whether *address* is a local recipient."""
        table = self.control.tables.get("local_addresses")
        return table is not None and table.find(address) is not None

    def block_for(self, ip: str) -> Block | None:
        """Return the block that applies to the client *ip*, or ``None``."""
        table = self.control.tables.get("blocks")
        found: Block | None = None if table is None else table.find(ip, self._clock())
        return found

    def ehlo_name(self, ip: str) -> str | None:
        """Return the EHLO name configured for the local *ip*, or ``None``."""
        names: dict[str, str] = self.control.tables.get("sources", {})
        name = names.get(ip)
        if name is None and ":" in ip and names:
            with contextlib.suppress(ValueError):
                name = names.get(str(plain_address(ip)))
        return name

    async def add_block(self, network: str, *, reason: str, duration_s: float, automatic: bool = True) -> None:
        """Block *network* for *duration_s* seconds. The block applies locally at once and is saved in the background.

        A single IPv6 address is widened to its /64.

        Raises:
            ValueError: *network* is not an IP address or network.
        """
        now = self._clock()
        block = Block(
            network=str(client_network(network)),
            reason=reason,
            expires_at=end_after(now, duration_s),
            automatic=automatic,
            created_at=now,
        )
        if self.control.add(block):
            self._events.write(BLOCK_ADDED, network=block.network, reason=reason)

    def notice(self, _body: bytes = b"") -> None:
        """Wake the background task to check for changes."""
        self._wake.set()

    async def start(self) -> None:
        """Load all rules, waiting indefinitely for the database, then start the background sync.

        Raises:
            ConfigError: The database is unusable.
        """
        while True:
            if await self._round(is_first=True):
                break
            await asyncio.sleep(_RETRY_S)
        self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        """Try briefly to save pending rules, then close the database. Safe to call twice."""
        task, self._task = self._task, None
        if task is None:
            return
        task.cancel()
        await asyncio.wait([task])
        with contextlib.suppress(TimeoutError, StateUnavailable):
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                if self._working is not None:
                    await asyncio.wait([self._working])
                await self._write()
                await self._do(self._database.close)

    async def _run(self) -> None:
        clock = asyncio.get_running_loop().time
        while True:
            began_s = clock()
            self._wake.clear()
            try:
                await self._round()
            except Exception as error:  # keep the task alive; the next sync may succeed
                self._events.bug(error)
            pause_s = min(max(_PAUSE_S, _PAUSES * (clock() - began_s)), _LONGEST_PAUSE_S)
            await asyncio.sleep(pause_s)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._poll_s - pause_s):
                    await self._wake.wait()

    async def _round(self, *, is_first: bool = False) -> bool:
        """Save pending rules and load changes. Return whether the database was available."""
        try:
            if is_first:
                await self._do(self._database.open)
            await self._write()
            await self._read()
        except StateUnavailable as error:
            if not self._lost:
                self._lost = True
                self._events.write(STATE_LOST, reason=str(error))
            return False
        if self._lost:
            self._lost = False
            self._events.write(STATE_RESTORED)
        return True

    async def _write(self) -> None:
        now = self._clock()
        entries = [entry for entry in self.control.unwritten.values() if not entry.is_over(now)]
        if entries:
            await self._do(lambda: self._database.put(entries, now=now))
        self.control.forget_written(entries)
        if entries and self._announce is not None:
            with contextlib.suppress(BrokerError):  # other processes also poll
                await self._announce(b"changed")

    async def _read(self) -> None:
        now_s = asyncio.get_running_loop().time()
        is_stale = self._lost or now_s - self._read_all_at >= self._ttl_s
        known = None if is_stale or not self._known else self._known
        versions, prepared = await self._do(lambda: self._prepared(known))
        if is_stale:
            self._read_all_at = now_s
        changed = {name for name, version in versions.items() if self._known.get(name) != version}
        self._known = versions
        for kind, entries in prepared.items():
            self.control.replace(kind, entries)
        if self._for_delivery:
            self.control.tell(changed - {"suppressions"})
            await self._read_suppressions(is_stale=is_stale)
            self.control.tell(changed & {"suppressions"})

    def _prepared(self, known: Versions | None) -> tuple[Versions, dict[str, Prepared]]:
        """Load and index the changed rule types. This call blocks."""
        versions, contents = self._database.read(self._kinds, known=known)
        return versions, {kind: prepare(kind, entries) for kind, entries in contents.items()}

    async def _read_suppressions(self, *, is_stale: bool) -> None:
        reader = self._suppressions
        is_last = reader.known == self._known.get("suppressions", 0)
        while not is_last:
            page = await self._do(lambda: SuppressionStore(self._database).read(reader.known, is_begun=reader.is_begun))
            is_last = await self._do(partial(reader.take, page))
        if is_stale:
            now = self._clock()
            number = await self._do(lambda: SuppressionStore(self._database).count(now))
            await self._do(lambda: reader.check(number, now))

    async def _do(self, work: Callable[[], T]) -> T:
        """Run one database call in a thread, with a timeout."""
        self._working = working = begin_aside(work)
        await asyncio.wait([working], timeout=ANSWER_TIMEOUT_S)
        if not working.done():  # abandon the hung thread and its connection
            self._database = self._database.renewed()
            raise StateUnavailable(f"{self._database}: no response within {ANSWER_TIMEOUT_S:g} s")
        return working.result()


def open_state(
    address: str,
    *,
    events: EventLog,
    clock: Callable[[], datetime],
    ttl_s: float,
    announce: Callable[[bytes], Awaitable[None]] | None = None,
    for_delivery: bool = True,
) -> State:
    """Create an unstarted ``State`` for the database at *address*."""
    poll_s = SQLITE_POLL_S if sqlite_path(address) else POSTGRESQL_POLL_S
    return State(
        Database(address),
        events=events,
        clock=clock,
        ttl_s=ttl_s,
        poll_s=poll_s,
        announce=announce,
        for_delivery=for_delivery,
    )


#: Timeout for broadcasting a change. Other processes also poll, so a failure is harmless.
ANNOUNCE_S = 5.0


def state_for(settings: Settings, broker: Broker, events: EventLog, *, for_delivery: bool) -> State:
    """Create an unstarted ``State`` that announces its changes through *broker*."""
    exchange = settings.state.cluster_exchange
    return open_state(
        settings.database_address,
        events=events,
        clock=utc_now,
        ttl_s=settings.state.database_ttl,
        announce=partial(broker.broadcast, exchange, timeout_s=ANNOUNCE_S) if exchange else None,
        for_delivery=for_delivery,
    )


def hear_of_changes(settings: Settings, broker: Broker, state: State) -> None:
    """Make *state* sync immediately when another process announces a change."""
    if settings.state.cluster_exchange:
        broker.subscribe(settings.state.cluster_exchange, state.notice)
