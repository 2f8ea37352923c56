"""Resend messages that were delivered, have failed or were dead-lettered.

A message can only be resent while a queue still has its content. A dead letter returns to its original queue. A result
that includes the content (``keepmime``), or a copy in an archive queue, becomes a new message with a new lifetime and a
new ID, whose parent is the old copy.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

import orjson

from mtaq.admin.dead_letters import requeue_dead
from mtaq.admin.inject import Injection, inject_message, prepare_injection
from mtaq.admin.resend_search import Copy, CopySearch
from mtaq.broker.port import Broker
from mtaq.broker.requeue import QueuedMail
from mtaq.config import Settings
from mtaq.model.codec import is_stored
from mtaq.model.errors import BadMessage, ContentLost, StoreUnavailable
from mtaq.model.queue_message import INBOX_TYPE, ScannedMessage
from mtaq.model.script_decision import without_reserved
from mtaq.model.stored_key import parse_key
from mtaq.storage.content.store import open_message_store

_STILL_QUEUED_REASON = (
    "the message is still queued. To retry a deferred message now, use `mtaq flush --id ID`; to send held mail, use "
    "`mtaq release ID`"
)
_STOPPED_REASON = "your script did not pass it, or an operator stopped it. To send it anyway, resend it by its copy ID"
#: Properties that describe the original delivery and must not carry over.
_STALE_PROPERTIES = (
    "message-id", "parent-copy-id", "results", "seen", "nextattempt", "delayed", "maxdelivertime", "idempotency-key",
    "extracted", "refused",
)  # fmt: skip


class ResendResult(NamedTuple):
    """The outcome of resending one copy.

    Attributes:
        id: The ID that was asked for.
        new_id: The ID it was resent under (a dead letter keeps its ID); empty if it was not resent.
        note: Why it was not resent, or how it differs from the original; may be empty.
        copy_id: The original's copy ID; empty, like *recipient*, if nothing is known about *id*.
        is_skipped: Whether it was left out on purpose, as stopped mail or so that nobody gets it twice.
        is_stopped: Whether it was skipped because a script, a hook or an operator had stopped it.
    """

    id: str
    new_id: str = ""
    note: str = ""
    copy_id: str = ""
    recipient: str = ""
    is_skipped: bool = False
    is_stopped: bool = False


async def resend_messages(
    broker: Broker,
    settings: Settings,
    ids: Iterable[str],
    known_copies: Iterable[Copy] = (),
    *,
    only_known: bool = False,
    searched_ids: Collection[str] = (),
    dry_run: bool = False,
) -> list[ResendResult]:
    """Resend the copies with the given copy IDs or message IDs where possible; see ``choose_copies``.

    Args:
        known_copies: The copies that the history has for these IDs, oldest first.
        only_known: Ignore any other copies in the queues.
        searched_ids: Those of *ids* that a search found. The operator did not name them, so stopped mail is skipped.
        dry_run: Only report what would happen.

    Raises:
        BrokerUnavailable: The connection was lost. Messages published before that will be sent.
    """
    search = CopySearch(ids, known_copies, only_known=only_known)
    await search.scan(broker, settings)
    chosen = {
        copy: id
        for id, copies in search.copies_by_id.items()
        for copy in choose_copies(copies)
        if not (copy.is_stopped and id in searched_ids)
    }
    dead_letters = {copy: id for copy, id in chosen.items() if copy.is_dead_letter}
    results = await _requeue_dead_letters(broker, settings, dead_letters, dry_run=dry_run) if dead_letters else []
    for copy, id in chosen.items():
        if copy in dead_letters:
            continue
        try:
            if copy.state == "pending":
                raise BadMessage(_STILL_QUEUED_REASON)
            if copy.mail is None:
                raise BadMessage(copy.problem or search.not_found_reason)
            injection = await _prepare_resend(copy, copy.mail.properties, settings)
        except BadMessage as error:
            results.append(ResendResult(id, "", str(error), copy.id, copy.recipient))
            continue
        if not dry_run:
            await inject_message(broker, settings, injection)
        note = "as originally received, without your script's changes" if copy.mail.raw.type == INBOX_TYPE else ""
        results.append(ResendResult(id, injection.message_id, note, copy.id, copy.recipient))
    for id, copies in search.copies_by_id.items():
        results += [_describe_skipped(id, copy) for copy in copies if copy not in chosen]
        if not copies:
            results.append(ResendResult(id, note=search.not_found_reason))
    return results


def choose_copies(copies: Sequence[Copy]) -> list[Copy]:
    """Decide which of the copies that share an ID to resend.

    A single copy is always chosen. Of several, only the failed ones are, unless all were delivered: then each recipient
    gets the latest copy again. Stopped copies count as failed only if no other copy has failed.
    """
    if len(copies) == 1:
        return list(copies)
    if all(copy.state == "delivered" for copy in copies):
        with_content_last = sorted(copies, key=lambda copy: copy.mail is not None)
        return list({copy.recipient.lower(): copy for copy in with_content_last}.values())
    failed = [copy for copy in copies if copy.state == "failed"]
    candidates = [copy for copy in failed if not copy.is_stopped] or failed
    return [copy for copy in candidates if not copy.is_replaced]


def _describe_skipped(id: str, copy: Copy) -> ResendResult:
    if copy.is_stopped and not copy.is_replaced:
        return ResendResult(id, "", _STOPPED_REASON, copy.id, copy.recipient, is_skipped=True, is_stopped=True)
    reasons = {"pending": "it is still queued", "delivered": "it was delivered", "failed": "it was already resent"}
    return ResendResult(id, "", reasons[copy.state], copy.id, copy.recipient, is_skipped=True)


async def _requeue_dead_letters(
    broker: Broker, settings: Settings, ids: Mapping[Copy, str], *, dry_run: bool
) -> list[ResendResult]:
    """Requeue the dead letters of some copies. *ids* has the ID under which each was asked for."""
    queues, remaining = settings.queues, set(ids)
    index: dict[str | tuple[str, str], list[Copy]] = {}
    for copy in ids:
        for key in (copy.id, (copy.message_id, copy.recipient.lower())):
            index.setdefault(key, []).append(copy)

    def should_requeue(message: ScannedMessage) -> bool:
        mail = QueuedMail(message)
        candidates = chain(index.get(mail.copy_id, ()), index.get((mail.id, mail.recipient.lower()), ()))
        copy = next((copy for copy in candidates if copy in remaining and copy.is_in(mail)), None)
        if copy is not None:
            remaining.remove(copy)
        return copy is not None

    counts = await requeue_dead(
        broker, queues.rabbitmq_dead, queues.rabbitmq_outbox, should_requeue, dry_run=dry_run, renew=True
    )
    return [
        ResendResult(id, "", "it could not be moved out of the dead-letter queue", copy.id, copy.recipient)
        if counts.rejected or copy in remaining
        else ResendResult(id, id, "it was a dead letter and returns to its original queue", copy.id, copy.recipient)
        for copy, id in ids.items()
    ]


async def _prepare_resend(copy: Copy, properties: Mapping[str, Any], settings: Settings) -> Injection:
    """Build a new outbox message from the result or the archived original of *copy*.

    Raises:
        BadMessage: The message cannot be resent. The text is a lower-case clause that gives the reason.
    """
    smarthost = properties.get("smarthost")
    if isinstance(smarthost, dict) and smarthost.get("password") is not None:
        raise BadMessage("the message had its own smarthost password, which is not saved in delivery results")
    if properties.get("dkim"):
        raise BadMessage("the message had its own DKIM key, which is not saved in delivery results")
    if is_stored(properties):
        await _check_stored_content(properties["key"], settings)
    message = {name: value for name, value in without_reserved(properties).items() if name not in _STALE_PROPERTIES}
    return prepare_injection(orjson.dumps(message | {"copy-id": copy.id}), settings)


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
