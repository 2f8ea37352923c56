"""Broker health: connect with retries, log outages, and probe for publisher confirms."""

from __future__ import annotations

import asyncio
import time

from mtaq.broker.port import Broker
from mtaq.model.errors import BrokerError, BrokerUnavailable, UnconfirmedPublish
from mtaq.model.parcel import BrokerState, Parcel, QueueSpec
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import BROKER_LOST, BROKER_RESTORED

#: Initial and maximum delay between connection attempts.
CONNECT_FIRST_S = 0.5
CONNECT_LAST_S = 5.0

#: The queue for health probes, which discards its messages.
TRIAL = QueueSpec(name="mtaq.trial", keeps_nothing=True)
#: Probe after this long without a confirm. The timeout allows for a leader election.
QUIET_S = 5.0
TRIAL_S = 5.0


class Outage:
    """Logs a broker outage once per distinct reason, and its recovery."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._reason = ""
        self._since_s = 0.0

    def began(self, broker: Broker, reason: str) -> None:
        """Record that the broker is unavailable."""
        if not self._reason:
            self._since_s = time.monotonic()
        if reason != self._reason:
            self._events.write(BROKER_LOST, broker=broker.node, reason=reason)
            self._reason = reason

    def ended(self, broker: Broker) -> None:
        """Record that the broker is available, logging the recovery if it was down."""
        if self._reason:
            duration_ms = round((time.monotonic() - self._since_s) * 1000)
            self._events.write(BROKER_RESTORED, broker=broker.node, duration_ms=duration_ms)
            self._reason = ""


async def connected(broker: Broker, events: EventLog, outage: Outage | None = None) -> None:
    """Start *broker*, retrying indefinitely. A caller that passes *outage* must report the recovery itself."""
    mine = outage or Outage(events)
    wait_s = CONNECT_FIRST_S
    while True:
        try:
            await broker.start()
            if outage is None:
                mine.ended(broker)
            return
        except BrokerUnavailable as error:
            mine.began(broker, str(error))
            await asyncio.sleep(wait_s)
            wait_s = min(wait_s * 2, CONNECT_LAST_S)


class BrokerWatch:
    """Broker health for inbound SMTP: DOWN until the queues are declared, SILENT while nothing is confirmed.

    An open connection is not enough, because a quorum queue without a majority accepts publishes but never confirms
    them. Health is therefore based on the last confirm, with a probe when there is no traffic.
    """

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._opened = False
        self._doubted_at = 0.0  # only later confirms prove that the broker works

    @property
    def state(self) -> BrokerState:
        """The broker's current state."""
        if not self._opened:
            return BrokerState.DOWN
        state = self._broker.state
        return BrokerState.SILENT if state is BrokerState.UP and self._is_silent else state

    @property
    def _is_silent(self) -> bool:
        return self._broker.answered_at < self._doubted_at

    async def open(self) -> None:
        """Wait until the broker answers a probe, then start reporting its state."""
        self._doubted_at = asyncio.get_running_loop().time()
        while self._is_silent:
            await self._try()
            if self._is_silent:
                await asyncio.sleep(CONNECT_FIRST_S)
        self._opened = True

    async def watch(self) -> None:
        """Monitor the broker until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(CONNECT_FIRST_S)
            if self._broker.state is not BrokerState.UP:
                self._doubted_at = loop.time()  # reconnecting alone does not prove recovery
            elif self._is_silent or loop.time() - self._broker.answered_at >= QUIET_S:
                await self._try()

    async def _try(self) -> None:
        asked_at = asyncio.get_running_loop().time()
        try:
            await self._broker.publish(TRIAL.name, Parcel(body=b"{}", type="mtaq.trial"), timeout_s=TRIAL_S)
        except UnconfirmedPublish:  # the probe queue may be missing, but the broker did respond
            self._doubted_at = 0.0
        except BrokerError:
            self._doubted_at = max(self._doubted_at, asked_at)
