# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Publish the retries, bounces and results of an outcome in a crash-safe order.

The order is: write the journal, wait for publisher confirms, settle the journal entry, acknowledge. All messages are
derived from the journaled outcome, so after a crash they are rebuilt with the same body and AMQP ``message_id`` and
recognized as duplicates. Parking a message without ``message_id`` is journaled too, because its copy gets a new ID.

While the broker or journal is unavailable, operations are retried indefinitely with backoff and the outbox message
stays unacknowledged. A permanently rejected publish (missing queue, too large) is dead-lettered with the reason. If
that fails too, the original message is dead-lettered instead, so mail is neither lost nor stuck.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import uuid
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, TypeVar

import orjson

from mtaq.broker.port import Broker
from mtaq.deliver.bounces import DsnMessage, build_dsn, is_undeliverable_bounce, max_returned_bytes
from mtaq.deliver.cancellation import build_arrival_headers
from mtaq.deliver.claimed import ClaimedMessage, ensure_id, format_next_amqp_id
from mtaq.deliver.classify import id_seed
from mtaq.deliver.contents import ContentLoader
from mtaq.deliver.delays.parking import site_headers
from mtaq.deliver.names import DeliveryNames
from mtaq.mime.extract import extracted
from mtaq.mime.headers import body_start
from mtaq.model.amqp_headers import (
    DEAD_LETTER,
    DEAD_REASON_HEADER,
    DELAY,
    IMPORT_HEADER,
    OUTCOME_HEADER,
    PARK,
    PARKED_REASON_HEADER,
    REDELIVERED_HEADER,
    RESULT,
    RETRY,
    HeaderDict,
    Headers,
)
from mtaq.model.copies import DEAD_STEP, CopyIdentity, compute_checksum, format_amqp_id, identify_body
from mtaq.model.errors import BrokerError, BrokerUnavailable, TooLarge, UnconfirmedPublish
from mtaq.model.legacy_ids import legacy_follow_up_id
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import apply_outbox_changes, build_outbox_properties, encode_result
from mtaq.model.outcome import Outcome
from mtaq.model.queue_message import DSN_TYPE, OUTBOX_TYPE, RESULT_TYPE, QueueDelivery, QueueMessage
from mtaq.model.stored_key import parse_key
from mtaq.model.times import parse_time
from mtaq.telemetry.event_types import DELIVERY_HELD, OUTBOX_DEAD
from mtaq.telemetry.events import EventLog

T = TypeVar("T")

