"""List, release and reject the mail that scripts hold, which waits in the dead-letter queue.

Held mail keeps the script's decision in its JSON, so it is held again if it reaches the outbox in any other way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

import orjson

from mtaq.admin.history import record_events
from mtaq.broker.port import Broker
from mtaq.broker.requeue import QueuedMail
from mtaq.config import Settings
from mtaq.model.amqp_headers import ARRIVED_HEADER, REDELIVERED_HEADER, REQUEUE
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.queue_message import OUTBOX_TYPE, QueueMessage, ScannedMessage, copy_for_republish
from mtaq.model.script_decision import (
    ScriptDecision,
    find_decision,
    read_transaction_id,
    to_single_line,
    without_decision,
)
from mtaq.model.times import to_unix_ms, utc_now
from mtaq.storage.history.fields import describe_content, describe_envelope
from mtaq.telemetry.event_types import MESSAGE_RELEASED

DEFAULT_REJECTION = "rejected by the operator"
#: On RabbitMQ, a scan misses the messages that another scan is reading at that moment.
_MAX_SCANS, _RESCAN_DELAY_S = 3, 0.5
#: The time spent on hold does not count towards a message's lifetime.
_LIFETIME_PROPERTIES = ("seen", "maxdelivertime")


class HeldMail(NamedTuple):
    """A held copy. Values that the message lacks are empty."""

    copy_id: str
    message_id: str
    transaction_id: str
    sender: str
    recipient: str
    subject: str
    reason: str

    @classmethod
    def from_message(cls, message: ScannedMessage) -> HeldMail | None:
        """Describe a message in the dead-letter queue; ``None`` if it is not held."""
        if (decision := find_decision(message.body)) is None or decision.action != "hold":
            return None
        mail = QueuedMail(message)
        sender, subject = (
            describe_envelope(mail.properties)["reverse_path"],
            describe_content(mail.properties).get("subject", ""),
        )
        return cls(
            mail.copy_id,
            mail.id,
            read_transaction_id(mail.properties),
            sender,
            mail.recipient,
            subject,
            decision.reason,
        )

    @property
    def ids(self) -> set[str]:
        """The IDs that select this copy."""
        return {self.copy_id, self.message_id, self.transaction_id} - {""}

    def is_in_domains(self, domains: Sequence[str]) -> bool:
        """Return whether the sender or the recipient is in one of *domains*."""
        return any(address.rpartition("@")[2].lower() in domains for address in (self.sender, self.recipient))


async def list_held(broker: Broker, settings: Settings) -> list[HeldMail]:
    """Return the held copies, in the order of the queue."""
    copies: dict[HeldMail, None] = {}  # a crash may have left a copy there twice

    def visit(message: ScannedMessage) -> None:
        if (held := HeldMail.from_message(message)) is not None:
            copies[held] = None

    await broker.scan(settings.queues.rabbitmq_dead, visit)
    return list(copies)


async def release_held(
    broker: Broker,
    settings: Settings,
    ids: Collection[str],
    *,
    rejection: str | None = None,
    is_allowed: Callable[[HeldMail], bool] = lambda held: True,
    user: str = "",
    dry_run: bool = False,
) -> list[HeldMail]:
    """Move the held copies that have one of *ids* to the outbox, and return them.

    Args:
        ids: Copy IDs, message IDs or transaction IDs.
        rejection: If given, the copies fail with this reason instead of being delivered.
        user: The operator, for the trace.

    Raises:
        BrokerError: Not every copy could be moved. Those that were stay moved.
    """
    decision = None if rejection is None else ScriptDecision("reject", to_single_line(rejection) or DEFAULT_REJECTION)
    queues, wanted_ids, started_at = settings.queues, set(ids), utc_now()  # before any delivery event
    copies: dict[HeldMail, str] = {}  # the AMQP message_id that all duplicates of a copy get, so that one is sent

    def visit(message: ScannedMessage) -> QueueMessage | None:
        held = HeldMail.from_message(message)
        if held is None or wanted_ids.isdisjoint(held.ids) or not is_allowed(held):
            return None
        amqp_id = copies.setdefault(held, message.publish_id)
        return None if dry_run else replace(_copy_for_release(message, decision), publish_id=amqp_id or None)

    for _ in range(_MAX_SCANS):
        previous_count = len(copies)
        counts = await broker.scan(queues.rabbitmq_dead, visit, destination=queues.rabbitmq_outbox)
        if counts.rejected:
            raise BrokerUnavailable(f"{queues.rabbitmq_outbox} rejected {counts.rejected} messages, which stay held")
        if find_unknown_ids(ids, copies):
            await asyncio.sleep(_RESCAN_DELAY_S)
        elif len(copies) == previous_count:
            break
    if not dry_run:
        fields = {"user": user or None, "reason": None if decision is None else decision.reason}
        records = (
            {
                "message_id": held.message_id or None,
                "copy_id": held.copy_id or None,
                "reverse_path": held.sender,
                "forward_path": held.recipient,
                **fields,
            }
            for held in copies
        )
        await asyncio.to_thread(record_events, settings, MESSAGE_RELEASED, records, at=started_at)
    return list(copies)


def find_unknown_ids(ids: Collection[str], copies: Collection[HeldMail]) -> list[str]:
    """Return those of *ids* that select none of *copies*."""
    known_ids = {id for held in copies for id in held.ids}
    return [id for id in dict.fromkeys(ids) if id not in known_ids]


def _copy_for_release(message: ScannedMessage, decision: ScriptDecision | None) -> QueueMessage:
    """Copy held mail with a new lifetime, and with *decision* in place of the script's."""
    properties = without_decision(QueuedMail(message).properties)
    for name in _LIFETIME_PROPERTIES:
        properties.pop(name, None)
    if decision is not None:
        properties |= decision.to_properties()
    headers = REQUEUE.keep_headers(message.headers) | REDELIVERED_HEADER.write()
    headers |= ARRIVED_HEADER.write(to_unix_ms(utc_now()))
    return replace(copy_for_republish(message, headers, type=OUTBOX_TYPE), body=orjson.dumps(properties))
