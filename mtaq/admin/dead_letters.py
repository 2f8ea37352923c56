"""Return dead letters to the outbox, or to the queue of the consumer script that rejected them."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from dataclasses import replace

import orjson

from mtaq.broker.port import Broker
from mtaq.broker.requeue import parse_properties
from mtaq.model.amqp_headers import (
    ARRIVED_HEADER,
    BOUNCED,
    DEAD_QUEUE_HEADER,
    EXPIRY_HEADER,
    REDELIVERED_HEADER,
    REQUEUE,
    is_returned_result,
)
from mtaq.model.errors import BadMessage, UnconfirmedPublish
from mtaq.model.queue_message import (
    OUTBOX_TYPE,
    REPORT_TYPE,
    RESULT_TYPE,
    QueueMessage,
    ScanCounts,
    ScannedMessage,
    copy_for_republish,
    is_outbox_subqueue,
)
from mtaq.model.script_decision import is_held
from mtaq.model.times import to_unix_ms, utc_now

#: Message types that must never enter the outbox. They are dead-lettered when their own queue rejects them.
NON_MAIL_TYPES = frozenset({RESULT_TYPE, REPORT_TYPE})

_LIFETIME_PROPERTIES = ("seen", "maxdelivertime")


async def requeue_dead(
    broker: Broker,
    source: str,
    outbox: str,
    should_requeue: Callable[[ScannedMessage], bool],
    *,
    dry_run: bool = False,
    renew: bool = False,
) -> ScanCounts:
    """Requeue the dead letters that the *should_requeue* callback accepts. A dry run calls it but moves nothing.

    Held mail is left alone. With *renew*, the dead letters get a new lifetime, and earlier cancellations no longer
    apply to them.

    Raises:
        BadMessage: *source* is the outbox itself.
        BrokerUnavailable: The connection was lost. Messages moved before that stay moved.
    """
    if source == outbox or is_outbox_subqueue(source, outbox):
        raise BadMessage("cannot requeue from the outbox; to retry deferred mail, use mtaq flush")
    destinations = [outbox]
    prepare_copy = _copy_for_resend if renew else _copy_for_requeue
    selected_count = 0

    def visit(message: ScannedMessage, destination: str) -> QueueMessage | None:
        nonlocal selected_count
        origin_queue = DEAD_QUEUE_HEADER.read_or(message.headers, outbox)
        if origin_queue != destination:
            if origin_queue not in destinations:
                destinations.append(origin_queue)
            return None
        is_result = message.type in NON_MAIL_TYPES or is_returned_result(message.headers)
        if (origin_queue == outbox and is_result) or is_held(message.body) or not should_requeue(message):
            return None
        selected_count += 1
        return None if dry_run else prepare_copy(message)

    total_counts = ScanCounts()
    for destination in destinations:  # the first pass appends any other destinations
        previous_count = selected_count
        try:
            result = await broker.scan(
                source, functools.partial(visit, destination=destination), destination=destination
            )
        except UnconfirmedPublish:  # one deleted queue must not block the other destinations
            if destination == outbox:
                raise
            result = ScanCounts(rejected=selected_count - previous_count)
        total_counts = ScanCounts(
            max(total_counts.seen, result.seen),
            total_counts.moved + result.moved,
            total_counts.rejected + result.rejected,
        )
    return total_counts


def _copy_for_requeue(message: ScannedMessage) -> QueueMessage:
    """Copy *message* without its dead-letter headers, and mark it as a possible duplicate."""
    headers = REQUEUE.keep_headers(message.headers) | REDELIVERED_HEADER.write()
    copy = copy_for_republish(message, headers, type=OUTBOX_TYPE)
    return replace(copy, body=_disable_dsn(copy.body)) if EXPIRY_HEADER.read(headers) == BOUNCED else copy


def _disable_dsn(body: bytes) -> bytes:
    """Prevent a second bounce. A script may drop AMQP headers, but passes on the JSON."""
    properties = parse_properties(body)
    with contextlib.suppress(TypeError):  # malformed, so it will be dead-lettered again
        return orjson.dumps({**properties, "queues": {**(properties.get("queues") or {}), "dsn": None}})
    return body


def _copy_for_resend(message: ScannedMessage) -> QueueMessage:
    copy = _copy_for_requeue(message)
    properties, body = parse_properties(copy.body), copy.body
    if any(name in properties for name in _LIFETIME_PROPERTIES):
        with contextlib.suppress(TypeError):  # nested too deeply, so it will be dead-lettered again
            body = orjson.dumps({name: value for name, value in properties.items() if name not in _LIFETIME_PROPERTIES})
    return replace(copy, body=body, headers={**copy.headers, **ARRIVED_HEADER.write(to_unix_ms(utc_now()))})
