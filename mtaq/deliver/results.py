# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Publish the retries, bounces and results of an outcome in a crash-safe order.

The order is: write the journal, wait for publisher confirms, settle the journal entry, acknowledge. Parking a
message without ``message_id`` is journaled too, because its copy gets a new ID.

While the broker or journal is unavailable, operations are retried indefinitely with backoff and the outbox message
stays unacknowledged. A permanently rejected publish (missing queue, too large) is dead-lettered with the reason. If
that fails too, the original message is dead-lettered instead, so mail is neither lost nor stuck.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, TypeVar

import orjson

from mtaq.broker.port import Broker
from mtaq.deliver.bounces import build_dsn, is_undeliverable_bounce, is_unreported_expiry, max_returned_bytes
from mtaq.deliver.contents import ContentLoader
from mtaq.deliver.follow_ups import (
    add_reason,
    build_contested_copy,
    build_dead_bounce,
    build_dead_letter,
    build_dsn_message,
    build_expired_dead_letter,
    build_parked_copy,
    build_result,
    build_retry,
    encode_short_result,
)
from mtaq.deliver.names import DeliveryNames
from mtaq.model.amqp_headers import FAILURE_HEADER, UNDELIVERABLE_BOUNCE_PREFIX
from mtaq.model.copies import CopyIdentity, identify_body
from mtaq.model.errors import BrokerError, BrokerUnavailable, TooLarge, UnconfirmedPublish
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import apply_outbox_changes
from mtaq.model.outcome import AttemptOutcome, Deferred, Delivered, DsnFields, Failed, Outcome, Parked
from mtaq.model.queue_message import DSN_TYPE, QueueDelivery, QueueMessage
from mtaq.storage.journal.claimed import ClaimedMessage, ensure_id
from mtaq.telemetry.event_types import DELIVERY_HELD, OUTBOX_DEAD
from mtaq.telemetry.events import EventLog

T = TypeVar("T")

PUBLISH_TIMEOUT_S: Final = 30.0
#: Retry delays; the last one repeats.
BACKOFF_S: Final[tuple[float, ...]] = (0.5, 1.0, 2.0, 5.0, 10.0, 30.0)
#: Rejected publishes before giving up: about two minutes, enough for a briefly full queue to drain.
MAX_REJECTIONS: Final = 10


