# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Publish the retries, bounces and results of an outcome in a crash-safe order.

The order is: write the journal, wait for publisher confirms, settle the journal entry, acknowledge. All messages are
derived from the journaled outcome, so after a crash they are rebuilt with the same body and AMQP ``message_id`` and
recognized as duplicates. Parking a message without ``message_id`` is journaled too, because its copy gets a new ID.

While the broker or journal is unavailable, operations are retried indefinitely with backoff and the outbox message
stays unacknowledged. A permanently rejected publish (missing queue, too large) is dead-lettered with the reason,
falling back to the original message, so mail is neither lost nor stuck.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import uuid
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, TypeVar

from mtaq.broker.journal import Journal, JournalEntry
from mtaq.broker.port import Broker
from mtaq.deliver.classify import identity_of
from mtaq.deliver.intake import REDELIVERED_HEADER, names_in
from mtaq.deliver.names import DeliveryNames
from mtaq.deliver.notices import is_undeliverable_bounce, make_notice
from mtaq.deliver.parking import Headers, carried_headers, site_headers
from mtaq.mime.extract import extracted
from mtaq.mime.headers import body_start
from mtaq.model.errors import BrokerError, BrokerUnavailable, TooLarge, UnconfirmedPublish
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import change_outbox, encode_outbox, encode_result
from mtaq.model.outcome import Outcome
from mtaq.model.parcel import (
    DSN_TYPE,
    OUTBOX_TYPE,
    OUTCOME_HEADER,
    RESULT_TYPE,
    SCRIPT_HEADER,
    TRACE_HEADER,
    Consumed,
    Parcel,
)
from mtaq.model.stored_key import parse_key
from mtaq.model.times import parse_time
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import DELIVERY_HELD, OUTBOX_DEAD

T = TypeVar("T")

PUBLISH_TIMEOUT_S: Final = 30.0
#: Retry delays; the last one repeats.
BACKOFF_S: Final[tuple[float, ...]] = (0.5, 1.0, 2.0, 5.0, 10.0, 30.0)
#: Rejected publishes before giving up: about two minutes, enough for a briefly full queue to drain.
MAX_REFUSALS: Final = 10
#: Reasons are truncated to fit in an AMQP header.
MAX_REASON: Final = 500
#: The AMQP limit, in bytes.
MAX_CORRELATION_ID: Final = 255


@dataclass(slots=True)
class Work:
    """An outbox message that this process has claimed.

    Attributes:
        copy_number: Its ordinal among identical messages without an AMQP ``message_id``; 0 if it has one.
    """

    consumed: Consumed
    key: bytes
    message: OutboxMessage
    number: int = 0

    def identify(self, outcome: Outcome) -> None:
        """Add the fields to *outcome* that distinguish this message from others with the same key."""
        outcome["number"], outcome["identity"] = self.number, uuid.uuid4().hex

    @property
    def priority(self) -> int:
        """The AMQP priority, falling back to the priority in the JSON."""
        return self.consumed.priority or min(max(self.message.priority, 0), 255)


