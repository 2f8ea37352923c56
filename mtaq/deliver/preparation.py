# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Get a message ready for its delivery attempt: parse, render, schedule, deduplicate and load it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from mtaq.config import DeliverOptions
from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.cancellation import check_cancelled
from mtaq.deliver.contents import ContentLoader, needs_store
from mtaq.deliver.delays.schedule import schedule_message
from mtaq.deliver.idempotency import DuplicateFilter, owner_headers
from mtaq.deliver.live_options import LiveOptions
from mtaq.feedback.outgoing import OutgoingFeedback
from mtaq.model.amqp_headers import PARKED_UNTIL_HEADER, REQUEUE_HEADER
from mtaq.model.errors import BadMessage, StoreError
from mtaq.model.outbox import apply_outbox_changes
from mtaq.model.parking import ParkingState, Postponed, parse_parking_headers
from mtaq.model.queue_message import QueueDelivery
from mtaq.model.script_decision import ScriptDecision
from mtaq.rules.rule_set import LiveRules
from mtaq.storage.journal.claimed import ClaimedMessage, read_delivery, validate_result_queues
from mtaq.storage.journal.local import Claim, DeliveryJournal
from mtaq.telemetry.event_types import CANCELLED, DELIVERY_UNCHANGED, REJECTED
from mtaq.telemetry.events import EventLog
from mtaq.templating.render import render_message_async

_EXPIRED_RESULT: Final = AttemptResult(
    state="process",
    result="timeout",
    code=554,
    status="5.4.7",
    description="message expired before it could be delivered",
    final=True,
)


def _build_rejection(decision: ScriptDecision) -> AttemptResult:
    description = decision.reason or "rejected by local policy"
    return AttemptResult(
        state="process",
        result="error",
        code=550,
        status=decision.status,
        description=description,
        final=True,
        reason=REJECTED,
    )


class DeliveryAttempt:
    """One turn of a claimed message at delivery. The stages fill it in as they go.

    Attributes:
        parked: State saved when the message was last parked.
        message: The message as it is sent, with its content loaded and the rewrite rules applied.
        started_at: Event loop time at which the attempt began.
        deadline: Event loop time by which it must finish.
        route_name: The route being tried; ``None`` for the message's own smarthost.
        site: The destination site; empty before routing.
    """

    def __init__(self, claimed: ClaimedMessage, options: DeliverOptions, now: datetime) -> None:
        headers = claimed.delivery.headers
        parked = parse_parking_headers(headers) if PARKED_UNTIL_HEADER.is_in(headers) else None
        self.claimed = claimed
        self.parked: ParkingState | None = parked
        self.schedule = schedule_message(
            claimed.message,
            now=now,
            max_delivertime=timedelta(0, options.max_delivertime),
            seen_at=None if parked is None else parked.seen_at,
            was_held=parked is not None and parked.was_held,
            grace_until=None if parked is None else parked.grace_until,
            flushed=REQUEUE_HEADER.read(headers),
        )
        self.message = claimed.message
        self.started_at = 0.0
        self.deadline = 0.0
        self.duration_ms = 0
        self.sender_domain = ""
        self.route_name: str | None = None
        self.site = ""


class NotDue:
    """No attempt was made, because the message is scheduled for *until*."""

    def __init__(self, until: datetime) -> None:
        self.until = until