PUBLISH_TIMEOUT_S: Final = 30.0
#: Retry delays; the last one repeats.
BACKOFF_S: Final[tuple[float, ...]] = (0.5, 1.0, 2.0, 5.0, 10.0, 30.0)
#: Rejected publishes before giving up: about two minutes, enough for a briefly full queue to drain.
MAX_REJECTIONS: Final = 10
#: Reasons are truncated to fit in an AMQP header.
MAX_REASON_CHARS: Final = 500
#: The AMQP limit, in bytes.
MAX_CORRELATION_ID_BYTES: Final = 255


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
        if outcome["outcome"] in ("deferred", "parked") or "notice" in outcome:
            return True
        message = _apply_outcome(claimed_message, outcome).message
        return bool(self._result_queues(message, outcome)) or is_undeliverable_bounce(message, outcome)

    async def publish_outcome(self, claimed_message: ClaimedMessage, outcome: Outcome) -> None:
        """Publish the parked copy, or the retry, DSN and result, of an outcome."""
        claimed_message = _apply_outcome(claimed_message, outcome)
        if outcome["outcome"] == "parked":
            await self._publish_parked(claimed_message, outcome)
            return
        unpublished_queues: list[str | None] = []  # publishes that even the dead-letter queue rejected
        if outcome["outcome"] == "deferred":
            unpublished_queues.append(await self._publish_retry(claimed_message, outcome))
        if "notice" in outcome:
            unpublished_queues.append(await self._publish_dsn(claimed_message, outcome))
        if is_undeliverable_bounce(claimed_message.message, outcome):
            unpublished_queues.append(await self._dead_letter_bounce(claimed_message, outcome))
        if queues := self._result_queues(claimed_message.message, outcome):
            body = _encode_result_body(claimed_message.message, outcome)
            headers = RESULT.keep_headers(claimed_message.delivery.headers) | OUTCOME_HEADER.write(outcome["outcome"])
            queue_message = _build_follow_up(claimed_message, body, RESULT_TYPE, headers)
            build_short_body = partial(_encode_short_result_body, claimed_message.message, outcome)
            for queue in queues:
                rejection = await self._publish(queue, queue_message)
                if rejection is not None:
                    unpublished_queues.append(
                        await self._recover_from_rejection(
                            rejection, queue, queue_message, claimed_message, outcome, build_short_body
                        )
                    )
        if any(unpublished_queues):
            reason = "; ".join(filter(None, unpublished_queues))
            await self._dead_letter_original(claimed_message.delivery, claimed_message.identity, reason)

    def _result_queues(self, message: OutboxMessage, outcome: Outcome) -> list[str]:
        """Return the queues that receive the result."""
        names, overrides = self._names, message.queues
        if outcome["outcome"] == "deferred":
            queues = [overrides.get("retry", names.retry)]
        elif outcome["outcome"] == "delivered":
            queues = [overrides.get("success", names.success), overrides.get("results", names.results)]
        else:
            queues = [overrides.get("failure", names.failure), overrides.get("results", names.results)]
        return [name for name in queues if name]

    async def _publish_parked(self, claimed_message: ClaimedMessage, outcome: Outcome) -> None:
        """Publish a parked copy to its host queue, if it has one that accepts it, and otherwise with a delay."""
        delivery = claimed_message.delivery
        headers = (PARK if "headers" in outcome else DELAY).keep_headers(delivery.headers)
        headers.update(outcome.get("headers", {}))
        headers.update(build_arrival_headers(claimed_message))
        queue_message = _copy_for_republish(delivery, _truncate_id(claimed_message.message.message_id), headers)
        queue_message = replace(queue_message, priority=claimed_message.priority)
        if not claimed_message.delivery.publish_id:
            queue_message = replace(queue_message, publish_id=_derive_amqp_id(claimed_message, outcome, b"parked"))
        if "queue" in outcome and await self._publish(outcome["queue"], queue_message) is None:
            return
        until = datetime.fromisoformat(outcome["next"])
        rejection = await self._publish(self._names.outbox, queue_message, until=until, max_rejections=MAX_REJECTIONS)
        if rejection is not None:
            reason = f"not due yet, but the delay queue rejected it: {rejection}"
            await self.dead_letter(claimed_message.delivery, reason, claimed_message)

    async def delay_contested(self, delivery: QueueDelivery, delay_s: float) -> bool:
        """Delay a message claimed by another process and ack it; return false if the broker rejects the copy."""
        until = self._clock() + timedelta(seconds=delay_s)
        headers = PARKED_REASON_HEADER.write("other") | DELAY.keep_headers(delivery.headers)
        if await self._publish(self._names.outbox, _copy_for_republish(delivery, "", headers), until=until) is not None:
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

    async def _dead_letter_original(self, delivery: QueueDelivery, identity: CopyIdentity, reason: str) -> None:
        # It needs a new step, because the journal may have an outcome for this one. Only duplicates may share it.
        is_unique = identity.is_issued_by_mtaq and not IMPORT_HEADER.is_in(delivery.headers)
        step_seed = hashlib.sha256(identity.key + b"dead").digest() if is_unique else uuid.uuid4().bytes
        queue_message = QueueMessage(
            body=delivery.body,
            type=delivery.type or OUTBOX_TYPE,
            correlation_id=delivery.correlation_id,
            publish_id=format_amqp_id(
                identity.id, identity.checksum, identity.parent_id, DEAD_STEP + step_seed[:7].hex()
            ),
            priority=delivery.priority,
            headers=DEAD_LETTER.keep_headers(delivery.headers) | DEAD_REASON_HEADER.write(reason[:MAX_REASON_CHARS]),
        )
        await self._publish(self._names.dead, queue_message, max_rejections=math.inf)

    async def _publish_retry(self, claimed_message: ClaimedMessage, outcome: Outcome) -> str | None:
        """Publish the retry; return the reason if it could be neither published nor dead-lettered."""
        changes = {
            "results": _list_all_results(claimed_message.message, outcome),
            "nextattempt": _build_next_attempt_property(claimed_message.message, outcome),
            "seen": outcome["seen"],
        }
        message = (
            _without_content(claimed_message.message, outcome["key"]) if "key" in outcome else claimed_message.message
        )
        properties = build_outbox_properties(message, changes)
        amqp_id = _derive_amqp_id(claimed_message, outcome, b"retry", compute_checksum(properties))
        headers = RETRY.keep_headers(claimed_message.delivery.headers)
        headers |= site_headers(outcome.get("site", "")) | build_arrival_headers(claimed_message)
        queue_message = _build_follow_up(claimed_message, orjson.dumps(properties), OUTBOX_TYPE, headers, amqp_id)
        queue_message = replace(queue_message, priority=claimed_message.priority)
        due_at = parse_time(outcome["next"])
        rejection = await self._publish(self._names.outbox, queue_message, until=due_at, max_rejections=MAX_REJECTIONS)
        if rejection is None:
            return None
        return await self._dead_letter_follow_up(
            claimed_message, queue_message, f"deferred, but the delay queue rejected it: {rejection}"
        )

    async def _publish_dsn(self, claimed_message: ClaimedMessage, outcome: Outcome) -> str | None:
        """Publish the DSN; return the reason if it could be neither published nor dead-lettered."""
        message, fallback_id = claimed_message.message, claimed_message.default_message_id
        try:
            message = await self._content_loader.load_for_dsn(
                message, fallback_id, max_returned_bytes(message, outcome)
            )
            dsn, queue = build_dsn(message, outcome), outcome["notice"]["queue"]
        except Exception as error:  # would recur on redelivery and must not block the result
            self._events.bug(error, message_id=claimed_message.message.message_id)
            return None
        # A crash can publish this twice, so mark it for a journal lookup.
        queue_message = QueueMessage(
            body=dsn.body,
            type=DSN_TYPE,
            correlation_id=dsn.message_id,
            publish_id=_derive_dsn_amqp_id(claimed_message, outcome, dsn),
            headers=RESULT.keep_headers(claimed_message.delivery.headers) | REDELIVERED_HEADER.write(),
        )
        rejection = await self._publish(queue, queue_message)
        build_short_dsn = partial(build_dsn, message, outcome, with_content=False)
        if rejection is None:
            return None
        return await self._recover_from_rejection(
            rejection, queue, queue_message, claimed_message, outcome, lambda: build_short_dsn().body
        )

    async def _dead_letter_bounce(self, claimed_message: ClaimedMessage, outcome: Outcome) -> str | None:
        """Dead-letter an undeliverable bounce, removing its retry state so that it starts over if requeued."""
        properties = build_outbox_properties(claimed_message.message, {})
        for name in ("results", "seen", "nextattempt", "copy-id", "parent-copy-id"):
            properties.pop(name, None)
        amqp_id = _derive_amqp_id(claimed_message, outcome, b"dead", compute_checksum(properties))
        headers = RESULT.keep_headers(claimed_message.delivery.headers)
        queue_message = _build_follow_up(claimed_message, orjson.dumps(properties), DSN_TYPE, headers, amqp_id)
        return await self._dead_letter_follow_up(
            claimed_message, queue_message, f"undeliverable bounce: {outcome['result']['description']}"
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
        reason = f"{outcome['outcome']}, but queue {queue} rejected the {label}: {rejection}"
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
        headers = {**queue_message.headers, **DEAD_REASON_HEADER.write(reason[:MAX_REASON_CHARS])}
        dead_letter = replace(queue_message, headers=headers)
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


def _apply_outcome(claimed_message: ClaimedMessage, outcome: Outcome) -> ClaimedMessage:
    """Return the message with a response pattern's changes applied, and with the copy ID that the outcome has.

    The IDs differ if a message without an AMQP ``message_id`` was redelivered after its outcome was journaled.
    """
    identity, message = claimed_message.identity, claimed_message.message
    copy_id = outcome.get("id", identity.id)
    if "changes" not in outcome and copy_id == identity.id:
        return claimed_message
    message = replace(message, properties={**message.properties, "copy-id": copy_id})
    identity = CopyIdentity(copy_id, identity.parent_id, identity.checksum, identity.key)
    return replace(
        claimed_message, identity=identity, message=apply_outbox_changes(message, outcome.get("changes", {}))
    )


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


def _without_content(message: OutboxMessage, key: str) -> OutboxMessage:
    """Return the message without its body, referring to the full content by its message store *key*."""
    return replace(message, content=message.content[: body_start(message.content)], key=parse_key(key))


def _copy_for_republish(delivery: QueueDelivery, correlation_id: str, headers: HeaderDict) -> QueueMessage:
    """Copy a consumed message for republishing, replacing its AMQP headers with *headers*.

    A lost confirm or a crash before the ack leaves two copies. They share a body and ``message_id``, and the
    redelivered header triggers a journal lookup, so only one is sent.
    """
    return QueueMessage(
        body=delivery.body,
        type=delivery.type or OUTBOX_TYPE,
        correlation_id=correlation_id or delivery.correlation_id,
        publish_id=delivery.publish_id or None,
        priority=delivery.priority,
        headers=headers | REDELIVERED_HEADER.write(),
    )


def _build_follow_up(
    claimed_message: ClaimedMessage, body: bytes, message_type: str, headers: Headers, publish_id: str | None = None
) -> QueueMessage:
    return QueueMessage(
        body=body,
        type=message_type,
        correlation_id=_truncate_id(claimed_message.message.message_id) or claimed_message.delivery.correlation_id,
        publish_id=publish_id,
        priority=claimed_message.delivery.priority,
        headers=headers,
    )


def _encode_result_body(message: OutboxMessage, outcome: Outcome) -> bytes:
    has_extracted = message.properties.get("extracted") is not None
    extracted_fields = None if has_extracted else extracted(message.content, message.envelope, message.recipient)
    if outcome["outcome"] == "deferred":
        message = _with_next_attempt(message, outcome)
    return encode_result(message, _list_all_results(message, outcome), extracted_fields)


def _encode_short_result_body(message: OutboxMessage, outcome: Outcome) -> bytes:
    """Encode the result without its large parts: ``keepmime`` content and ``extracted``."""
    properties = {name: value for name, value in message.properties.items() if name != "extracted"}
    shortened_message = replace(message, properties=properties, keep_content=False)
    if outcome["outcome"] == "deferred":
        shortened_message = _with_next_attempt(shortened_message, outcome)
    return encode_result(shortened_message, _list_all_results(message, outcome), None)


def _with_next_attempt(message: OutboxMessage, outcome: Outcome) -> OutboxMessage:
    """Return a copy of the message with its ``nextattempt`` property set from the outcome."""
    return replace(
        message, properties={**message.properties, "nextattempt": _build_next_attempt_property(message, outcome)}
    )


def _build_next_attempt_property(message: OutboxMessage, outcome: Outcome) -> dict[str, Any]:
    return {**(message.properties.get("nextattempt") or {}), "time": outcome["next"]}


def _list_all_results(message: OutboxMessage, outcome: Outcome) -> list[Any]:
    return [*(message.properties.get("results") or []), outcome["result"]]


def _truncate_id(message_id: str) -> str:
    return message_id.encode()[:MAX_CORRELATION_ID_BYTES].decode(errors="ignore")


def _derive_amqp_id(claimed_message: ClaimedMessage, outcome: Outcome, purpose: bytes, checksum: str = "") -> str:
    """Return the AMQP ``message_id`` of an outcome's retry, parked copy or dead letter, the same after a crash."""
    seed = id_seed(claimed_message.key, outcome) + purpose
    if "id" not in outcome:  # mtaq 0.2 journaled it, and may have published it
        return legacy_follow_up_id(claimed_message.delivery.publish_id, seed)
    return format_next_amqp_id(claimed_message.identity, hashlib.sha256(seed).digest(), checksum)


def _derive_dsn_amqp_id(claimed_message: ClaimedMessage, outcome: Outcome, dsn: DsnMessage) -> str:
    """Return the AMQP ``message_id`` of a DSN, which is a new copy whose parent is the message that it reports on."""
    if "id" not in outcome:
        return _derive_amqp_id(claimed_message, outcome, b"notice")
    return format_amqp_id(dsn.message_id, compute_checksum(orjson.loads(dsn.body)), claimed_message.identity.id)
