"""Duplicate suppression for messages with an ``idempotency-key``.

The first message claims its key and recipient before anything is sent. While the claim lasts, duplicates fail with
``process``/``invalid`` and name the original. The claim's owner is identified by its ``message-id`` or, failing that,
by its queue message. This identity survives redelivery and parking. Retries skip the check, so they can outlive the
claim. Cancelling a message releases its claim, and so does dead-lettering it before its first attempt.

While a cluster's database is unavailable, messages with a key are parked, so that other mail keeps flowing.
"""

from __future__ import annotations

import hashlib
import time
import uuid
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from mtaq.deliver.attempt_result import AttemptResult
from mtaq.model.amqp_headers import EXACT_OWNER_HEADER, OWNER_HEADER, REDELIVERED_HEADER, HeaderDict, Headers
from mtaq.model.errors import BrokerUnavailable
from mtaq.model.legacy_ids import legacy_journal_key
from mtaq.model.message import OutboxMessage
from mtaq.model.parking import Postponed
from mtaq.model.queue_message import QueueDelivery
from mtaq.storage.idempotency.local import IdempotencyKeys
from mtaq.storage.postgresql.database import DatabaseUnavailable

T = TypeVar("T")

#: During a database outage, messages are parked for half as long as it has lasted, within these bounds.
MIN_OUTAGE_DELAY_S, MAX_OUTAGE_DELAY_S = 2.0, 60.0

_ID_PREFIX, _KEY_PREFIX = "id:", "key:"


class DuplicateFilter:
    """Claims idempotency keys.

    Args:
        wait: Called between retries while the local key store is unavailable; raises to stop waiting.
    """

    def __init__(self, keys: IdempotencyKeys, *, wait: Callable[[], Awaitable[None]]) -> None:
        self._keys = keys
        self._wait_for_store = wait
        self._outage_started_at: float | None = None

    async def check(
        self, delivery: QueueDelivery, message: OutboxMessage, *, ttl_s: int
    ) -> AttemptResult | Postponed | None:
        """Return a failed result for a duplicate, a postponement during a database outage, and otherwise ``None``."""
        if message.idempotency_key is None or message.attempts:
            return None
        our_id = _make_owner_id(delivery, message)
        claim = partial(self._keys.claim, _compute_claim_digest(message), our_id, ttl_s=ttl_s)
        try:
            owner_id = await self._call_store(claim)
        except DatabaseUnavailable:
            is_exact = not message.message_id and not _may_have_other_id(delivery)
            return self._postpone(EXACT_OWNER_HEADER.write(our_id if is_exact else None))
        return None if _is_own_claim(owner_id, our_id, delivery) else _make_duplicate_result(owner_id)

    async def release(self, delivery: QueueDelivery, message: OutboxMessage, has_claimed: bool) -> Postponed | None:
        """Release the message's key, unless another message owns it. Return a postponement during a database outage.

        Args:
            has_claimed: Whether ``check`` has passed this delivery.
        """
        if message.idempotency_key is None:
            return None
        digest, our_id = _compute_claim_digest(message), _make_owner_id(delivery, message)
        try:
            owner_id = await self._call_store(partial(self._keys.claim, digest, our_id, ttl_s=0))  # only reads
            # The random owner ID of a message without a message-id is kept only while it is parked.
            has_lost_id = owner_id.startswith(_KEY_PREFIX) and (has_claimed or message.attempts > 0)
            if has_lost_id or _is_own_claim(owner_id, our_id, delivery):
                await self._call_store(partial(self._keys.release, digest, owner_id))
        except DatabaseUnavailable:
            return self._postpone({})
        return None

    async def _call_store(self, call: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                result = await call()
            except BrokerUnavailable:
                await self._wait_for_store()
            else:
                self._outage_started_at = None
                return result

    def _postpone(self, headers: Headers) -> Postponed:
        now = time.monotonic()
        if self._outage_started_at is None:
            self._outage_started_at = now
        delay_s = min(max(MIN_OUTAGE_DELAY_S, (now - self._outage_started_at) / 2), MAX_OUTAGE_DELAY_S)
        return Postponed(delay_s, "database", headers=headers)


def owner_headers(delivery: QueueDelivery, message: OutboxMessage) -> HeaderDict:
    """Return the AMQP headers that preserve a parked message's claim on its idempotency key."""
    if message.idempotency_key is None or message.attempts or message.message_id:
        return {}
    owner_id = _make_owner_id(delivery, message)
    is_exact = EXACT_OWNER_HEADER.is_in(delivery.headers)
    return OWNER_HEADER.write(owner_id) | EXACT_OWNER_HEADER.write(owner_id if is_exact else None)


def _compute_claim_digest(message: OutboxMessage) -> bytes:
    recipient_parts = message.recipient.rpartition("@")
    digest = hashlib.sha256(f"{recipient_parts[0]}@{recipient_parts[2].lower()}".encode("utf-8", "surrogatepass"))
    digest.update(b"\0")
    digest.update((message.idempotency_key or "").encode("utf-8", "surrogatepass"))
    if message.idempotency_scope:
        return hashlib.sha256(digest.digest() + message.idempotency_scope.encode()).digest()
    return digest.digest()


def _make_owner_id(delivery: QueueDelivery, message: OutboxMessage) -> str:
    if message.message_id:
        return f"{_ID_PREFIX}{message.message_id}"
    saved_id = EXACT_OWNER_HEADER.read_or(delivery.headers, OWNER_HEADER.read(delivery.headers))
    if saved_id.startswith(_KEY_PREFIX):
        return saved_id
    return f"{_KEY_PREFIX}{legacy_journal_key(delivery).hex()}:{uuid.uuid4().hex}"


def _may_have_other_id(delivery: QueueDelivery) -> bool:
    """Return whether an earlier delivery of this message may have claimed the key under another owner ID.

    If not, a message without an ID counts as a new message even if its JSON is identical to an earlier one.
    """
    if EXACT_OWNER_HEADER.is_in(delivery.headers):
        return False
    return delivery.redelivered or REDELIVERED_HEADER.read(delivery.headers)


def _is_own_claim(owner_id: str, our_id: str, delivery: QueueDelivery) -> bool:
    is_same_queue_message = (
        owner_id.startswith(_KEY_PREFIX) and owner_id.rpartition(":")[0] == our_id.rpartition(":")[0]
    )
    return owner_id == our_id or (is_same_queue_message and _may_have_other_id(delivery))


def _make_duplicate_result(owner_id: str) -> AttemptResult:
    original_description = (
        f"message {owner_id.removeprefix(_ID_PREFIX)}"
        if owner_id.startswith(_ID_PREFIX)
        else "a message without message-id"
    )
    return AttemptResult(
        state="process",
        result="invalid",
        description=f"not sent: duplicate of {original_description}, which has the same idempotency-key and recipient",
        final=True,
        suppress_dsn=True,
    )
