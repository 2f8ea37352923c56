"""Tracks which processes of the cluster are alive, with a lease that each one renews.

A process that is cut off from the database may still be delivering mail. It says so over the broker, and its peers
renew the lease for it. An expired lease therefore means that the process is dead, or can reach neither server.
"""

from __future__ import annotations

import contextlib
import math
import secrets
import time
from pathlib import Path

from mtaq.broker.port import Broker
from mtaq.model.errors import BrokerError
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.storage import catalogue
from mtaq.storage.postgresql.database import DatabaseUnavailable, SharedDatabase

RENEW_INTERVAL_S = 1.0
#: How long a renewal lasts. It covers the time a process needs to notice an outage and tell its peers.
LEASE_S = 10.0
#: How long renewals must have succeeded before other processes' expired leases are believed.
SETTLE_S = 3.0
#: A renewal that takes longer is treated as the start of an outage.
MAX_RENEWAL_GAP_S = 3.0

HEARTBEAT_PREFIX = b"lease "

_RENEW = """
WITH peers AS (
    UPDATE mtaq_processes SET expires_at = now() + make_interval(secs => %(lease_s)s)
    WHERE id IN (SELECT id FROM mtaq_processes WHERE id = ANY(%(peers)s::bigint[]) FOR UPDATE SKIP LOCKED)
), asynchronous_commit AS (SELECT set_config('synchronous_commit', 'off', true))
INSERT INTO mtaq_processes
SELECT %(id)s, %(instance)s, %(role)s, now() + make_interval(secs => %(lease_s)s) FROM asynchronous_commit
ON CONFLICT (id) DO UPDATE SET expires_at = excluded.expires_at"""
_DELETE_OLD = "DELETE FROM mtaq_processes WHERE expires_at < now() - interval '7 days'"
_RELEASE = "DELETE FROM mtaq_processes WHERE id = %s"


def read_instance_id(run_directory: Path) -> str:
    """Return the instance ID, which is the same for all processes that share a run directory and its counters."""
    path = run_directory / catalogue.INSTANCE_ID
    if not path.exists():
        temp_path = path.with_name(f"{path.name}.{secrets.token_hex(8)}")
        temp_path.write_text(secrets.token_hex(8))
        with contextlib.suppress(FileExistsError):  # another process was first
            path.hardlink_to(temp_path)
        temp_path.unlink()
    return path.read_text()


class Lease:
    """This process's row in ``mtaq_processes``. A process without a row, or with an expired one, is gone.

    Args:
        instance: Identifies the processes that share a run directory.
        exchange: The cluster exchange. Without one, the lease expires whenever the database is unreachable.

    Attributes:
        id: A random ID that is never reused.
    """

    def __init__(
        self, database: SharedDatabase, *, instance: str, role: str, broker: Broker | None, exchange: str | None
    ) -> None:
        self.id = secrets.randbits(63)
        self.instance = instance
        self._database = database
        self._role = role
        self._broker = broker
        self._exchange = exchange
        self._disconnected_peer_ids: set[int] = set()
        self._renewed_at = self._renewing_since = -math.inf
        self._tasks = BackgroundTasks()
        database.add_schema(*catalogue.CLUSTER_PROCESSES.statements)

    @property
    def is_current(self) -> bool:
        """Whether the database is available and this process renewed its lease recently."""
        return self._database.is_available and time.monotonic() - self._renewed_at < MAX_RENEWAL_GAP_S

    @property
    def is_settled(self) -> bool:
        """Whether the database has been reachable long enough to treat a peer with an expired lease as dead.

        Just after an outage, the leases of live processes have expired too.
        """
        return self.is_current and self._renewed_at - self._renewing_since >= SETTLE_S

    async def start(self) -> None:
        """Take the lease if the database is available, and keep renewing it."""
        with contextlib.suppress(DatabaseUnavailable):
            await self._database.query(_DELETE_OLD)
        await self._renew()
        self._tasks.every(RENEW_INTERVAL_S, self._renew, delay_s=RENEW_INTERVAL_S)
        self._tasks.every(RENEW_INTERVAL_S, self._send_heartbeat, delay_s=RENEW_INTERVAL_S, ignore=(BrokerError,))

    async def stop(self) -> None:
        """Give up the lease, so that peers need not wait for it to expire."""
        await self._tasks.stop()
        with contextlib.suppress(DatabaseUnavailable):
            await self._database.query(_RELEASE, [self.id])

    def handle_broadcast(self, body: bytes) -> bool:
        """Handle a message from the cluster exchange; return whether it was a heartbeat."""
        if not body.startswith(HEARTBEAT_PREFIX):
            return False
        with contextlib.suppress(ValueError):
            peer_id = int(body.removeprefix(HEARTBEAT_PREFIX))
            if peer_id != self.id and peer_id.bit_length() <= 63:
                self._disconnected_peer_ids.add(peer_id)
        return True

    async def _renew(self) -> None:
        peers, self._disconnected_peer_ids = list(self._disconnected_peer_ids), set()
        row = {"id": self.id, "instance": self.instance, "role": self._role, "lease_s": LEASE_S, "peers": peers}
        try:
            await self._database.query(_RENEW, row)
        except DatabaseUnavailable:
            self._renewed_at = -math.inf
            return
        now = time.monotonic()
        if now - self._renewed_at >= MAX_RENEWAL_GAP_S:
            self._renewing_since = now
        self._renewed_at = now

    async def _send_heartbeat(self) -> None:
        """Ask the peers to renew this lease if this process cannot."""
        if self._broker is not None and self._exchange and not self.is_current:
            heartbeat = b"%b%d" % (HEARTBEAT_PREFIX, self.id)
            await self._broker.broadcast(self._exchange, heartbeat, timeout_s=RENEW_INTERVAL_S)