class MessagePreparer:
    """The steps before an attempt, and their counterparts if the message is not delivered.

    Args:
        wait_for_disk: Called between polls while the journal cannot be written; raises to stop waiting.
    """

    def __init__(
        self,
        options: LiveOptions,
        *,
        outbox: str,
        journal: DeliveryJournal,
        rules: LiveRules,
        duplicate_filter: DuplicateFilter,
        content_loader: ContentLoader,
        feedback: OutgoingFeedback | None,
        wait_for_disk: Callable[[], Awaitable[None]],
        events: EventLog,
        clock: Callable[[], datetime],
    ) -> None:
        self._options = options
        self._outbox = outbox
        self._journal = journal
        self._rules = rules
        self._duplicate_filter = duplicate_filter
        self._content_loader = content_loader
        self._feedback = feedback
        self._wait_for_disk = wait_for_disk
        self._events = events
        self._clock = clock
        self._loop = asyncio.get_running_loop()

    def read(self, delivery: QueueDelivery) -> ClaimedMessage:
        """Parse an outbox message; raise ``BadMessage`` if it must be dead-lettered."""
        try:
            return read_delivery(delivery, self._outbox)
        except (BadMessage, MemoryError):
            raise
        except Exception as error:
            raise self._describe_bug(delivery, error) from error

    async def render(self, claimed: ClaimedMessage) -> None:
        """Render a templated message, unless that needs the message store; raise ``BadMessage`` if it cannot be."""
        message_id = claimed.default_message_id
        if self._feedback is not None:
            claimed.message = self._feedback.add_template_variable(claimed.message, message_id)
        if needs_store(claimed.message):
            return
        try:
            claimed.message = await render_message_async(
                claimed.message, len(claimed.delivery.body), now=self._clock(), message_id=message_id
            )
        except (BadMessage, MemoryError):
            raise
        except Exception as error:
            raise self._describe_bug(claimed.delivery, error) from error

    def _describe_bug(self, delivery: QueueDelivery, error: Exception) -> BadMessage:
        """Log an error that would recur on every redelivery, and return the exception that dead-letters the message."""
        self._events.bug(error, message_id=delivery.correlation_id)
        return BadMessage(f"internal error ({type(error).__name__}); see the mtaq log for details")

    async def prepare(self, claim: Claim, attempt: DeliveryAttempt) -> AttemptResult | Postponed | NotDue | None:
        """Return why the message is not to be sent now, or ``None`` once it is loaded and ready.

        Raises:
            BadMessage: Its stored content cannot be sent.
            ShuttingDown: The worker stopped while it was waiting for the disk.
        """
        claimed, message, schedule = attempt.claimed, attempt.message, attempt.schedule
        while True:
            cancelled_result = check_cancelled(self._rules, claimed)
            if cancelled_result is None and message.decision is None and schedule.until is not None:
                return NotDue(schedule.until)
            if self._journal.is_writable:
                break
            await self._wait_for_disk()  # a restart would send mail again whose outcome was not journaled
        options = self._options.current
        attempt.started_at = self._loop.time()
        attempt.deadline = attempt.started_at + options.delivery_attempt_timeout
        if cancelled_result is not None:
            return cancelled_result
        if message.decision is not None:
            return _build_rejection(message.decision)
        if schedule.action == "expire":
            return _EXPIRED_RESULT
        if message.idempotency_key is not None and not claim.has_idempotency_key:
            obstacle = await self._duplicate_filter.check(claimed.delivery, message, ttl_s=options.idempotency_ttl)
            if obstacle is not None:
                return obstacle
            claim.has_idempotency_key = True
        if (message.key is not None or message.template is not None) and needs_store(message):
            try:
                claimed.message = await self._content_loader.load(message, claimed.default_message_id)
            except StoreError as error:
                return self._content_loader.classify_load_error(error)
        return None

    async def review_failure(self, claim: Claim, result: AttemptResult | Postponed) -> AttemptResult | Postponed:
        """Release or keep the idempotency key of an undelivered message, and return its result ready to decide on."""
        delivery, message = claim.claimed.delivery, claim.claimed.message
        if isinstance(result, AttemptResult) and result.reason == CANCELLED:
            result = await self._duplicate_filter.release(delivery, message, claim.has_idempotency_key) or result
        if isinstance(result, Postponed):
            return replace(result, headers={**result.headers, **owner_headers(delivery, message)})
        if result.state == "storage":
            result = self._content_loader.classify_storage_error(result, message)
        if result.changes:
            try:
                validate_result_queues(apply_outbox_changes(message, result.changes), self._outbox)
            except BadMessage as error:
                message_id, copy_id = message.message_id, message.copy_id
                self._events.write(DELIVERY_UNCHANGED, message_id=message_id, copy_id=copy_id, reason=str(error))
                return replace(result, changes={})
        return result

    async def release_invalid(self, claim: Claim) -> None:
        """Release the idempotency key of an invalid message, because its dead letter may be deleted.

        If it is requeued, it claims the key again. A retry would not, so it keeps the key. During a database outage,
        the claim expires instead.
        """
        message = claim.claimed.message
        if claim.has_idempotency_key and not message.attempts:
            await self._duplicate_filter.release(claim.claimed.delivery, message, True)
