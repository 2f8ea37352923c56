"""Bounce each dead letter once when it expires, and leave it in the dead-letter queue.

Scripts and the broker also create dead letters, so a periodic pass looks for them. It publishes the bounce and then
marks the dead letter with a header, which all hosts see. After a crash between the two steps, the next pass builds the
same bounce, and the journal recognizes it as a duplicate.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import random
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import cast

from mtaq.broker.port import REVISION_BATCH_SIZE, Broker
from mtaq.broker.requeue import QueuedMail
from mtaq.config import DeliverOptions
from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.bounces import plan_dsn, select_dsn_type
from mtaq.deliver.cancellation import Candidate, find_cancellation
from mtaq.deliver.dead_letter_expiry import ExpiringMail, read_expiring_mail
from mtaq.deliver.delays.schedule import Schedule
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.names import DeliveryNames
from mtaq.deliver.report import DSNS
from mtaq.deliver.results import ResultPublisher
from mtaq.model.amqp_headers import BOUNCED, EXPIRY_HEADER, NOT_BOUNCED, Headers
from mtaq.model.errors import BrokerError, BrokerUnavailable
from mtaq.model.outcome import Failed
from mtaq.model.queue_message import BrokerState, QueueDelivery, ScannedMessage
from mtaq.model.times import format_time
from mtaq.rules.rule_set import LiveRules
from mtaq.storage import catalogue
from mtaq.storage.first_start import read_first_start
from mtaq.storage.history.files import HistorySearch
from mtaq.storage.journal.claimed import ClaimedMessage
from mtaq.storage.sqlite.file_locks import open_private, try_flock
from mtaq.telemetry.event_types import DEAD_NOT_CHECKED, MESSAGE_RETURNED
from mtaq.telemetry.events import EventLog, Record

#: The time between passes. A long queue is read less often while nothing in it is about to expire.
MIN_INTERVAL_S, INTERVAL_S, LONG_QUEUE_INTERVAL_S = 5.0, 3600.0, 86_400.0
#: Mail that expired longer ago doesn't bounce, so that enabling bounces doesn't surprise the senders of old mail.
MAX_LATENESS = timedelta(days=30)
#: Other readers cannot see a batch while its bounces are published.
PUBLISH_TIMEOUT_S = 30.0
#: How long to search the history for each batch, and how far beyond the arrival of its mail.
HISTORY_TIMEOUT_S, HISTORY_PERIOD = 3.0, timedelta(hours=1)

#: The reason for dead-lettering is left out, because it may quote a script's exception.
_EXPIRED = AttemptResult(
    state="process",
    result="timeout",
    code=554,
    status="5.4.7",
    description="the message could not be processed in time",
    final=True,
)


class DeadLetterBouncer:
    """The periodic pass over the dead-letter queue."""

    def __init__(
        self,
        options: LiveOptions,
        names: DeliveryNames,
        *,
        broker: Broker,
        publisher: ResultPublisher,
        rules: LiveRules,
        events: EventLog,
        clock: Callable[[], datetime],
    ) -> None:
        self._options, self._names = options, names
        self._broker, self._publisher, self._rules = broker, publisher, rules
        self._events, self._clock = events, clock
        self._next_expiry: datetime | None = None

    async def run(self, data_directory: Path) -> None:
        """Check the dead letters periodically, until cancelled."""
        wait_s, failure_count = self._limit_interval(INTERVAL_S / 10), 0
        while True:
            await asyncio.sleep(random.uniform(0.5, 1.0) * wait_s)  # noqa: S311 - spreads out the hosts
            wait_s = self._limit_interval(INTERVAL_S)
            if self._broker.state is not BrokerState.UP:
                continue
            try:
                seen_count = await self.check(data_directory)
            except (BrokerError, OSError) as error:
                self._events.write(DEAD_NOT_CHECKED, queue=self._names.dead, reason=str(error))
                failure_count += 1
                wait_s *= 2 ** min(failure_count, 8)  # each failed pass counts against the queue's delivery limit
                continue
            failure_count = 0
            if seen_count is not None and seen_count > REVISION_BATCH_SIZE:
                idle_s = self._limit_interval(LONG_QUEUE_INTERVAL_S)
                if self._next_expiry is not None:
                    idle_s = min(idle_s, (self._next_expiry - self._clock()).total_seconds())
                wait_s = max(wait_s, idle_s)

    def _limit_interval(self, interval_s: float) -> float:
        return max(min(interval_s, self._options.current.max_delivertime / 5), MIN_INTERVAL_S)

    async def check(self, data_directory: Path) -> int | None:
        """Make one pass; return the number of dead letters, or ``None`` if another process is reading them.

        Raises:
            BrokerError: The pass was cut short.
            OSError: The data directory cannot be used.
        """
        since, history_directory = read_first_start(data_directory), data_directory / catalogue.HISTORY
        fd = open_private(data_directory / catalogue.FIRST_START)
        try:
            if not try_flock(fd):
                return None
            self._next_expiry = None
            return await self._broker.revise(
                self._names.dead, lambda batch: self._revise(batch, since, history_directory)
            )
        finally:
            os.close(fd)

    async def _revise(self, batch: Sequence[ScannedMessage], since: datetime, history_directory: Path) -> list[Headers]:
        """Bounce the expired mail in *batch*, and return the headers to add to each dead letter."""
        options, now = self._options.current, self._clock()
        additions: list[Headers] = [{} for _ in batch]
        bounces: dict[int, tuple[ClaimedMessage, Failed]] = {}
        arrivals: list[datetime] = []
        for index, scanned in enumerate(batch):
            try:
                mail = QueuedMail(scanned)
                expiring = read_expiring_mail(
                    mail, max_delivertime=timedelta(seconds=options.max_delivertime), since=since
                )
                if expiring is None or now - expiring.expires_at > MAX_LATENESS:
                    continue
                if (bounce := self._plan_bounce(mail, expiring, options)) is None:
                    continue
            except Exception as error:  # top-level handler of one message, which must not block the others
                self._events.bug(error, message_id=scanned.correlation_id)
                continue
            if expiring.expires_at > now:
                additions[index] = expiring.headers
                self._next_expiry = min(self._next_expiry or expiring.expires_at, expiring.expires_at)
            else:
                bounces[index] = bounce
                arrivals.append(expiring.arrived_at)
        if bounces:
            message_ids = [claimed.message.message_id for claimed, _ in bounces.values()]
            attempts = await asyncio.to_thread(_find_attempts, history_directory, message_ids, arrivals)
            marks = await asyncio.gather(*(self._expire(*bounce, attempts) for bounce in bounces.values()))
            for index, mark in zip(bounces, marks, strict=True):
                additions[index] = EXPIRY_HEADER.write(mark)
        return additions

    def _plan_bounce(
        self, mail: QueuedMail, expiring: ExpiringMail, options: DeliverOptions
    ) -> tuple[ClaimedMessage, Failed] | None:
        """Apply the DSN policy as if the mail had expired in the outbox. Every pass plans the same bounce."""
        identity, message, expires_at = mail.identity, expiring.message, expiring.expires_at
        seed = f"{identity.id or identity.key.hex()} {identity.checksum} dead letter"
        delivery = cast(QueueDelivery, mail.raw)  # a bounce needs only its AMQP properties
        claimed = ClaimedMessage(delivery, identity, hashlib.sha256(seed.encode()).digest(), message, 0)
        outcome = Failed(
            result={
                "attempt": 1, "time": format_time(expires_at), "state": _EXPIRED.state, "result": _EXPIRED.result,
                "description": _EXPIRED.description, "duration": 0,
            },
            seen_at=expiring.arrived_at,
        )  # fmt: skip
        if select_dsn_type(outcome, _EXPIRED, message, options, expires_at) is not None:
            schedule = Schedule("expire", expiring.arrived_at, expires_at)
            outcome.dsn = plan_dsn(
                "failure", outcome, _EXPIRED, claimed, schedule, options=options, names=self._names, now=expires_at
            )
        return None if outcome.dsn is None else (claimed, outcome)

    async def _expire(self, claimed: ClaimedMessage, outcome: Failed, attempts: Sequence[Record]) -> str | None:
        """Publish a bounce if one is still needed. Return the dead letter's mark, or ``None`` to try again later."""
        message, dsn = claimed.message, outcome.dsn
        assert dsn is not None
        cancellation = find_cancellation(self._rules, Candidate(claimed.delivery, claimed))
        if (cancellation is not None and not cancellation.bounce) or _was_sent_anyway(claimed, attempts):
            return NOT_BOUNCED
        with contextlib.suppress(TimeoutError, BrokerUnavailable):
            async with asyncio.timeout(PUBLISH_TIMEOUT_S):
                if await self._publisher.publish_dsn(claimed, outcome, dsn) is not None:
                    return None
            DSNS.labels("failure").inc()
            self._events.write(
                MESSAGE_RETURNED, message_id=message.message_id or None, copy_id=claimed.identity.id or None,
                reverse_path=message.envelope, forward_path=message.recipient, notice="failure", queue=dsn["queue"],
                reason="dead",
            )  # fmt: skip
            return BOUNCED
        return None


def _find_attempts(directory: Path, message_ids: Sequence[str], arrivals: Sequence[datetime]) -> list[Record]:
    """Return the delivery attempts that the history has for these messages. This call blocks."""
    time_range = min(arrivals), max(arrivals) + HISTORY_PERIOD
    events = ("delivery.delivered", "delivery.deferred", "delivery.failed", "delivery.parked")
    return HistorySearch(directory, timeout_s=HISTORY_TIMEOUT_S, time_range=time_range).find(
        [id for id in message_ids if id],
        matches=lambda record: record.get("event") in events and record.get("message_id") in message_ids,
    )


def _was_sent_anyway(claimed: ClaimedMessage, attempts: Sequence[Record]) -> bool:
    """Return whether the recipient has the mail, or another copy will get its own outcome.

    A script may publish a copy to the outbox and fail afterwards, or fail on a second copy in a queue of its own.
    """
    message = claimed.message
    return any(
        attempt.get("message_id") == message.message_id
        and str(attempt.get("forward_path")).lower() == message.recipient.lower()
        and (attempt["event"] == "delivery.delivered" or attempt.get("copy_id") != claimed.identity.id)
        for attempt in attempts
    )
