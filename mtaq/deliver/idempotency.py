"""Duplicate suppression for messages with an ``idempotency-key``.

The first message claims its key and recipient before anything is sent. While the claim lasts, duplicates fail with
``process``/``invalid`` and name the original. The owner is identified by ``message-id`` or, failing that, by its queue
message, across redelivery and parking. Retries skip the check, so they can outlive the claim.
"""

from __future__ import annotations

import hashlib
import uuid
from collections.abc import Awaitable, Callable

from mtaq.broker.idempotency import IdempotencyKeys
from mtaq.deliver.ending import Ending
from mtaq.deliver.intake import REDELIVERED_HEADER
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.message import OutboxMessage
from mtaq.model.parcel import Consumed

#: AMQP header that preserves the owner ID of a parked message without ``message-id``.
OWNER_HEADER = "idempotency-owner"

_NAMED, _NAMELESS = "id:", "key:"


class Idempotency:
    """Claims idempotency keys.

    Args:
        wait: Called between retries while the key store is unavailable; raises to stop waiting.
    """

    def __init__(self, keys: IdempotencyKeys, *, wait: Callable[[], Awaitable[None]]) -> None:
        self._keys = keys
        self._wait = wait

    async def objection(self, consumed: Consumed, key: bytes, message: OutboxMessage, *, ttl_s: int) -> Ending | None:
        """Return a failure if *message*, whose journal key is *key*, is a duplicate; otherwise ``None``."""
        if message.idempotency_key is None or message.attempts:
            return None
        wished = _owner(consumed, key, message)
        while True:
            try:
                first = await self._keys.claim(_digest(message), wished, ttl_s=ttl_s)
                break
            except BrokerUnavailable:
                await self._wait()
        if first == wished or (_may_be_again(consumed) and _is_same_queue_message(first, wished)):
            return None
        return _repeated(first)


def owner_headers(consumed: Consumed, key: bytes, message: OutboxMessage) -> dict[str, str | int | bool]:
    """Return the headers that preserve the message's claim while it is parked."""
    if message.idempotency_key is None or message.attempts or message.message_id:
        return {}
    return {OWNER_HEADER: _owner(consumed, key, message)}


def _digest(message: OutboxMessage) -> bytes:
    recipient = message.recipient.rpartition("@")
    digest = hashlib.sha256(f"{recipient[0]}@{recipient[2].lower()}".encode("utf-8", "surrogatepass"))
    digest.update(b"\0")
    digest.update((message.idempotency_key or "").encode("utf-8", "surrogatepass"))
    if message.idempotency_scope:
        return hashlib.sha256(digest.digest() + message.idempotency_scope.encode()).digest()
    return digest.digest()


def _owner(consumed: Consumed, key: bytes, message: OutboxMessage) -> str:
    if message.message_id:
        return f"{_NAMED}{message.message_id}"
    known = consumed.headers.get(OWNER_HEADER)
    if isinstance(known, str) and known.startswith(_NAMELESS):
        return known
    return f"{_NAMELESS}{key.hex()}:{uuid.uuid4().hex}"


def _may_be_again(consumed: Consumed) -> bool:
    """Return whether this may be a redelivery. Otherwise, identical JSON without an ID is a separate message."""
    return consumed.redelivered or bool(consumed.headers.get(REDELIVERED_HEADER))


def _is_same_queue_message(one: str, other: str) -> bool:
    return one.startswith(_NAMELESS) and one.rpartition(":")[0] == other.rpartition(":")[0]


def _repeated(first: str) -> Ending:
    name = f"message {first.removeprefix(_NAMED)}" if first.startswith(_NAMED) else "a message without message-id"
    return Ending(
        state="process",
        result="invalid",
        description=f"not sent: duplicate of {name}, which has the same idempotency-key and recipient",
        final=True,
        quiet=True,
    )