class Results:
    """Journals outcomes and publishes their retries, bounces and results."""

    def __init__(
        self,
        names: DeliveryNames,
        *,
        broker: Broker,
        journal: Journal,
        declare: Callable[[str], Awaitable[None]] | None,
        events: EventLog,
        clock: Callable[[], datetime],
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._names = names
        self._broker = broker
        self._journal = journal
        self._declare = declare
        self._events = events
        self._clock = clock
        self._sleep = sleep

    async def record(self, work: Work, outcome: Outcome) -> None:
        """Write *outcome* to the journal, retrying until it is durable."""
        message = _changed(work, outcome) if "changes" in outcome else work.message
        queues = self._queues(message, outcome)
        settled = not queues and "notice" not in outcome and outcome["outcome"] != "deferred"
        settled = settled and not is_undeliverable_bounce(message, outcome)
        await self._insist(self._journal.record, work.key, outcome, settled=settled)

    async def look_up(self, key: bytes) -> JournalEntry | None:
        """Return the journal entry for *key*, retrying until the journal is available."""
        return await self._insist(self._journal.look_up, key)

    async def finish(self, work: Work, outcome: Outcome) -> None:
        """Publish the messages for a journaled *outcome* and settle its entry."""
        if outcome["outcome"] == "parked":
            await self._publish_parked(work, outcome)
            self._journal.settle(work.key)
            return
        homeless: list[str | None] = []  # publishes that even the dead-letter queue rejected
        if "changes" in outcome:
            work = replace(work, message=_changed(work, outcome))
        if outcome["outcome"] == "deferred":
            homeless.append(await self._publish_retry(work, outcome))
        if "notice" in outcome:
            homeless.append(await self._publish_notice(work, outcome))
        if is_undeliverable_bounce(work.message, outcome):
            homeless.append(await self._dead_letter_bounce(work, outcome))
        if queues := self._queues(work.message, outcome):
            parcel = _follow_up(work, _result_body(work.message, outcome), RESULT_TYPE)
            parcel = replace(parcel, headers={**parcel.headers, OUTCOME_HEADER: outcome["outcome"]})
            shorter = partial(_short_result_body, work.message, outcome)
            for queue in queues:
                refusal = await self._publish(queue, parcel)
                if refusal is not None:
                    homeless.append(await self._after_refusal(refusal, queue, parcel, work, outcome, shorter))
        if any(homeless):
            await self._publish_as_it_came(work.consumed, "; ".join(filter(None, homeless)))
        if queues or homeless:
            self._journal.settle(work.key)

    def _queues(self, message: OutboxMessage, outcome: Outcome) -> list[str]:
        """Return the queues that receive the result."""
        names, chosen = self._names, message.queues
        if outcome["outcome"] == "deferred":
            wanted = [chosen.get("retry", names.retry)]
        elif outcome["outcome"] == "delivered":
            wanted = [chosen.get("success", names.success), chosen.get("results", names.results)]
        else:
            wanted = [chosen.get("failure", names.failure), chosen.get("results", names.results)]
        return [name for name in wanted if name]

    async def park(self, work: Work, until: datetime, headers: Headers | None = None) -> None:
        """Republish the message with a delay and *headers*, then ack it. This does not count as an attempt."""
        outcome: Outcome = {"outcome": "parked", "next": until.isoformat()}
        if headers is not None:
            outcome["headers"] = headers
        if work.consumed.publish_id:  # the copy keeps the ID and therefore the key
            await self._publish_parked(work, outcome)
        else:
            work.identify(outcome)
            await self._insist(self._journal.record, work.key, outcome)
            await self.finish(work, outcome)
        work.consumed.ack()

    async def _publish_parked(self, work: Work, outcome: Outcome) -> None:
        parcel = _same_again(work.consumed, _cut(work.message.message_id), outcome.get("headers"))
        parcel = replace(parcel, priority=work.priority)
        if not work.consumed.publish_id:
            parcel = replace(parcel, publish_id=_derived_id(identity_of(work.key, outcome), b"parked"))
        until = datetime.fromisoformat(outcome["next"])
        refusal = await self._publish(self._names.outbox, parcel, until=until, refusals=MAX_REFUSALS)
        if refusal is not None:
            await self._bury(work.consumed, f"not due yet, but the delay queue rejected it: {refusal}")

    async def set_aside(self, consumed: Consumed, delay_s: float) -> bool:
        """Delay a message claimed by another process and ack it; return false if the broker rejects the copy."""
        until = self._clock() + timedelta(seconds=delay_s)
        if await self._publish(self._names.outbox, _same_again(consumed), until=until) is not None:
            return False
        consumed.ack()
        return True

    async def bury(self, consumed: Consumed, reason: str) -> None:
        """Move an invalid message unchanged to the dead-letter queue and ack it."""
        await self._bury(consumed, reason)
        consumed.ack()

    async def _bury(self, consumed: Consumed, reason: str) -> None:
        self._tell_dead(names_in(consumed), len(consumed.body), reason)
        await self._publish_as_it_came(consumed, reason)

    async def _publish_as_it_came(self, consumed: Consumed, reason: str) -> None:
        parcel = Parcel(
            body=consumed.body,
            type=consumed.type or OUTBOX_TYPE,
            correlation_id=consumed.correlation_id,
            priority=consumed.priority,
            headers={**_carried(consumed), "reason": reason[:MAX_REASON]},
        )
        await self._publish(self._names.dead, parcel, refusals=math.inf)

    async def _publish_retry(self, work: Work, outcome: Outcome) -> str | None:
        """Publish the retry; return the reason if it could be neither published nor dead-lettered."""
        changes = {
            "results": _results(work.message, outcome),
            "nextattempt": _next_attempt(work.message, outcome),
            "seen": outcome["seen"],
        }
        publish_id = _derived_id(identity_of(work.key, outcome), b"retry")
        message = _without_content(work.message, outcome["key"]) if "key" in outcome else work.message
        parcel = _follow_up(work, encode_outbox(message, changes), OUTBOX_TYPE, publish_id)
        headers = {**parcel.headers, **site_headers(outcome.get("site", ""))}
        parcel = replace(parcel, priority=work.priority, headers=headers)
        due_at = parse_time(outcome["next"])
        refusal = await self._publish(self._names.outbox, parcel, until=due_at, refusals=MAX_REFUSALS)
        if refusal is None:
            return None
        return await self._move_aside(work, parcel, f"deferred, but the delay queue rejected it: {refusal}")

    async def _publish_notice(self, work: Work, outcome: Outcome) -> str | None:
        """Publish the DSN; return the reason if it could be neither published nor dead-lettered."""
        try:
            notice, queue = make_notice(work.message, outcome), outcome["notice"]["queue"]
        except Exception as error:  # would recur on redelivery and must not block the result
            self._events.bug(error, message_id=work.message.message_id)
            return None
        # A crash can publish this twice, so mark it for a journal lookup.
        parcel = Parcel(
            body=notice.body,
            type=DSN_TYPE,
            correlation_id=notice.message_id,
            publish_id=_derived_id(identity_of(work.key, outcome), b"notice"),
            headers={**_carried(work.consumed), REDELIVERED_HEADER: True},
        )
        refusal = await self._publish(queue, parcel)
        short = partial(make_notice, work.message, outcome, with_content=False)
        if refusal is None:
            return None
        return await self._after_refusal(refusal, queue, parcel, work, outcome, lambda: short().body)

    async def _dead_letter_bounce(self, work: Work, outcome: Outcome) -> str | None:
        """Keep a failed bounce in the dead queue, without its retry state so that a requeue starts afresh."""
        properties = dict(work.message.properties)
        for name in ("results", "seen", "nextattempt"):
            properties.pop(name, None)
        parcel = _follow_up(work, encode_outbox(replace(work.message, properties=properties), {}), DSN_TYPE)
        return await self._move_aside(work, parcel, f"undeliverable bounce: {outcome['result']['description']}")

    async def _after_refusal(
        self,
        refusal: BrokerError | None,
        queue: str,
        parcel: Parcel,
        work: Work,
        outcome: Outcome,
        shorter: Callable[[], bytes],
    ) -> str | None:
        """Retry a rejected result or DSN with a shorter body or a newly declared queue, else dead-letter it.

        Returns the reason if dead-lettering fails too.
        """
        if isinstance(refusal, TooLarge):
            parcel = replace(parcel, body=shorter())
            refusal = await self._publish(queue, parcel)
        if refusal is not None and not isinstance(refusal, TooLarge) and self._declare is not None:
            try:
                await self._insist(self._declare, queue)
                refusal = await self._publish(queue, parcel)
            except BrokerError as error:
                refusal = error
        if refusal is None:
            return None
        what = "DSN" if parcel.type == DSN_TYPE else "result"
        reason = f"{outcome['outcome']}, but queue {queue} rejected the {what}: {refusal}"
        return await self._move_aside(work, parcel, reason)

    async def _move_aside(self, work: Work, parcel: Parcel, reason: str) -> str | None:
        """Dead-letter a rejected message; return *reason* if that is rejected too."""
        message = work.message
        names = {
            "message_id": message.message_id or None,
            "reverse_path": message.envelope,
            "forward_path": message.recipient,
        }
        self._tell_dead(names, len(parcel.body), reason)
        dead = replace(parcel, publish_id=None, headers={**parcel.headers, "reason": reason[:MAX_REASON]})
        refusal = await self._publish(self._names.dead, dead, refusals=MAX_REFUSALS)
        return None if refusal is None else reason

    def _tell_dead(self, names: Mapping[str, str | None], size_bytes: int, reason: str) -> None:
        self._events.write(
            OUTBOX_DEAD,
            message_id=names["message_id"],
            reverse_path=names["reverse_path"],
            forward_path=names["forward_path"],
            queue=self._names.dead,
            size_bytes=size_bytes,
            reason=reason,
        )

    async def _publish(
        self, queue: str, parcel: Parcel, *, until: datetime | None = None, refusals: float = 1
    ) -> UnconfirmedPublish | None:
        """Publish a message, delayed to *until*; return the error after *max_rejections* rejections.

        Oversized messages are not retried. Broker outages are retried indefinitely.
        """
        tries = refused = 0
        while True:
            delay_s = 0.0 if until is None else max(0.0, (until - self._clock()).total_seconds())
            try:
                await self._broker.publish(queue, parcel, timeout_s=PUBLISH_TIMEOUT_S, delay_s=delay_s)
                return None
            except BrokerUnavailable:
                pass
            except UnconfirmedPublish as error:
                refused += 1
                if refused >= refusals or (refusals < math.inf and isinstance(error, TooLarge)):
                    return error
                if tries >= len(BACKOFF_S):
                    self._events.write(DELIVERY_HELD, reason=str(error))
            await self._sleep(BACKOFF_S[min(tries, len(BACKOFF_S) - 1)])
            tries += 1

    async def _insist(self, action: Callable[..., Awaitable[T]], *args: Any, **named: Any) -> T:
        """Retry *action* with backoff while the journal or broker is unavailable."""
        tries = 0
        while True:
            try:
                return await action(*args, **named)
            except BrokerUnavailable:
                tries += 1
            await self._sleep(BACKOFF_S[min(tries, len(BACKOFF_S)) - 1])


def _changed(work: Work, outcome: Outcome) -> OutboxMessage:
    """Return the message with a response pattern's changes applied."""
    return change_outbox(work.message, outcome["changes"])


def _without_content(message: OutboxMessage, key: str) -> OutboxMessage:
    """Return the message with only its headers; the full content is stored under *key*."""
    return replace(message, content=message.content[: body_start(message.content)], key=parse_key(key))


def _same_again(consumed: Consumed, correlation_id: str = "", headers: Headers | None = None) -> Parcel:
    """Copy a consumed message for republishing, replacing its parking headers with *headers*.

    A lost confirm or a crash before the ack leaves two copies. They share a body and ``message_id``, and the
    redelivered header triggers a journal lookup, so only one is sent.
    """
    return Parcel(
        body=consumed.body,
        type=consumed.type or OUTBOX_TYPE,
        correlation_id=correlation_id or consumed.correlation_id,
        publish_id=consumed.publish_id or None,
        priority=consumed.priority,
        headers={
            **_carried(consumed),
            **({SCRIPT_HEADER: consumed.headers[SCRIPT_HEADER]} if SCRIPT_HEADER in consumed.headers else {}),
            **(carried_headers(consumed.headers) if headers is None else headers),
            REDELIVERED_HEADER: True,
        },
    )


def _follow_up(work: Work, body: bytes, kind: str, publish_id: str | None = None) -> Parcel:
    return Parcel(
        body=body,
        type=kind,
        correlation_id=_cut(work.message.message_id) or work.consumed.correlation_id,
        publish_id=publish_id,
        priority=work.consumed.priority,
        headers=_carried(work.consumed),
    )


def _carried(consumed: Consumed) -> dict[str, str | int | bool]:
    """Return the headers propagated from receipt to result, which exclude the broker's own."""
    traceparent = consumed.headers.get(TRACE_HEADER)
    return {} if traceparent is None else {TRACE_HEADER: traceparent}


def _result_body(message: OutboxMessage, outcome: Outcome) -> bytes:
    known = message.properties.get("extracted") is not None
    found = None if known else extracted(message.content, message.envelope, message.recipient)
    if outcome["outcome"] == "deferred":
        message = _as_it_goes_on(message, outcome)
    return encode_result(message, _results(message, outcome), found)


def _short_result_body(message: OutboxMessage, outcome: Outcome) -> bytes:
    """Encode the result without its large parts: ``keepmime`` content and ``extracted``."""
    properties = {name: value for name, value in message.properties.items() if name != "extracted"}
    short = replace(message, properties=properties, keep_content=False)
    if outcome["outcome"] == "deferred":
        short = _as_it_goes_on(short, outcome)
    return encode_result(short, _results(message, outcome), None)


def _as_it_goes_on(message: OutboxMessage, outcome: Outcome) -> OutboxMessage:
    """Return *message* with the time of its next attempt."""
    return replace(message, properties={**message.properties, "nextattempt": _next_attempt(message, outcome)})


def _next_attempt(message: OutboxMessage, outcome: Outcome) -> dict[str, Any]:
    return {**(message.properties.get("nextattempt") or {}), "time": outcome["next"]}


def _results(message: OutboxMessage, outcome: Outcome) -> list[Any]:
    return [*(message.properties.get("results") or []), outcome["result"]]


def _cut(message_id: str) -> str:
    return message_id.encode()[:MAX_CORRELATION_ID].decode(errors="ignore")


def _derived_id(identity: bytes, purpose: bytes) -> str:
    """Derive a deterministic AMQP ``message_id`` from an outcome's identity."""
    return str(uuid.UUID(bytes=hashlib.sha256(identity + purpose).digest()[:16], version=4))
