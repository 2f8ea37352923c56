"""Announce this host's IPs to the cluster, find the owners of other IPs, and consume the host queues.

Each host has a numbered queue beside the outbox, for mail that needs one of its IPs. Its messages are ordinary outbox
messages, which any worker can process. The running hosts therefore drain the queue of a dead one, and a new host can
reuse its number. While PostgreSQL is unavailable, the last known owners apply.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable

from mtaq.broker.port import Broker, Consumer
from mtaq.broker.setup import POST_DECLARE_DELAY_S
from mtaq.config import Settings
from mtaq.model.errors import BrokerError, BrokerUnavailable, TopologyMismatch
from mtaq.model.queue_message import BrokerState, QueueDelivery, QueueDepth, QueueSpec, host_queue, urgent_queue
from mtaq.net.addresses import can_bind, local_networks
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.storage.postgresql.database import DatabaseUnavailable
from mtaq.storage.postgresql.ip_owners import IpOwners, IpSet, Ownership, choose_number, read_host_id
from mtaq.storage.postgresql.lease import Lease
from mtaq.telemetry.event_types import DELIVERY_NO_HOST_QUEUE
from mtaq.telemetry.events import EventLog

POLL_S = 1.0
#: Before mail waits or fails for lack of an owner, information older than this is read again.
MAX_AGE_S = 0.25
#: How often to declare the queues again, in case they were deleted, or created by an administrator.
DECLARE_INTERVAL_S = 60.0
#: How often to record that this host still has its IPs.
SAVE_INTERVAL_S = 3600.0
#: Mail returns from a host's queue to the outbox after this long, even if no worker that knows the queue is left.
HOST_QUEUE_TTL_S = 900

_STARTING_PROBLEM = "is starting"


def read_local_ips() -> tuple[IpSet, frozenset[str]]:
    """Return this host's usable IPs and networks, and the subset that is neither loopback nor link-local."""
    usable_ips = {
        str(network) if network.num_addresses > 1 else str(network[0]): network
        for network in local_networks()
        if network.num_addresses > 1 or can_bind(str(network[0]))  # an IPv6 address may still be tentative
    }
    shared_ips = (
        entry for entry, network in usable_ips.items() if not network.is_loopback and not network.is_link_local
    )
    return IpSet(usable_ips), frozenset(shared_ips)


