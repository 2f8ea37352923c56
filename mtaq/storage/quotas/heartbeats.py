"""Heartbeats over the broker, with which a process keeps its share of the sender quotas during a database outage.

The database cannot tell a dead process from one that is cut off and still accepts mail. Peers therefore presume no
process dead while they hear heartbeats, and a process gives up its share before it could be presumed dead.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable

from mtaq.broker.port import Broker
from mtaq.model.errors import BrokerError
from mtaq.model.queue_message import BrokerState
from mtaq.storage.postgresql.lease import HEARTBEAT_PREFIX
from mtaq.storage.quotas.tables import GONE_AFTER_S

INTERVAL_S = 5.0
#: How long a process keeps its share after its last contact with the database or its peers.
SHARE_TTL_S = GONE_AFTER_S - 60

#: Delivery workers ignore this, because it has the prefix of a lease heartbeat but no process ID.
_HEARTBEAT = HEARTBEAT_PREFIX + b"quotas"


class QuotaHeartbeats:
    """Sends and receives one process's heartbeats. Times are monotonic.

    Attributes:
        heard_at: When a heartbeat last arrived, or could have been missed.
        contact_at: When the peers last learned that this process is alive; the owner sets it after each sync.
    """

    def __init__(self, broker: Broker, exchange: str) -> None:
        self.heard_at = self.contact_at = -math.inf
        self._broker = broker
        self._exchange = exchange
        self._is_subscribed = False

    @property
    def has_share_expired(self) -> bool:
        """Whether the peers may have presumed this process dead."""
        return time.monotonic() - self.contact_at >= SHARE_TTL_S

    async def run(self, *, has_joined: Callable[[], bool], is_cut_off: Callable[[], bool]) -> None:
        """Listen once this process has joined the quota readers, and send heartbeats while it is cut off."""
        while True:
            if self._broker.state is not BrokerState.UP:
                self.heard_at = time.monotonic()
            elif has_joined():
                if not self._is_subscribed:
                    self._broker.subscribe(self._exchange, self._on_broadcast)
                    self._is_subscribed = True
                if is_cut_off():
                    await self._send()
            await asyncio.sleep(INTERVAL_S)

    async def _send(self) -> None:
        started_at = time.monotonic()
        with contextlib.suppress(BrokerError):
            await self._broker.broadcast(self._exchange, _HEARTBEAT, timeout_s=INTERVAL_S)
            if not self.has_share_expired:  # otherwise only a sync restores the share
                self.contact_at = started_at

    def _on_broadcast(self, body: bytes) -> None:
        if body in (_HEARTBEAT, b""):  # an empty body follows every reconnect
            self.heard_at = time.monotonic()
