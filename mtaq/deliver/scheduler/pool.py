# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The connections of one ready queue, and how fast their number may grow."""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass, field
from typing import Final

from mtaq.deliver.connection import OutboundConnection

#: Connection limit until a site answers its first message, in case it is a tarpit. Under congestion the limit is one.
INITIAL_CONNECTIONS: Final = 2
#: A site that has not replied for this long is considered silent.
SILENT_THRESHOLD_S: Final = 3.0
#: After a site rejects an additional connection, the pool stays at its current size for this long.
CEILING_DURATION_S: Final = 60.0


@dataclass(eq=False, slots=True)
class ConnectionPool:
    """The connections of one ready queue. Times are event loop times.

    Attributes:
        created_at: When the pool was created.
        connections: Open connections and when each was opened.
        opening: Connections being opened.
        without_slot: How many of those are waiting for an instance-wide slot.
        idle: Wake-up futures of idle connections, most recently used last; true means work, false means close.
        woken: Connections that were woken but have not taken a job yet.
        ceiling: Temporary connection limit, valid until ``ceiling_until``.
        throttled_until: When the rate limits next allow a connection.
        reply_count: Jobs that got a reply, most recently at ``last_reply_at``.
    """

    created_at: float
    connections: dict[OutboundConnection, float] = field(default_factory=dict)
    opening: int = 0
    without_slot: int = 0
    idle: list[asyncio.Future[bool]] = field(default_factory=list)
    woken: int = 0
    ceiling: int = 0
    ceiling_until: float = 0.0
    throttled_until: float = 0.0
    reply_count: int = 0
    last_reply_at: float = -math.inf

    @property
    def size(self) -> int:
        """The number of connections, including those being opened."""
        return len(self.connections) + self.opening

    @property
    def is_waiting_for_slot(self) -> bool:
        """Whether the pool has no connection because the instance has no free slot."""
        return self.without_slot > 0 and not self.connections

    def is_silent(self, now: float) -> bool:
        """Return whether the site has not replied to any message recently."""
        return now - max(self.last_reply_at, self.created_at) >= SILENT_THRESHOLD_S

    def record_reply(self, now: float) -> None:
        """Count a reply to a message, which allows the pool to grow."""
        self.reply_count += 1
        self.last_reply_at = now

    def may_grow(self, waiting_jobs: int, now: float, *, congested: bool) -> bool:
        """Return whether *waiting_jobs* need another connection, and the ramp-up allows one."""
        return (
            waiting_jobs > self.opening + self.woken
            and self.opening < max(1, len(self.connections))
            and now >= self.throttled_until
            and (self.size < self.ceiling or now >= self.ceiling_until)
            and self.size < self._slow_start_limit(now, congested=congested)
        )

    def _slow_start_limit(self, now: float, *, congested: bool) -> int:
        """Return the slow-start connection limit, which keeps unresponsive sites from tying up resources."""
        if congested and self.is_silent(now):
            return 1
        return max(1 if congested else INITIAL_CONNECTIONS, 2 * self.reply_count)

    def stop_growing(self, now: float) -> None:
        """Keep the pool at its current size for a while, because the site rejected an additional connection."""
        self.ceiling = max(len(self.connections), 1)
        self.ceiling_until = now + CEILING_DURATION_S

    def add(self, connection: OutboundConnection, now: float) -> None:
        """Add a connection that was counted in ``opening``."""
        self.connections[connection] = now
        self.opening -= 1

    def remove(self, connection: OutboundConnection | None) -> None:
        """Remove a closed connection; ``None`` stands for one that never opened."""
        if connection is None:
            self.opening -= 1
        else:
            del self.connections[connection]

    async def wait_for_job(self, connection: OutboundConnection, idle_s: float) -> bool:
        """Keep *connection* idle until it is woken; return false if it should close instead of taking a job."""
        wake_future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.idle.append(wake_future)
        try:
            await connection.wait_idle(wake_future, idle_s)
        finally:
            if wake_future.done():
                self.woken -= 1
            else:
                self.idle.remove(wake_future)
        return wake_future.done() and wake_future.result()

    def wake_one(self, *, to_work: bool) -> bool:
        """Wake an idle connection to work or to close; return false if none is idle."""
        if not self.idle:
            return False
        self.idle.pop(-1 if to_work else 0).set_result(to_work)  # reuse the newest so that the oldest can time out
        self.woken += 1
        return True
