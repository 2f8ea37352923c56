"""The stores of a delivery worker, which depend on each other and so start and stop together."""

from __future__ import annotations

from contextlib import AsyncExitStack, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from mtaq.broker.port import Broker
from mtaq.config import Settings
from mtaq.limits.counters import TotalsTable
from mtaq.limits.slots import ConnectionSlots
from mtaq.model.queue_message import BrokerState
from mtaq.storage import catalogue
from mtaq.storage.idempotency.local import IdempotencyKeys
from mtaq.storage.idempotency.shared import SharedIdempotencyKeys
from mtaq.storage.journal.claims import Claims
from mtaq.storage.journal.file import Journal
from mtaq.storage.journal.local import DeliveryJournal
from mtaq.storage.journal.other_instances import PeerInstances
from mtaq.storage.journal.shared import SharedJournal
from mtaq.storage.limit_shares.agent import ShareAgent
from mtaq.storage.limit_shares.local import LocalShares
from mtaq.storage.postgresql.database import SharedDatabase
from mtaq.storage.postgresql.ip_owners import IpOwners
from mtaq.storage.postgresql.lease import Lease, read_instance_id
from mtaq.storage.stores import Stores
from mtaq.telemetry.event_types import JOURNAL_LOST, JOURNAL_RESTORED
from mtaq.telemetry.events import EventLog

ANNOUNCE_TIMEOUT_S = 5.0


class Membership(NamedTuple):
    """What a worker needs to route mail to the hosts that own its source IPs."""

    ip_owners: IpOwners
    lease: Lease


class DeliveryStores:
    """A delivery worker's journal, idempotency keys and shares of the delivery limits.

    Attributes:
        peers: The other instances that consume the same outbox but keep their own journal.
        shares: This instance's shares of the limits; ``None`` if it has the limits to itself.
    """

    journal: DeliveryJournal
    peers: PeerInstances
    idempotency_keys: IdempotencyKeys
    shares: LocalShares | None = None

    def __init__(self, data_directory: Path, events: EventLog) -> None:
        self._events = events
        self._exit_stack = AsyncExitStack()
        self._journal_directory = data_directory / catalogue.JOURNAL_DIRECTORY
        self._keys_directory = data_directory / catalogue.IDEMPOTENCY_DIRECTORY
        self._journal_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._local_journal = Journal(self._journal_directory, on_state=self._log_journal_state)
        self._claims = self._exit_stack.enter_context(closing(Claims(self._journal_directory / catalogue.CLAIMS)))

    async def start(self) -> None:
        """Open the local files."""
        await self._local_journal.start()
        await self.idempotency_keys.start()

    async def join(self) -> Membership | None:
        """Join the other hosts, once the broker is connected. Return ``None`` if there cannot be any."""
        return None

    def handle_broadcast(self, body: bytes) -> bool:
        """Handle a message from the cluster exchange; return whether it concerns only these stores."""
        self.peers.handle_announcement(body)
        return False

    def describe_obstacle(self) -> str:
        """Return why no mail can be delivered, or an empty string."""
        return "" if self.journal.is_writable else "the journal cannot be written"

    async def close(self) -> None:
        """Finish the pending writes and close the stores."""
        await self._exit_stack.aclose()

    def _log_journal_state(self, state: BrokerState, reason: str) -> None:
        if state is BrokerState.UP:
            self._events.write(JOURNAL_RESTORED)
        else:
            self._events.write(JOURNAL_LOST, reason=reason)


def open_delivery_stores(
    stores: Stores,
    settings: Settings,
    broker: Broker,
    events: EventLog,
    *,
    slots: ConnectionSlots,
    daily_counts: TotalsTable,
    is_first: bool,
) -> DeliveryStores:
    """Open a delivery worker's stores, which *stores* closes. A supervisor's first worker does their housekeeping."""

    def open_shared(database: SharedDatabase) -> DeliveryStores:
        shares = LocalShares(Path(settings.process.run_directory), slots, daily_counts)
        ip_owners = stores.open_ip_owners()
        return SharedDeliveryStores(
            settings, broker, events, database=database, shares=shares, ip_owners=ip_owners, is_first=is_first
        )

    return stores.open_pair(lambda: LocalDeliveryStores(settings, broker, events), open_shared)


class LocalDeliveryStores(DeliveryStores):
    """The ``DeliveryStores`` of a single host."""

    def __init__(self, settings: Settings, broker: Broker, events: EventLog) -> None:
        super().__init__(Path(settings.process.data_directory), events)
        exchange = settings.state.cluster_exchange
        announce = partial(broker.broadcast, exchange, timeout_s=ANNOUNCE_TIMEOUT_S) if exchange else None
        self.peers = PeerInstances(self._journal_directory, announce)
        self.journal = DeliveryJournal(self._local_journal, self._claims, self.peers.may_have_sent)
        self.idempotency_keys = IdempotencyKeys(self._keys_directory)
        for close in self.idempotency_keys.close, self._local_journal.close:
            self._exit_stack.push_async_callback(close)


class SharedDeliveryStores(DeliveryStores):
    """The ``DeliveryStores`` of a cluster, and the lease under which this process holds its messages and shares."""

    journal: SharedJournal
    shares: LocalShares

    def __init__(
        self,
        settings: Settings,
        broker: Broker,
        events: EventLog,
        *,
        database: SharedDatabase,
        shares: LocalShares,
        ip_owners: IpOwners | None,
        is_first: bool,
    ) -> None:
        run_directory, data_directory = Path(settings.process.run_directory), Path(settings.process.data_directory)
        super().__init__(data_directory, events)
        instance, exchange = read_instance_id(run_directory), settings.state.cluster_exchange
        self._ip_owners = ip_owners
        self._lease = Lease(database, instance=instance, role="deliver", broker=broker, exchange=exchange)
        self.journal = SharedJournal(
            self._journal_directory, self._local_journal, self._claims,
            database=database, lease=self._lease, broker=broker, exchange=exchange, events=events,
        )  # fmt: skip
        self.peers = self.journal.peers
        self.shares = shares
        self._share_agent = ShareAgent(
            shares, database, self._lease, events, run_directory=run_directory, data_directory=data_directory
        )
        self.idempotency_keys = keys = SharedIdempotencyKeys(self._keys_directory, database, is_first=is_first)
        # These run in reverse. The journals stop first, since peers take over as soon as the lease is released.
        for stop in self._share_agent.stop, self._lease.stop, keys.close, self._local_journal.close, self.journal.stop:
            self._exit_stack.push_async_callback(stop)

    async def join(self) -> Membership | None:
        """Take the lease and a share of the limits. Return ``None`` if the embedded queue allows no other hosts."""
        await self._lease.start()
        await self._share_agent.start()
        await self.journal.start()
        return None if self._ip_owners is None else Membership(self._ip_owners, self._lease)

    def handle_broadcast(self, body: bytes) -> bool:
        """See ``DeliveryStores.handle_broadcast``."""
        return (
            self._lease.handle_broadcast(body) or self.journal.handle_broadcast(body) or super().handle_broadcast(body)
        )

    def describe_obstacle(self) -> str:
        """See ``DeliveryStores.describe_obstacle``. A host sends nothing unless it has a share or can borrow one."""
        has_share = bool(self.shares.table.partitions) or self.shares.is_synced
        no_share = "this host cannot get its share of the delivery limits from PostgreSQL"
        return super().describe_obstacle() or ("" if has_share else no_share)
