"""The journal and claims as the delivery flow sees them, on a single host.

``mtaq.storage.journal.shared`` extends both classes for a cluster.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Mapping
from types import TracebackType
from typing import Any, Literal, NamedTuple

from mtaq.model.amqp_headers import IMPORT_HEADER, REDELIVERED_HEADER
from mtaq.model.copies import RECEIVED_STEP
from mtaq.model.errors import ClaimConflict
from mtaq.model.legacy_ids import list_former_keys
from mtaq.model.queue_message import INBOX_TYPE, BrokerState
from mtaq.storage.journal.claimed import ClaimedMessage, is_first_delivery
from mtaq.storage.journal.claims import Claims
from mtaq.storage.journal.codec import get_copy_number, get_outcome_name
from mtaq.storage.journal.file import Journal, JournalEntry

#: Why a message may already have been sent: a process died while sending it, or another instance consumed it.
DuplicateRisk = Literal["interrupted", "elsewhere"]


class EarlierAttempt(NamedTuple):
    """What the journal knows about a message.

    Attributes:
        entry: The entry under its key, which may belong to an identical message without an AMQP ``message_id``.
        is_duplicate: Whether the entry is this message's own, so that it must not be attempted.
        risk: Why it may have been sent although it is not a duplicate.
    """

    entry: JournalEntry | None
    is_duplicate: bool
    risk: DuplicateRisk | None


class DeliveryJournal:
    """Hands out the claims through which messages are looked up and recorded.

    Args:
        peer_may_have_sent: Returns whether another instance may have sent a redelivered message.
    """

    def __init__(self, local: Journal, claims: Claims, peer_may_have_sent: Callable[[], bool]) -> None:
        self.local = local
        self.claims = claims
        self.peer_may_have_sent = peer_may_have_sent

    @property
    def is_writable(self) -> bool:
        """Whether an outcome can be recorded now."""
        return self.local.state is not BrokerState.DOWN

    def create_claim(self, claimed: ClaimedMessage) -> Claim:
        """Return the claim for a message that has just been consumed; ``with`` acquires it."""
        return Claim(self, claimed)

    async def choose_key(self, claimed: ClaimedMessage) -> bytes:
        """Return the journal key of a message that may have been processed before.

        A message that an older release started on stays under its old key. An imported message gets a new key if its
        attempt failed, so that a corrected export is sent.

        Raises:
            BrokerUnavailable: The journal cannot be read.
        """
        delivery, key = claimed.delivery, claimed.identity.key
        for former_key in list_former_keys(delivery, claimed.identity):
            if await self._peek(former_key) is not None:
                key = former_key
        if IMPORT_HEADER.is_in(delivery.headers) and delivery.publish_id and await self._peek(key) == "failed":
            return hashlib.sha256(key + IMPORT_HEADER.read(delivery.headers).encode()).digest()
        return key

    async def _peek(self, key: bytes) -> str | None:
        """Return the name of the outcome under *key*: empty if there is only an attempt, ``None`` if there is none."""
        if (entry := await self.local.look_up(key)) is not None:
            return get_outcome_name(entry.data)
        return "" if self.claims.was_sending(key) else None


class Claim:
    """The exclusive right to attempt one message, held inside ``with``.

    Entering the block, and any of the coroutines, may raise ``ClaimConflict``. The caller then waits and enters again.

    Attributes:
        has_idempotency_key: Whether the message has claimed its idempotency key. Without a ``message-id``, claiming it
            again after a conflict would fail as a duplicate.
    """

    def __init__(self, journal: DeliveryJournal, claimed: ClaimedMessage) -> None:
        self.claimed = claimed
        self.has_idempotency_key = False
        self._journal = journal
        self._claims = journal.claims
        self._was_consumed_here = self._claims.mark_consumed(claimed.key)
        self._is_contested = False
        if not claimed.delivery.publish_id and is_first_delivery(claimed.delivery):
            self._claims.increment_count(claimed.key)

    def __enter__(self) -> None:
        claimed = self.claimed
        if not self._claims.try_claim(claimed.key):
            # Claimed by another process, or by this one before a reconnect; the owner will journal the outcome.
            self._is_contested = True
            raise ClaimConflict
        if REDELIVERED_HEADER.read(claimed.delivery.headers):
            self._claims.mark_possible_duplicate(claimed.key)  # the unmarked original may arrive after this copy
        claimed.copy_number = 0 if claimed.delivery.publish_id else 1

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._claims.release(self.claimed.key)

    def needs_lookup(self) -> bool:
        """Return whether the message may already have been processed. Most messages skip the lookup."""
        claimed = self.claimed
        delivery, identity = claimed.delivery, claimed.identity
        if not is_first_delivery(delivery):
            return True
        if not delivery.publish_id:
            return self._claims.get_count(claimed.key) > 1
        # A consumer that passes the ID on does not mark what it forwards again after a crash.
        is_passed_on = identity.step.startswith(RECEIVED_STEP) and delivery.type != INBOX_TYPE
        if identity.is_issued_by_mtaq and (is_passed_on or self._was_consumed_here):
            return True
        # A crash can cause a retry to be published twice.
        return self._is_contested or claimed.message.attempts > 0 or self._claims.may_have_duplicate(claimed.key)

    async def look_up(self) -> EarlierAttempt:
        """Look the message up in the journal.

        Raises:
            BrokerUnavailable: The journal cannot be read.
        """
        key, risk = self.claimed.key, None
        entry = await self._journal.local.look_up(key)
        if self.claimed.delivery.redelivered:
            risk = "interrupted" if self._claims.was_sending(key) else self._assess_peers()
        return self._compare(entry, 0, risk)

    def _assess_peers(self) -> DuplicateRisk | None:
        return "elsewhere" if not self._was_consumed_here and self._journal.peer_may_have_sent() else None

    def _compare(self, entry: JournalEntry | None, known_copies: int, risk: DuplicateRisk | None) -> EarlierAttempt:
        """Decide whether *entry* belongs to this message.

        Separate messages share a key when identical JSON is published without a ``message_id``. They cannot be told
        apart after a crash, but counting them ensures that the right number is sent.
        """
        claimed = self.claimed
        if entry is None:
            return EarlierAttempt(None, False, risk)
        if not claimed.delivery.publish_id:
            handled_count = get_copy_number(entry.data)
            copies = max(known_copies, self._claims.get_count(claimed.key))
            # A count below the number handled is incomplete: a queue scan makes mail look redelivered, for example.
            if is_first_delivery(claimed.delivery) or handled_count != copies:
                if copies < handled_count and claimed.delivery.redelivered:
                    risk = risk or "elsewhere"
                claimed.copy_number = handled_count + 1
                return EarlierAttempt(entry, False, risk)
        self._claims.clear_sending(claimed.key)
        return EarlierAttempt(entry, True, None)

    def mark_sending(self) -> Awaitable[None] | None:
        """Record that the content is about to be sent. If an awaitable is returned, wait for it first."""
        self._claims.mark_sending(self.claimed.key)
        return None

    async def record(self, entry: Mapping[str, Any], settled: bool) -> None:
        """Durably record an encoded outcome; *settled* says that it has nothing to publish.

        Raises:
            BrokerUnavailable: The journal cannot be written.
        """
        await self._journal.local.record(self.claimed.key, entry, settled=settled)
        self._claims.clear_sending(self.claimed.key)

    def settle(self) -> None:
        """Record that the broker has confirmed the outcome's retry, DSN and results."""
        self._journal.local.settle(self.claimed.key)
