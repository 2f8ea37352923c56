"""Resend messages that were delivered, have failed or were dead-lettered.

A message can only be resent while a queue still has a copy. A dead letter returns to its original queue. A result that
includes the content (``keepmime``), or a copy in an archive queue, becomes a new message with a new ID, because
delivery would discard the old ID as a duplicate.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

import orjson

from mtaq.admin.dead_letters import requeue_dead
from mtaq.admin.inject import Injection, inject_message, new_message_id, prepare_injection
from mtaq.broker.port import Broker
from mtaq.broker.setup import archive_queues
from mtaq.config import Settings
from mtaq.deliver.delays.requeue import QueuedMail
from mtaq.model.codec import is_stored
from mtaq.model.errors import BadMessage, ContentLost, StoreUnavailable, UnconfirmedPublish
from mtaq.model.queue_message import INBOX_TYPE, ScannedMessage
from mtaq.model.stored_key import parse_key
from mtaq.store.content import open_message_store

#: How many messages of each queue are searched, oldest first.
MAX_SCANNED_MESSAGES = 20_000
#: Total size of the messages held in memory at once.
MAX_BATCH_BYTES = 32_000_000

_STILL_QUEUED_REASON = "the message is still queued. To retry a deferred message now, use `mtaq flush --id ID`"
_CONTENT_GONE_REASON = (
    "the content is gone. Content is kept only in archive queues and in results with `keepmime`, "
    "until they are consumed"
)
#: Properties that describe the original delivery and must not carry over.
_STALE_PROPERTIES = ("results", "nextattempt", "delayed", "maxdelivertime", "idempotency-key", "extracted", "refused")


class ResendResult(NamedTuple):
    """The outcome of resending one message.

    Attributes:
        id: The original message ID.
        new_id: The ID it was resent under (a dead letter keeps its ID); empty if it was not resent.
        note: Why it was not resent, or how it differs from the original; may be empty.
    """

    id: str
    new_id: str = ""
    note: str = ""


async def resend_messages(
    broker: Broker, settings: Settings, ids: Iterable[str], *, unfinished: Collection[str] = (), dry_run: bool = False
) -> list[ResendResult]:
    """Resend the messages with the given IDs where possible.

    Args:
        unfinished: IDs without a final delivery status. These are resent only if they are dead letters.
        dry_run: Only report what would happen.

    Raises:
        BrokerUnavailable: The connection was lost. Messages published before that will be sent.
    """
    queues = settings.queues
    reasons_by_pending_id = dict.fromkeys(ids, "")  # ID -> why it could not be resent so far
    results = await _requeue_dead_letters(broker, settings, reasons_by_pending_id, dry_run=dry_run)
    results += [
        ResendResult(id, note=_STILL_QUEUED_REASON)
        for id in unfinished
        if reasons_by_pending_id.pop(id, None) is not None
    ]
    result_queues = (queues.rabbitmq_results, queues.rabbitmq_failure, queues.rabbitmq_success)
    truncated_queues = []
    for queue in dict.fromkeys(filter(None, (*result_queues, *archive_queues(settings)))):
        if not reasons_by_pending_id:
            break
        try:
            copies, scanned_count = await _find_copies(broker, queue, reasons_by_pending_id)
        except UnconfirmedPublish:  # the queue does not exist
            continue
        if scanned_count >= MAX_SCANNED_MESSAGES:
            truncated_queues.append(queue)
        for id, copy in copies.items():
            try:
                injection = await _prepare_resend(copy.properties, settings)
            except BadMessage as error:
                reasons_by_pending_id[id] = str(error)
                continue
            if not dry_run:
                await inject_message(broker, settings, injection)
            del reasons_by_pending_id[id]
            note = "as originally received, without your script's changes" if copy.raw.type == INBOX_TYPE else ""
            results.append(ResendResult(id, injection.message_id, note))
    not_found_reason = _CONTENT_GONE_REASON
    if truncated_queues:
        not_found_reason = (
            f"the message is not among the first {MAX_SCANNED_MESSAGES:,} messages of {' or '.join(truncated_queues)}"
        )
    return [
        *results,
        *(ResendResult(id, note=reason or not_found_reason) for id, reason in reasons_by_pending_id.items()),
    ]


async def _find_copies(
    broker: Broker, queue: str, reasons_by_pending_id: dict[str, str]
) -> tuple[dict[str, QueuedMail], int]:
    """Scan a queue for the messages still to be resent; return the first copy of each, and the number scanned."""
    copies: dict[str, QueuedMail] = {}
    total_bytes = 0

    def collect(message: ScannedMessage) -> None:
        nonlocal total_bytes
        mail = QueuedMail(message)
        id = message.correlation_id or mail.id
        if id not in reasons_by_pending_id or id in copies:
            return
        total_bytes += len(message.body)
        if total_bytes > MAX_BATCH_BYTES:
            reasons_by_pending_id[id] = "the batch is too large; resend the remaining messages separately"
        else:
            copies[id] = mail

    result = await broker.scan(queue, collect, limit=MAX_SCANNED_MESSAGES)
    return copies, result.seen


async def _requeue_dead_letters(
    broker: Broker, settings: Settings, reasons_by_pending_id: dict[str, str], *, dry_run: bool
) -> list[ResendResult]:
    """Requeue the pending messages that are dead letters, and remove them from *reasons_by_pending_id*."""
    queues, selected_ids = settings.queues, []

    def should_requeue(message: ScannedMessage) -> bool:
        id = QueuedMail(message).id
        if id not in reasons_by_pending_id:
            return False
        selected_ids.append(id)
        return True

    result = await requeue_dead(broker, queues.rabbitmq_dead, queues.rabbitmq_outbox, should_requeue, dry_run=dry_run)
    for id in selected_ids:
        reasons_by_pending_id.pop(id, None)
    if result.rejected:
        return [ResendResult(id, note="it could not be moved out of the dead-letter queue") for id in selected_ids]
    return [ResendResult(id, id, "it was a dead letter and returns to its original queue") for id in selected_ids]


async def _prepare_resend(properties: Mapping[str, Any], settings: Settings) -> Injection:
    """Build a new outbox message from a result or an archived copy.

    Raises:
        BadMessage: The message cannot be resent. The text is a lower-case clause that gives the reason.
    """
    if not any(properties.get(name) is not None for name in ("mime", "mime-base64", "key")):
        raise BadMessage(_CONTENT_GONE_REASON)
    smarthost = properties.get("smarthost")
    if isinstance(smarthost, dict) and smarthost.get("password") is not None:
        raise BadMessage("the message had its own smarthost password, which is not saved in delivery results")
    if properties.get("dkim"):
        raise BadMessage("the message had its own DKIM key, which is not saved in delivery results")
    if is_stored(properties):
        await _check_stored_content(properties["key"], settings)
    message = {name: value for name, value in properties.items() if name not in _STALE_PROPERTIES}
    return prepare_injection(orjson.dumps(message | {"message-id": new_message_id(settings)}), settings)


async def _check_stored_content(key: Any, settings: Settings) -> None:
    store = open_message_store(settings.storage)
    if store is None:
        raise BadMessage("the content is in a message store, but storage-address is not set")
    try:
        await store.check(parse_key(key))
    except (ContentLost, ValueError) as error:
        raise BadMessage("the content is no longer in the message store") from error
    except StoreUnavailable as error:
        raise BadMessage("the message store is unavailable") from error
    finally:
        await store.close()
