"""Record sent mail, and act once on each piece of verified feedback.

The order for feedback is: claim it in the database, suppress, publish, wait for the confirms, mark it as published. The
caller answers its client afterwards, so a crash may repeat a result but never loses one.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from datetime import datetime
from typing import TypeVar

import orjson

from mtaq.broker.port import Broker
from mtaq.broker.setup import declare_named_queue
from mtaq.config import Settings
from mtaq.feedback.records import RESULT_TYPES, Feedback, SentMail, build_result
from mtaq.feedback.suppress import decide_suppression
from mtaq.feedback.tokens import Tokens
from mtaq.limits.deadlines import scale_deadline
from mtaq.model.address import Address
from mtaq.model.amqp_headers import DEAD_REASON_HEADER
from mtaq.model.errors import BrokerError, TopologyMismatch, UnconfirmedPublish
from mtaq.model.queue_message import QueueMessage
from mtaq.rules.blocking import run_in_thread
from mtaq.rules.database import StateUnavailable
from mtaq.rules.feedback_store import FeedbackStore
from mtaq.rules.patterns import recipient_pattern_kind
from mtaq.rules.state import State
from mtaq.rules.suppressions import Suppression, format_feedback_reason
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.telemetry.event_types import (
    FEEDBACK_BOUNCE,
    FEEDBACK_COMPLAINT,
    FEEDBACK_SUPPRESSED,
    FEEDBACK_UNAVAILABLE,
    FEEDBACK_UNSUBSCRIBE,
    REPORT_LINKED,
    Fields,
)
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter

T = TypeVar("T")

CALL_TIMEOUT_S = 10.0
#: After a database error, calls fail at once for this long.
OUTAGE_PAUSE_S = 2.0
#: Mail waits this long for its record. After that, no mail waits until a write is fast again, or for the quiet time.
RECORD_TIMEOUT_S, FAST_WRITE_S, QUIET_S = 3.0, 1.0, 30.0
SUPPRESS_RETRY_S = 30.0
#: Beyond this, an address is suppressed only when it bounces again.
MAX_PENDING_SUPPRESSIONS = 10_000
PUBLISH_TIMEOUT_S = 15.0
PRUNE_INTERVAL_S = 600.0
#: How long to wait for another process that is publishing the same feedback.
CLAIM_POLL_S, MAX_CLAIM_POLLS = 0.2, 25
#: How long published feedback is remembered. Unsubscribe links outlive ``feedback-age``.
PUBLISHED_TTL_S = 2 * 366 * 86_400
MAX_REASON_CHARS = 400
#: How many bounces and replies to one copy are passed on to its sender.
MAX_PASSED_ON = 50

FEEDBACK = counter("mtaq_feedback", "Verified late bounces, complaints and unsubscribes.", ("type",))
_EVENTS = {"bounce": FEEDBACK_BOUNCE, "complaint": FEEDBACK_COMPLAINT, "unsubscribe": FEEDBACK_UNSUBSCRIBE}


class FeedbackService:
    """One process's access to the feedback database. Its coroutines raise ``StateUnavailable`` during an outage.

    Attributes:
        settings: May be replaced at any time.
        tokens: Available after ``start``.
    """

    tokens: Tokens

    def __init__(
        self,
        settings: Settings,
        broker: Broker,
        events: EventLog,
        clock: Callable[[], datetime],
        state: State | None = None,
    ) -> None:
        """Create a service; *state* has the local addresses."""
        self.settings = settings
        self._state = state
        self.events = events
        self.clock = clock
        self._broker = broker
        self._store = FeedbackStore(settings.database_address)
        self._lock, self._suppress_lock = asyncio.Lock(), asyncio.Lock()
        self._paused_until = self._slow_until = 0.0
        self._tasks = BackgroundTasks(events)
        self._batch: dict[str, str] = {}
        self._batch_task: asyncio.Task[bool] | None = None

    async def start(self) -> None:
        """Load or generate the secret, waiting indefinitely for the database, if any feedback feature is on."""
        while self.settings.feedback.is_enabled:
            with contextlib.suppress(StateUnavailable):
                self.tokens = Tokens(await self._call(FeedbackStore.set_up))
                return
            await asyncio.sleep(OUTAGE_PAUSE_S)

    async def close(self) -> None:
        """Give the pending writes a moment to finish, and close the database."""
        if self.settings.feedback.is_enabled:
            with contextlib.suppress(StateUnavailable, TimeoutError):
                async with self._tasks, asyncio.timeout(scale_deadline(RECORD_TIMEOUT_S)):
                    await self._tasks.wait()
                    await self._call(FeedbackStore.close)

    async def prune(self) -> None:
        """Delete expired entries."""
        with contextlib.suppress(StateUnavailable):
            while await self._call(lambda store: store.prune(self._now_s())):  # noqa: ASYNC110 - lets other writers in
                await asyncio.sleep(0.1)

    async def record(self, token: str, mail: SentMail) -> bool:
        """Durably record a copy; return false if the database fails or is slow. Concurrent calls share a write."""
        self._batch[token] = orjson.dumps(mail).decode()
        if self._batch_task is None:
            self._batch_task = self._tasks.start(self._write_batch())
        task = self._batch_task
        if time.monotonic() >= self._slow_until:
            await asyncio.wait([task], timeout=scale_deadline(RECORD_TIMEOUT_S))
        if not task.done():
            if time.monotonic() >= self._slow_until:
                self.events.write(FEEDBACK_UNAVAILABLE, reason=f"no response within {RECORD_TIMEOUT_S:g} s")
            self._slow_until = time.monotonic() + QUIET_S
        return task.done() and task.result()

    async def _write_batch(self) -> bool:
        started_at = time.monotonic()
        async with self._lock:  # the batch grows until the previous one is written
            batch, self._batch, self._batch_task = self._batch, {}, None
            expires_at = self._now_s() + self.settings.feedback.feedback_age
            try:
                await self._run(lambda store: store.put(batch, expires_at))
            except StateUnavailable:
                return False
        if time.monotonic() - started_at < scale_deadline(FAST_WRITE_S):
            self._slow_until = 0.0
        return True

    async def find(self, token: str) -> SentMail | None:
        """Return the copy that has *token*, or ``None`` if its record has expired."""
        value = await self._call(lambda store: store.get(token, self._now_s()))
        return None if value is None else SentMail.from_json(value)

    async def suppress(self, mail: SentMail, feedback: Feedback, suppression: Suppression) -> bool:
        """Add a suppression because of *feedback*; return false if the address would be mistaken for a wildcard."""
        if recipient_pattern_kind(mail.address) == "wildcard":
            return False
        reason, now = format_feedback_reason(feedback.type, mail.copy_id, feedback.description), self.clock()
        entry = replace(suppression, reason=reason[:MAX_REASON_CHARS], created_at=now)
        if await self._call(lambda store: store.suppress(entry, now)):
            fields: Fields = {**_build_log_fields(mail), "reason": entry.reason}
            self.events.write(FEEDBACK_SUPPRESSED, **fields)
        return True

    def suppress_in_background(self, mail: SentMail, feedback: Feedback, *, is_from_mx: bool) -> None:
        """Act on a rejection as ``decide_suppression`` says. Return at once, and keep trying during an outage."""

        async def suppress(suppression: Suppression) -> bool:
            async with self._suppress_lock:  # one at a time, so that records do not queue behind a burst
                while True:
                    with contextlib.suppress(StateUnavailable):
                        return await self.suppress(mail, feedback, suppression)
                    await asyncio.sleep(SUPPRESS_RETRY_S)

        suppression = self._decide_suppression(mail, feedback, is_from_mx=is_from_mx)
        if suppression is not None and len(self._tasks) < MAX_PENDING_SUPPRESSIONS:
            self._tasks.start(suppress(suppression))

    def _decide_suppression(self, mail: SentMail, feedback: Feedback, *, is_from_mx: bool) -> Suppression | None:
        if not self.settings.feedback.feedback_suppress:
            return None
        local_part, _, domain = mail.address.rpartition("@")
        if self._state and (self._state.is_local_domain(domain) or self._state.is_local(Address(local_part, domain))):
            mail = replace(mail, is_local=True)
        return decide_suppression(mail, feedback, self.clock(), is_from_mx=is_from_mx)

    async def handle(self, token: str, mail: SentMail, feedback: Feedback) -> bool:
        """Act on verified feedback, unless this copy has had feedback of the type before; return whether it was new.

        Raises:
            BrokerError: It was not published; the client must try again.
        """
        async with self._once(f"{token} {feedback.type}") as is_new:
            if is_new:
                if (suppression := self._decide_suppression(mail, feedback, is_from_mx=False)) is not None:
                    await self.suppress(mail, feedback, suppression)
                for queue, message in self._build_results(mail, feedback):
                    await self._publish(queue, message)
                self._log(mail, feedback)
        return is_new

    async def pass_on(self, token: str, queue: str, message: QueueMessage) -> None:
        """Publish a message for a copy's sender, once per correlation ID. Raises the same errors as ``handle``."""
        count_key = f"{token} count"
        count = int(await self._call(lambda store: store.get(count_key, self._now_s())) or 0)
        if count < MAX_PASSED_ON:
            async with self._once(f"{token} {message.correlation_id}") as is_new:
                if is_new:
                    await self._publish(queue, message)
                    await self._remember(count_key, str(count + 1))

    @contextlib.asynccontextmanager
    async def _once(self, key: str) -> AsyncIterator[bool]:
        """Yield whether this is the first time for *key*. A block that fails does not count."""
        is_new = await self._claim(key)
        try:
            yield is_new
        except (BrokerError, StateUnavailable):
            await self._call(lambda store: store.put({key: "claimed"}, 0))
            raise
        if is_new:
            await self._remember(key, "published")

    async def _remember(self, key: str, value: str) -> None:
        with contextlib.suppress(StateUnavailable):  # failing now would only repeat the message
            await self._call(lambda store: store.put({key: value}, self._now_s() + PUBLISHED_TTL_S))

    async def _claim(self, key: str) -> bool:
        for _ in range(MAX_CLAIM_POLLS):
            if (result := await self._call(lambda store: store.claim(key, self._now_s()))) != "busy":
                return result == "claimed"
            await asyncio.sleep(CLAIM_POLL_S)
        raise StateUnavailable("another process is publishing the same feedback")

    def _build_results(self, mail: SentMail, feedback: Feedback) -> list[tuple[str, QueueMessage]]:
        if feedback.type not in RESULT_TYPES:
            return []
        queues, result = self.settings.queues, build_result(mail, feedback, self.clock())
        if queues.rabbitmq_feedback:  # even if the message names result queues, whose consumers expect only attempts
            return [(queues.rabbitmq_feedback, result)]
        names = [mail.queues.get("results", queues.rabbitmq_results)]
        if feedback.type == "bounce":
            names.append(mail.queues.get("failure", queues.rabbitmq_failure))
        return [(name, result) for name in dict.fromkeys(names) if name]

    async def _publish(self, queue: str, message: QueueMessage) -> None:
        try:
            try:
                await self._broker.publish(queue, message, timeout_s=PUBLISH_TIMEOUT_S)
            except UnconfirmedPublish:
                if not self.settings.queues.rabbitmq_declare:
                    raise
                await declare_named_queue(self.settings, self._broker, queue)
                await self._broker.publish(queue, message, timeout_s=PUBLISH_TIMEOUT_S)
        except (UnconfirmedPublish, TopologyMismatch) as error:
            reason = f"feedback, but queue {queue} rejected it: {error}"[:MAX_REASON_CHARS]
            dead_letter = replace(message, headers={**message.headers, **DEAD_REASON_HEADER.write(reason)})
            await self._broker.publish(self.settings.queues.rabbitmq_dead, dead_letter, timeout_s=PUBLISH_TIMEOUT_S)

    def _log(self, mail: SentMail, feedback: Feedback) -> None:
        fields = _build_log_fields(mail)
        if feedback.type not in RESULT_TYPES:
            fields["reason"] = feedback.description
            self.events.write(REPORT_LINKED, **fields)
            return
        FEEDBACK.labels(feedback.type).inc()
        fields |= {"attempt": mail.attempt, "tags": ",".join(mail.tags) or None, "reply_text": feedback.description}
        if feedback.type == "bounce":
            fields |= {"reply_code": feedback.code, "enhanced_code": feedback.status}
        self.events.write(_EVENTS[feedback.type], **fields)

    async def _call(self, function: Callable[[FeedbackStore], T]) -> T:
        async with self._lock:
            return await self._run(function)

    async def _run(self, function: Callable[[FeedbackStore], T]) -> T:
        """Run a database call in a thread. The caller holds the lock."""
        store, loop = self._store, asyncio.get_running_loop()
        if loop.time() < self._paused_until:
            raise StateUnavailable("the feedback database is unavailable")
        try:
            return await run_in_thread(lambda: function(store), timeout_s=CALL_TIMEOUT_S)
        except (StateUnavailable, TimeoutError) as error:
            self._store = FeedbackStore(self.settings.database_address)  # a hung thread may still use the old one
            self._paused_until = loop.time() + OUTAGE_PAUSE_S
            reason = str(error) or f"no response within {CALL_TIMEOUT_S:g} s"
            self.events.write(FEEDBACK_UNAVAILABLE, reason=reason)
            raise StateUnavailable(reason) from error

    def _now_s(self) -> int:
        return int(self.clock().timestamp())


def _build_log_fields(mail: SentMail) -> Fields:
    return {
        "message_id": mail.message_id or None,
        "copy_id": mail.copy_id,
        "reverse_path": mail.envelope,
        "forward_path": mail.recipient,
    }
