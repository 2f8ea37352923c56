"""Broker health: connect with retries, log outages, and probe for publisher confirms."""

from __future__ import annotations

import asyncio
import time

from mtaq.broker.port import Broker
from mtaq.model.errors import BrokerError, BrokerUnavailable, UnconfirmedPublish
from mtaq.model.queue_message import BrokerState, QueueMessage, QueueSpec
from mtaq.storage import catalogue
from mtaq.telemetry.event_types import BROKER_LOST, BROKER_RESTORED
from mtaq.telemetry.events import EventLog

#: Initial and maximum delay between connection attempts.
MIN_RECONNECT_DELAY_S = 0.5
MAX_RECONNECT_DELAY_S = 5.0

#: The queue for health probes, which discards its messages.
PROBE_QUEUE = QueueSpec(name=catalogue.PROBE_QUEUE.name, discards_messages=True)
#: Probe after this long without a confirm. The timeout allows for a leader election.
PROBE_AFTER_S = 5.0
PROBE_TIMEOUT_S = 5.0


class OutageLog:
    """Logs broker outages (once for each distinct reason) and recoveries."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._reason = ""
        self._started_at = 0.0

    def record_down(self, broker: Broker, reason: str) -> None:
        """Record that the broker is unavailable."""
        if not self._reason:
            self._started_at = time.monotonic()
        if reason != self._reason:
            self._events.write(BROKER_LOST, broker=broker.node, reason=reason)
            self._reason = reason

    def record_up(self, broker: Broker) -> None:
        """Record that the broker is available, logging the recovery if it was down."""
        if self._reason:
            duration_ms = round((time.monotonic() - self._started_at) * 1000)
            self._events.write(BROKER_RESTORED, broker=broker.node, duration_ms=duration_ms)
            self._reason = ""


async def connect_with_retry(broker: Broker, events: EventLog, outage: OutageLog | None = None) -> None:
    """Connect to the broker, retrying indefinitely.

    A caller that passes its own ``OutageLog`` is responsible for logging the recovery.
    """
    outage_log = outage or OutageLog(events)
    wait_s = MIN_RECONNECT_DELAY_S
    while True:
        try:
            await broker.start()
            if outage is None:
                outage_log.record_up(broker)
            return
        except BrokerUnavailable as error:
            outage_log.record_down(broker, str(error))
            await asyncio.sleep(wait_s)
            wait_s = min(wait_s * 2, MAX_RECONNECT_DELAY_S)


class BrokerHealth:
    """Broker health for a worker: DOWN until the queues are declared, SILENT while nothing is confirmed.

    An open connection is not enough, because a quorum queue without a majority accepts publishes but never confirms
    them. Health is therefore based on the last confirm, with a probe when there is no traffic.
    """

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._is_open = False
        self._suspect_since = 0.0  # only later confirms prove that the broker works

    @property
    def state(self) -> BrokerState:
        """The broker's current state."""
        if not self._is_open:
            return BrokerState.DOWN
        state = self._broker.state
        return BrokerState.SILENT if state is BrokerState.UP and self._is_unresponsive else state

    @property
    def _is_unresponsive(self) -> bool:
        return self._broker.last_confirm_at < self._suspect_since

    async def open(self) -> None:
        """Wait until the broker answers a probe, then start reporting its state."""
        self._suspect_since = asyncio.get_running_loop().time()
        while self._is_unresponsive:
            await self._probe()
            if self._is_unresponsive:
                await asyncio.sleep(MIN_RECONNECT_DELAY_S)
        self._is_open = True

    async def watch(self) -> None:
        """Monitor the broker until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            # In step with the worker's other timers, to save a wakeup.
            await asyncio.sleep(MIN_RECONNECT_DELAY_S - time.time() % MIN_RECONNECT_DELAY_S)
            if self._broker.state is not BrokerState.UP:
                self._suspect_since = loop.time()  # reconnecting alone does not prove recovery
            elif self._is_unresponsive or loop.time() - self._broker.last_confirm_at >= PROBE_AFTER_S:
                await self._probe()

    async def _probe(self) -> None:
        sent_at = asyncio.get_running_loop().time()
        try:
            await self._broker.publish(
                PROBE_QUEUE.name, QueueMessage(body=b"{}", type="mtaq.trial"), timeout_s=PROBE_TIMEOUT_S
            )
        except UnconfirmedPublish:  # the probe queue may be missing, but the broker did respond
            self._suspect_since = 0.0
        except BrokerError:
            self._suspect_since = max(self._suspect_since, sent_at)