class ResultPublisher:
    """Publishes the retries, bounces and results of outcomes, and dead letters."""

    def __init__(
        self,
        names: DeliveryNames,
        *,
        broker: Broker,
        content_loader: ContentLoader,
        declare: Callable[[str], Awaitable[None]] | None,
        events: EventLog,
        clock: Callable[[], datetime],
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._names = names
        self._broker = broker
        self._content_loader = content_loader
        self._declare_queue = declare
        self._events = events
        self._clock = clock
        self._sleep = sleep

    def has_follow_ups(self, claimed_message: ClaimedMessage, outcome: Outcome) -> bool:
        """Return whether ``publish_outcome`` has anything to publish."""
        if isinstance(outcome, (Deferred, Parked)) or outcome.dsn is not None:
            return True
        message = claimed_message.message
        if outcome.changes:
            message = apply_outbox_changes(message, outcome.changes)
        if (self._names.results and not message.queues) or is_unreported_expiry(message, outcome):
            return True
        return bool(self._result_queues(message, outcome)) or is_undeliverable_bounce(message, outcome)

    async def publish_outcome(self, claimed_message: ClaimedMessage, outcome: Outcome) -> None:
        """Publish the parked copy, or the retry, DSN and result, of an outcome."""
        if isinstance(outcome, Parked):
            await self._publish_parked(claimed_message, outcome)
            return
        if outcome.changes:
            changed_message = apply_outbox_changes(claimed_message.message, outcome.changes)
            claimed_message = replace(claimed_message, message=changed_message)
        unpublished: list[str | None] = []  # publishes that even the dead-letter queue rejected
        if isinstance(outcome, Deferred):
            unpublished.append(await self._publish_retry(claimed_message, outcome))
        if outcome.dsn is not None:
            unpublished.append(await self.publish_dsn(claimed_message, outcome, outcome.dsn))
        if isinstance(outcome, Failed) and is_undeliverable_bounce(claimed_message.message, outcome):
            dead_bounce = build_dead_bounce(claimed_message)
            reason = f"{UNDELIVERABLE_BOUNCE_PREFIX} {outcome.result['description']}"
            unpublished.append(await self._dead_letter_follow_up(claimed_message, dead_bounce, reason))
        if isinstance(outcome, Failed) and is_unreported_expiry(claimed_message.message, outcome):
            dead_letter = build_expired_dead_letter(claimed_message, self._names.inbox)
            failure = FAILURE_HEADER.read_or(claimed_message.delivery.headers, "see the script's log")
            reason = f"the script failed until it expired, and its sender gets no bounce: {failure}"
            unpublished.append(await self._dead_letter_follow_up(claimed_message, dead_letter, reason))
        if queues := self._result_queues(claimed_message.message, outcome):
            queue_message = build_result(claimed_message, outcome)
            for queue in queues:
                rejection = await self._publish(queue, queue_message)
                if rejection is not None:
                    build_short_body = partial(encode_short_result, claimed_message.message, outcome)
                    unpublished.append(
                        await self._recover_from_rejection(
                            rejection, queue, queue_message, claimed_message, outcome, build_short_body
                        )
                    )
        if any(unpublished):
            reason = "; ".join(filter(None, unpublished))
            await self._dead_letter_original(claimed_message.delivery, claimed_message.identity, reason)

    def _result_queues(self, message: OutboxMessage, outcome: AttemptOutcome) -> list[str]:
        """Return the queues that receive the result."""
        names, overrides = self._names, message.queues
        if isinstance(outcome, Deferred):
            queues = [overrides.get("retry", names.retry)]
        elif isinstance(outcome, Delivered):
            queues = [overrides.get("success", names.success), overrides.get("results", names.results)]
        else:
            queues = [overrides.get("failure", names.failure), overrides.get("results", names.results)]
        return [name for name in queues if name]

    async def _publish_parked(self, claimed_message: ClaimedMessage, outcome: Parked) -> None:
        """Publish a parked copy to its host queue, if it has one that accepts it, and otherwise with a delay."""
        copy = build_parked_copy(claimed_message, outcome)
        if outcome.host_queue is not None and await self._publish(outcome.host_queue, copy) is None:
            return
        rejection = await self._publish(self._names.outbox, copy, until=outcome.due_at, max_rejections=MAX_REJECTIONS)
        if rejection is not None:
            reason = f"not due yet, but the delay queue rejected it: {rejection}"
            await self.dead_letter(claimed_message.delivery, reason, claimed_message)

    async def delay_contested(self, delivery: QueueDelivery, delay_s: float) -> bool:
        """Delay a message claimed by another process and ack it; return false if the broker rejects the copy."""
        until = self._clock() + timedelta(seconds=delay_s)
        if await self._publish(self._names.outbox, build_contested_copy(delivery), until=until) is not None:
            return False
        delivery.ack()
        return True

    async def dead_letter(
        self, delivery: QueueDelivery, reason: str, claimed_message: ClaimedMessage | None = None
    ) -> None:
        """Copy a message unchanged to the dead-letter queue. Without *claimed_message*, it could not be parsed."""
        if claimed_message is None:
            identity = ensure_id(identify_body(delivery.publish_id, delivery.body))
        else:
            identity = claimed_message.identity
        self._log_dead_letter(_read_log_fields(delivery), identity, len(delivery.body), reason)
        await self._dead_letter_original(delivery, identity, reason)

    async def hold(self, claimed_message: ClaimedMessage, reason: str) -> None:
        """Copy a message to the dead-letter queue, where its decision marks it as held; see ``mtaq.admin.held``."""
        text = f"held by a script: {reason}" if reason else "held by a script"
        await self._dead_letter_original(claimed_message.delivery, claimed_message.identity, text)

    async def _dead_letter_original(self, delivery: QueueDelivery, identity: CopyIdentity, reason: str) -> None:
        dead_letter = add_reason(build_dead_letter(delivery, identity), reason)
        await self._publish(self._names.dead, dead_letter, max_rejections=math.inf)

    async def _publish_retry(self, claimed_message: ClaimedMessage, outcome: Deferred) -> str | None:
        """Publish the retry; return the reason if it could be neither published nor dead-lettered."""
        retry = build_retry(claimed_message, outcome)
        rejection = await self._publish(self._names.outbox, retry, until=outcome.due_at, max_rejections=MAX_REJECTIONS)
        if rejection is None:
            return None
        reason = f"deferred, but the delay queue rejected it: {rejection}"
        return await self._dead_letter_follow_up(claimed_message, retry, reason)

    async def publish_dsn(
        self, claimed_message: ClaimedMessage, outcome: AttemptOutcome, fields: DsnFields
    ) -> str | None:
        """Publish the DSN; return the reason if it could be neither published nor dead-lettered."""
        message, fallback_id = claimed_message.message, claimed_message.default_message_id
        try:
            message = await self._content_loader.load_for_dsn(message, fallback_id, max_returned_bytes(message, fields))
            dsn = build_dsn(message, fields, outcome.result)
        except Exception as error:  # would recur on redelivery and must not block the result
            self._events.bug(error, message_id=claimed_message.message.message_id)
            return None
        queue_message = build_dsn_message(claimed_message, dsn)
        rejection = await self._publish(fields["queue"], queue_message)
        if rejection is None:
            return None
        build_short_dsn = partial(build_dsn, message, fields, outcome.result, with_content=False)
        return await self._recover_from_rejection(
            rejection, fields["queue"], queue_message, claimed_message, outcome, lambda: build_short_dsn().body
        )

    async def _recover_from_rejection(
        self,
        rejection: BrokerError | None,
        queue: str,
        queue_message: QueueMessage,
        claimed_message: ClaimedMessage,
        outcome: Outcome,
        build_short_body: Callable[[], bytes],
    ) -> str | None:
        """Retry a rejected result or DSN with a shorter body or a newly declared queue, else dead-letter it.

        Returns the reason if dead-lettering fails too.
        """
        if isinstance(rejection, TooLarge):
            queue_message = replace(queue_message, body=build_short_body())
            rejection = await self._publish(queue, queue_message)
        if rejection is not None and not isinstance(rejection, TooLarge) and self._declare_queue is not None:
            try:
                await self.retry_while_unavailable(self._declare_queue, queue)
                rejection = await self._publish(queue, queue_message)
            except BrokerError as error:
                rejection = error
        if rejection is None:
            return None
        label = "DSN" if queue_message.type == DSN_TYPE else "result"
        reason = f"{outcome.name}, but queue {queue} rejected the {label}: {rejection}"
        return await self._dead_letter_follow_up(claimed_message, queue_message, reason)

    async def _dead_letter_follow_up(
        self, claimed_message: ClaimedMessage, queue_message: QueueMessage, reason: str
    ) -> str | None:
        """Dead-letter a rejected message; return *reason* if that is rejected too."""
        message = claimed_message.message
        log_fields = {
            "message_id": message.message_id or None,
            "reverse_path": message.envelope,
            "forward_path": message.recipient,
        }
        self._log_dead_letter(log_fields, claimed_message.identity, len(queue_message.body), reason)
        dead_letter = add_reason(queue_message, reason)
        rejection = await self._publish(self._names.dead, dead_letter, max_rejections=MAX_REJECTIONS)
        return None if rejection is None else reason

    def _log_dead_letter(
        self, log_fields: Mapping[str, str | None], identity: CopyIdentity, size_bytes: int, reason: str
    ) -> None:
        self._events.write(
            OUTBOX_DEAD,
            message_id=log_fields["message_id"],
            copy_id=identity.id,
            reverse_path=log_fields["reverse_path"],
            forward_path=log_fields["forward_path"],
            queue=self._names.dead,
            size_bytes=size_bytes,
            reason=reason,
        )

    async def _publish(
        self, queue: str, queue_message: QueueMessage, *, until: datetime | None = None, max_rejections: float = 1
    ) -> UnconfirmedPublish | None:
        """Publish a message with the due time *until*; return the error if it is rejected *max_rejections* times.

        Oversized messages are not retried. Broker outages are retried indefinitely.
        """
        retry_count = rejection_count = 0
        while True:
            delay_s = 0.0 if until is None else max(0.0, (until - self._clock()).total_seconds())
            try:
                await self._broker.publish(queue, queue_message, timeout_s=PUBLISH_TIMEOUT_S, delay_s=delay_s)
                return None
            except BrokerUnavailable:
                pass
            except UnconfirmedPublish as error:
                rejection_count += 1
                if rejection_count >= max_rejections or (max_rejections < math.inf and isinstance(error, TooLarge)):
                    return error
                if retry_count >= len(BACKOFF_S):
                    self._events.write(DELIVERY_HELD, reason=str(error))
            await self._sleep(BACKOFF_S[min(retry_count, len(BACKOFF_S) - 1)])
            retry_count += 1

    async def retry_while_unavailable(self, action: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Retry *action* with backoff while the journal or broker is unavailable."""
        retry_count = 0
        while True:
            try:
                return await action(*args)
            except BrokerUnavailable:
                retry_count += 1
            await self._sleep(BACKOFF_S[min(retry_count, len(BACKOFF_S)) - 1])


def _read_log_fields(delivery: QueueDelivery) -> dict[str, str | None]:
    """Extract whichever identifying log fields can be read from an invalid message."""
    try:
        document = orjson.loads(delivery.body)
    except ValueError:
        document = None
    items = document.items() if isinstance(document, dict) else ()
    strings = {name: value for name, value in items if isinstance(value, str)}
    return {
        "message_id": strings.get("message-id") or delivery.correlation_id or None,
        "reverse_path": strings.get("envelope"),
        "forward_path": strings.get("recipient"),
    }
