# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Build the queue messages that follow from an outcome: its parked copy, retry, DSN, result or dead letter.

They depend only on the message and its outcome, so after a crash they are rebuilt from the journal with the same body
and AMQP ``message_id``, and are recognized as duplicates. ``mtaq.deliver.results`` publishes them.
"""

from __future__ import annotations

import hashlib
import uuid
from dataclasses import replace
from typing import Any, Final

import orjson

from mtaq.deliver.bounces import DsnMessage
from mtaq.deliver.cancellation import build_arrival_headers
from mtaq.model.amqp_headers import (
    DEAD_LETTER,
    DEAD_QUEUE_HEADER,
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
)
from mtaq.model.copies import DEAD_STEP, CopyIdentity, compute_checksum, format_amqp_id
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import build_outbox_properties, encode_result, load_outbox_json
from mtaq.model.outcome import AttemptOutcome, Deferred, Parked
from mtaq.model.parking import site_headers
from mtaq.model.queue_message import DSN_TYPE, OUTBOX_TYPE, RESULT_TYPE, QueueDelivery, QueueMessage
from mtaq.model.script_decision import without_decision
from mtaq.model.stored_key import parse_key
from mtaq.model.times import format_time
from mtaq.protocols.mime.extract import extracted
from mtaq.protocols.mime.headers import body_start
from mtaq.storage.journal.claimed import ClaimedMessage
from mtaq.storage.journal.codec import derive_amqp_id, derive_dsn_amqp_id

#: Reasons are truncated to fit in an AMQP header.
MAX_REASON_CHARS: Final = 500
#: The AMQP limit, in bytes.
MAX_CORRELATION_ID_BYTES: Final = 255


def build_parked_copy(claimed: ClaimedMessage, outcome: Parked) -> QueueMessage:
    """Return the unchanged message with its new parking headers. It gets an AMQP ``message_id`` if it has none."""
    delivery = claimed.delivery
    headers = (DELAY if outcome.headers is None else PARK).keep_headers(delivery.headers)
    headers.update(outcome.headers or {})
    headers.update(build_arrival_headers(claimed))
    return replace(
        _copy_for_republish(delivery, headers),
        correlation_id=_choose_correlation_id(claimed),
        publish_id=delivery.publish_id or derive_amqp_id(claimed, b"parked"),
        priority=claimed.priority,
    )


def build_contested_copy(delivery: QueueDelivery) -> QueueMessage:
    """Return the copy that delays a message which another process has claimed."""
    return _copy_for_republish(delivery, PARKED_REASON_HEADER.write("other") | DELAY.keep_headers(delivery.headers))


def _copy_for_republish(delivery: QueueDelivery, headers: HeaderDict) -> QueueMessage:
    """Copy a consumed message for republishing, replacing its AMQP headers with *headers*.

    A lost confirm or a crash before the ack leaves two copies. They share a body and ``message_id``, and the
    redelivered header triggers a journal lookup, so only one is sent.
    """
    return QueueMessage(
        body=delivery.body,
        type=delivery.type or OUTBOX_TYPE,
        correlation_id=delivery.correlation_id,
        publish_id=delivery.publish_id or None,
        priority=delivery.priority,
        headers=headers | REDELIVERED_HEADER.write(),
    )


def build_retry(claimed: ClaimedMessage, outcome: Deferred) -> QueueMessage:
    """Return the outbox message for the next attempt, which refers to the message store if it was offloaded."""
    message = claimed.message
    changes = {
        "results": _list_all_results(message, outcome),
        "nextattempt": _build_next_attempt_property(message, outcome),
        "seen": format_time(outcome.seen_at),
    }
    if outcome.stored_key is not None:
        header = message.content[: body_start(message.content)]
        message = replace(message, content=header, key=parse_key(outcome.stored_key))
    properties = build_outbox_properties(message, changes)
    amqp_id = derive_amqp_id(claimed, b"retry", compute_checksum(properties))
    headers = RETRY.keep_headers(claimed.delivery.headers) | site_headers(outcome.site) | build_arrival_headers(claimed)
    retry = _build_follow_up(claimed, orjson.dumps(properties), OUTBOX_TYPE, headers, amqp_id)
    return replace(retry, priority=claimed.priority)


def build_dsn_message(claimed: ClaimedMessage, dsn: DsnMessage) -> QueueMessage:
    """Return the queue message of a DSN. A crash can publish it twice, so it is marked for a journal lookup."""
    return QueueMessage(
        body=dsn.body,
        type=DSN_TYPE,
        correlation_id=dsn.message_id,
        publish_id=derive_dsn_amqp_id(claimed, dsn.message_id, dsn.body),
        headers=RESULT.keep_headers(claimed.delivery.headers) | REDELIVERED_HEADER.write(),
    )


def build_dead_bounce(claimed: ClaimedMessage) -> QueueMessage:
    """Return an undeliverable bounce without its retry state, so that it starts over if it is requeued."""
    properties = build_outbox_properties(claimed.message, {})
    for name in ("results", "seen", "nextattempt", "copy-id", "parent-copy-id"):
        properties.pop(name, None)
    amqp_id = derive_amqp_id(claimed, b"dead", compute_checksum(properties))
    headers = RESULT.keep_headers(claimed.delivery.headers)
    return _build_follow_up(claimed, orjson.dumps(properties), DSN_TYPE, headers, amqp_id)


def build_dead_letter(delivery: QueueDelivery, identity: CopyIdentity) -> QueueMessage:
    """Return the unchanged message for the dead-letter queue; see ``add_reason``."""
    # It needs a new step, because the journal may have an outcome for this one. Only duplicates may share it.
    is_unique = identity.is_issued_by_mtaq and not IMPORT_HEADER.is_in(delivery.headers)
    step_seed = hashlib.sha256(identity.key + b"dead").digest() if is_unique else uuid.uuid4().bytes
    return QueueMessage(
        body=delivery.body,
        type=delivery.type or OUTBOX_TYPE,
        correlation_id=delivery.correlation_id,
        publish_id=format_amqp_id(identity.id, identity.checksum, identity.parent_id, DEAD_STEP + step_seed[:7].hex()),
        priority=delivery.priority,
        headers=DEAD_LETTER.keep_headers(delivery.headers),
    )


def build_expired_dead_letter(claimed: ClaimedMessage, inbox: str | None) -> QueueMessage:
    """Return mail that a script has given up on, in a form that ``mtaq requeue`` returns to that script."""
    delivery = claimed.delivery
    dead_letter = build_dead_letter(delivery, claimed.identity)
    headers = {**dead_letter.headers, **DEAD_QUEUE_HEADER.write(DEAD_QUEUE_HEADER.read(delivery.headers) or inbox)}
    properties = without_decision(load_outbox_json(delivery.body))
    properties.pop("maxdelivertime", None)  # or requeuing it would fail it for good
    return replace(dead_letter, body=orjson.dumps(properties), headers=headers)


def add_reason(dead_letter: QueueMessage, reason: str) -> QueueMessage:
    """Return the message with the header that says why it is dead-lettered."""
    return replace(dead_letter, headers={**dead_letter.headers, **DEAD_REASON_HEADER.write(reason[:MAX_REASON_CHARS])})


def build_result(claimed: ClaimedMessage, outcome: AttemptOutcome) -> QueueMessage:
    """Return the message for the result queues."""
    message = claimed.message
    has_extracted = message.properties.get("extracted") is not None
    extracted_fields = None if has_extracted else extracted(message.content, message.envelope, message.recipient)
    if isinstance(outcome, Deferred):
        message = _with_next_attempt(message, outcome)
    body = encode_result(message, _list_all_results(message, outcome), extracted_fields)
    headers = RESULT.keep_headers(claimed.delivery.headers) | OUTCOME_HEADER.write(outcome.name)
    return _build_follow_up(claimed, body, RESULT_TYPE, headers)


def encode_short_result(message: OutboxMessage, outcome: AttemptOutcome) -> bytes:
    """Encode the result without its large parts: ``keepmime`` content and ``extracted``."""
    properties = {name: value for name, value in message.properties.items() if name != "extracted"}
    shortened_message = replace(message, properties=properties, keep_content=False)
    if isinstance(outcome, Deferred):
        shortened_message = _with_next_attempt(shortened_message, outcome)
    return encode_result(shortened_message, _list_all_results(message, outcome), None)


def _build_follow_up(
    claimed: ClaimedMessage, body: bytes, message_type: str, headers: HeaderDict, publish_id: str | None = None
) -> QueueMessage:
    return QueueMessage(
        body=body,
        type=message_type,
        correlation_id=_choose_correlation_id(claimed),
        publish_id=publish_id,
        priority=claimed.delivery.priority,
        headers=headers,
    )


def _choose_correlation_id(claimed: ClaimedMessage) -> str:
    message_id = claimed.message.message_id.encode()[:MAX_CORRELATION_ID_BYTES].decode(errors="ignore")
    return message_id or claimed.delivery.correlation_id


def _with_next_attempt(message: OutboxMessage, outcome: Deferred) -> OutboxMessage:
    """Return a copy of the message with its ``nextattempt`` property set from the outcome."""
    return replace(
        message, properties={**message.properties, "nextattempt": _build_next_attempt_property(message, outcome)}
    )


def _build_next_attempt_property(message: OutboxMessage, outcome: Deferred) -> dict[str, Any]:
    return {**(message.properties.get("nextattempt") or {}), "time": format_time(outcome.due_at)}


def _list_all_results(message: OutboxMessage, outcome: AttemptOutcome) -> list[Any]:
    return [*(message.properties.get("results") or []), outcome.result]
