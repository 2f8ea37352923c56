"""The parts of a delivery worker that exist only when hosts share a PostgreSQL database."""

from __future__ import annotations

from pathlib import Path

from mtaq.broker.port import Broker
from mtaq.cluster.database import SharedDatabase
from mtaq.cluster.ip_owners import IpOwners, relay_name
from mtaq.cluster.lease import Lease, read_instance_id
from mtaq.cluster.shares.agent import ShareAgent
from mtaq.cluster.shares.local import LocalShares
from mtaq.config import Settings
from mtaq.deliver.routing.hosts import ClusterHosts
from mtaq.deliver.shared_journal import SharedJournal
from mtaq.localdb.claims import Claims
from mtaq.localdb.journal import Journal
from mtaq.telemetry.events import EventLog


class Cluster:
    """A delivery worker's database connections, lease, shared journal and shares of the delivery limits."""

    def __init__(
        self,
        settings: Settings,
        broker: Broker,
        events: EventLog,
        *,
        journal: Journal,
        claims: Claims,
        shares: LocalShares,
    ) -> None:
        run_directory, data_directory = Path(settings.process.run_directory), Path(settings.process.data_directory)
        instance, exchange = read_instance_id(run_directory), settings.state.cluster_exchange
        self._settings = settings
        self._broker = broker
        self._events = events
        self._shares = shares
        self.database = SharedDatabase(settings.database_address, events)
        self._lease = Lease(self.database, instance=instance, role="deliver", broker=broker, exchange=exchange)
        self.journal = SharedJournal(
            data_directory / "journal", journal, claims,
            database=self.database, lease=self._lease, broker=broker, exchange=exchange, events=events,
        )  # fmt: skip
        self._share_agent = ShareAgent(
            shares, self.database, self._lease, events, run_directory=run_directory, data_directory=data_directory
        )

    @property
    def has_share(self) -> bool:
        """Whether this host has a share of the delivery limits, or can borrow one. It sends nothing otherwise."""
        return bool(self._shares.table.partitions) or self._shares.is_synced

    async def join(self) -> ClusterHosts | None:
        """Join the cluster. Return its hosts, or ``None`` if the embedded queue limits the relay to this one."""
        await self._lease.start()
        await self._share_agent.start()
        await self.journal.start()
        if (relay := relay_name(self._settings)) is None:
            return None
        hosts = ClusterHosts(self._settings, IpOwners(self.database, relay), self._lease, self._broker, self._events)
        await hosts.join()
        return hosts

    async def leave(self) -> None:
        """Release the lease and hand over the shares. Stop the journals first, since peers then take over."""
        await self._lease.stop()
        await self._share_agent.stop()
        await self.database.close()

    def handle_broadcast(self, body: bytes) -> bool:
        """Handle a message from the cluster exchange; return whether it concerns only the lease or the journal."""
        return self._lease.handle_broadcast(body) or self.journal.handle_broadcast(body)