class ClusterHosts:
    """One delivery worker's view of the cluster's hosts and the source IPs that they own.

    Attributes:
        number: The number of this host's queue.
        on_available: Called when this host can send from IPs that it could not use before.
    """

    def __init__(self, settings: Settings, owners: IpOwners, lease: Lease, broker: Broker, events: EventLog) -> None:
        self.number = 0
        self.on_available: Callable[[], None] = lambda: None
        self._outbox = settings.queues.rabbitmq_outbox
        self._prefetch = settings.queues.rabbitmq_qos
        self._declares_spare = settings.queues.rabbitmq_declare
        self._server_id = settings.process.server_id
        self._owners = owners
        self._lease = lease
        self._broker = broker
        self._events = events
        self._host_id = read_host_id()
        self._local_ips, self._shared_ips = read_local_ips()
        self._ownership = Ownership((), IpSet())
        self._leases_are_settled = False
        self._read_lock, self._depth_lock = asyncio.Lock(), asyncio.Lock()
        self._read_at = self._saved_at = self._declared_at = -math.inf
        self._depths: dict[int, tuple[QueueDepth | None, float]] = {}
        self._declared_queue_number = 0
        self._queue_problem = _STARTING_PROBLEM
        self._logged_problem = ""
        self._awaited_ips: set[str] = set()
        self._consumers: dict[tuple[int, bool], list[Consumer]] = {}  # by number, and whether the queue is ours
        self._tasks = BackgroundTasks(events)
        self._stopping = False

    @property
    def is_current(self) -> bool:
        """Whether the list of IP owners is up to date; false while the database is unreachable."""
        return self._lease.is_current

    def is_local(self, ip: str) -> bool:
        """Return whether the IP address belongs to this host."""
        return self._local_ips.find(ip) is not None

    def has_had_owner(self, ip: str) -> bool:
        """Return whether the IP address has ever belonged to a host in the cluster."""
        return self._ownership.known_ips.find(ip) is not None

    def mark_waiting(self, ip: str) -> None:
        """Record that mail is waiting for this source IP, so that the health checks can report it."""
        if (entry := self._ownership.known_ips.find(ip)) is not None:
            self._awaited_ips.add(entry)

    async def find_owners(self, ip: str) -> set[int]:
        """Return the queue numbers of the other hosts that can currently send from this IP."""
        if relay_numbers := await self._find_running_owners(ip):
            return relay_numbers
        with contextlib.suppress(DatabaseUnavailable):
            await self._read_owners(MAX_AGE_S)
        return await self._find_running_owners(ip)

    async def _find_running_owners(self, ip: str) -> set[int]:
        relay_numbers: set[int] = set()
        for holder in self._ownership.holders:
            if holder.problem or holder.number == self.number or holder.number in relay_numbers:
                continue
            if (holder.is_alive or not self._leases_are_settled) and holder.ips.find(ip) is not None:
                # The broker notices a crash long before the lease expires, and also while the database is unavailable.
                depth = await self._read_depth(holder.number, MAX_AGE_S)
                if depth is not None and (depth.consumers or holder.is_new):
                    relay_numbers.add(holder.number)
        return relay_numbers

    async def _read_depth(self, queue_number: int, max_age_s: float) -> QueueDepth | None:
        """Return the last known depth of a host's queue, or ``None`` if it does not exist."""
        async with self._depth_lock:
            depth, read_at = self._depths.get(queue_number, (None, -math.inf))
            if time.monotonic() - read_at >= max_age_s:
                queue = host_queue(self._outbox, queue_number)
                with contextlib.suppress(BrokerError):
                    depth = (await self._broker.depths([queue]))[queue]
                self._depths[queue_number] = depth, time.monotonic()
            return depth

    async def _read_owners(self, max_age_s: float = 0.0) -> None:
        async with self._read_lock:
            if time.monotonic() - self._read_at >= max_age_s:
                is_settled = self._lease.is_settled
                self._ownership = await self._owners.read()
                self._leases_are_settled, self._read_at = is_settled, time.monotonic()

    async def join(self) -> None:
        """Announce this host and learn about the others. This waits for the database, since sending depends on it."""
        while True:
            try:
                await self._save_ownership()
                await self._read_owners()
                await self._declare_queues()
                await self._save_ownership()
                return
            except DatabaseUnavailable:
                await asyncio.sleep(POLL_S)

    def start(self, on_message: Callable[[QueueDelivery], None]) -> None:
        """Start consuming this host's queue and those of dead hosts, and watch for changes in IP ownership."""
        self._tasks.keep_running(lambda: self._run(on_message))

    async def stop(self) -> None:
        """Stop consuming. Delivered messages can still be acknowledged or passed to other hosts."""
        self._stopping = True
        await self._tasks.stop()
        await asyncio.gather(*(consumer.stop() for pair in self._consumers.values() for consumer in pair))

    async def _run(self, on_message: Callable[[QueueDelivery], None]) -> None:
        while not self._stopping:  # a query that fails while it is being cancelled swallows the cancellation
            await self._update_consumers(on_message)
            await asyncio.sleep(POLL_S)
            self._local_ips, self._shared_ips = await asyncio.to_thread(read_local_ips)
            with contextlib.suppress(DatabaseUnavailable):
                await self._synchronize()
            if self._declared_queue_number != self.number or time.monotonic() - self._declared_at >= DECLARE_INTERVAL_S:
                await self._declare_queues()

    @property
    def _problem(self) -> str:
        """Why this worker is not consuming its host queue; empty if it is. See ``IpHolder.problem``."""
        return "cannot reach RabbitMQ" if self._broker.state is BrokerState.DOWN else self._queue_problem

    async def _synchronize(self) -> None:
        """Read the IP owners from the database, and rewrite this worker's row if it is outdated or missing."""
        await self._read_owners()
        holders, known_ips = self._ownership
        own_row = next((holder for holder in holders if holder.process_id == self._lease.id), None)
        if (
            own_row is None
            or (own_row.ips.entries, own_row.problem) != (self._shared_ips, self._problem)
            or not own_row.number == self.number == choose_number(holders, self._lease.id, self._host_id)
            or not self._shared_ips <= known_ips.entries
            or time.monotonic() - self._saved_at >= SAVE_INTERVAL_S
        ):
            await self._save_ownership()
            if not self._problem and (own_row is None or own_row.problem or self._shared_ips - own_row.ips.entries):
                self.on_available()
        if self._awaited_ips:
            awaited_ips, self._awaited_ips = self._awaited_ips, set()
            await self._owners.mark_waiting(awaited_ips)

    async def _save_ownership(self) -> None:
        self.number = await self._owners.save(
            self._lease.id, self._host_id, self._server_id, self._shared_ips, self._problem
        )
        self._saved_at = time.monotonic()

    async def _declare_queues(self) -> None:
        """Declare this host's queues and all lower-numbered ones, because scans stop at the first missing number.

        The next number is a spare, at which polls can stop without making RabbitMQ log an error.
        """
        queues = [host_queue(self._outbox, queue_number) for queue_number in range(1, self.number + 2)]
        specs = [
            QueueSpec(name=name, dead_letter_to=self._outbox, ttl_s=HOST_QUEUE_TTL_S)
            for queue in queues
            for name in (queue, urgent_queue(queue))
        ]
        holders = self._ownership.holders
        try:
            is_new = await self._broker.declare(specs[:-2])
        except BrokerUnavailable:
            return
        except TopologyMismatch as error:
            self._queue_problem = f"cannot use its queue: {error}"
            if self._queue_problem != self._logged_problem and any(holder.number != self.number for holder in holders):
                self._logged_problem = self._queue_problem
                self._events.write(DELIVERY_NO_HOST_QUEUE, queue=queues[-2], reason=str(error))
        else:
            if self._declares_spare:
                with contextlib.suppress(BrokerError, TopologyMismatch):
                    await self._broker.declare(specs[-2:])
            # Another worker may have created the queues a moment ago.
            if is_new or all(holder.problem for holder in holders if holder.number == self.number):
                await asyncio.sleep(POST_DECLARE_DELAY_S)
            self._queue_problem = self._logged_problem = ""
        self._declared_queue_number, self._declared_at = self.number, time.monotonic()

    async def _update_consumers(self, on_message: Callable[[QueueDelivery], None]) -> None:
        wanted_queues = {(queue_number, False) for queue_number in await self._list_abandoned_queues()}
        if not self._queue_problem and self._declared_queue_number == self.number:
            wanted_queues.add((self.number, True))
        for queue_number, is_ours in wanted_queues - self._consumers.keys():
            # The scheduler parks a slow site's mail only once half of the prefetch is in use, so ours needs more.
            prefetch = self._prefetch if is_ours else self._prefetch // 10
            queue = host_queue(self._outbox, queue_number)
            self._consumers[queue_number, is_ours] = [
                self._broker.consume(name, prefetch=max(1, queue_prefetch), on_message=on_message)
                for name, queue_prefetch in ((urgent_queue(queue), prefetch // 4), (queue, prefetch - prefetch // 4))
            ]
        for key in self._consumers.keys() - wanted_queues:
            await asyncio.gather(*(consumer.stop() for consumer in self._consumers[key]))
            del self._consumers[key]

    async def _list_abandoned_queues(self) -> list[int]:
        """Return the numbers of the host queues that do not belong to a running host."""
        holders = self._ownership.holders
        relay_numbers = set(range(1, max((holder.number for holder in holders), default=0) + 1))
        relay_numbers -= {self.number, *(holder.number for holder in holders if holder.is_alive)}
        if not self._leases_are_settled:
            return [queue_number for queue_number in relay_numbers if (queue_number, False) in self._consumers]
        return [
            queue_number
            for queue_number in relay_numbers
            if await self._read_depth(queue_number, DECLARE_INTERVAL_S) is not None
        ]
