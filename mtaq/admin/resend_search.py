"""Find the copies that an ID stands for, and their content, in the dead-letter, result and archive queues."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from mtaq.admin.dead_letters import NON_MAIL_TYPES
from mtaq.broker.port import Broker
from mtaq.broker.requeue import QueuedMail
from mtaq.broker.setup import archive_queues
from mtaq.config import Settings
from mtaq.deliver.cancellation import CANCELLED_DESCRIPTION
from mtaq.model.amqp_headers import DEAD_QUEUE_HEADER, OUTCOME_HEADER, is_returned_result
from mtaq.model.codec import is_stored
from mtaq.model.errors import UnconfirmedPublish
from mtaq.model.queue_message import RESULT_TYPE, ScannedMessage
from mtaq.model.script_decision import is_held
from mtaq.telemetry.event_types import CANCELLED, REPEATED
from mtaq.telemetry.status_text import REJECTED_BY_SCRIPT

#: How many messages of each result or archive queue are searched, oldest first.
MAX_SCANNED_MESSAGES = 200_000
#: Total size of the messages held in memory at once.
MAX_BATCH_BYTES = 32_000_000

CONTENT_GONE_REASON = (
    "the content is gone from the queues. Resending needs a copy in an archive queue, or a result with `keepmime`, "
    "that has not been consumed"
)
_OTHER_RECIPIENT_REASON = (
    "the archive has only the original, which was addressed to someone else. To resend the copies that a script "
    "makes, have it set `keepmime`"
)
_PENDING_STATUSES = (
    "waiting",
    "awaiting_script",
    "queued",
    "scheduled",
    "held",
    "paused",
    "deferred",
    "cancelling",
    "awaiting_release",
)
#: The statuses of mail that a script, a hook or an operator did not let through. Mail that expired in a script's retry
#: queue is among the rejected.
STOPPED_STATUSES = (REJECTED_BY_SCRIPT, "discarded", "consumed", "dropped", CANCELLED, "purged")

CopyState = Literal["delivered", "failed", "pending"]


@dataclass(eq=False)
class Copy:
    """A copy of a message that might be resent.

    Attributes:
        id: The copy ID, or the message ID if it has none.
        is_replaced: Whether it was resent before, and that mail was delivered or is still queued.
        mail: The result or archived copy that has its content.
        is_dead_letter: Whether it can be requeued instead.
        problem: Why *mail* is missing, although the content was found.
        is_stopped: Whether it has one of the ``STOPPED_STATUSES``.
    """

    id: str
    message_id: str
    recipient: str
    state: CopyState
    is_replaced: bool = False
    mail: QueuedMail | None = None
    is_dead_letter: bool = False
    problem: str = ""
    is_stopped: bool = False

    @classmethod
    def from_status(cls, id: str, message_id: str, recipient: str, status: str) -> Copy:
        """Describe a copy, given its status in a trace or in the console."""
        return cls(id, message_id, recipient, classify_status(status), is_stopped=status in STOPPED_STATUSES)

    def is_in(self, mail: QueuedMail) -> bool:
        """Return whether *mail* is this copy or its result.

        The history has no copy ID for mail that mtaq 0.2 handled or a script rejected, so that is matched by envelope.
        """
        if self.id == mail.copy_id:
            return True
        has_recorded_id = "copy-id" in mail.properties or (
            mail.identity.is_issued_by_mtaq and not DEAD_QUEUE_HEADER.is_in(mail.headers)
        )
        may_match = not mail.copy_id or (self.id == self.message_id and not has_recorded_id)
        return may_match and (self.message_id, self.recipient.lower()) == (mail.id, mail.recipient.lower())


def classify_status(status: str) -> CopyState:
    """Return the state of a copy, given its status in a trace or in the console."""
    if status in ("delivered", "duplicate", REPEATED):
        return "delivered"
    return "pending" if status in _PENDING_STATUSES else "failed"


def _is_rejection_or_cancellation(attempt: object) -> bool:
    """Return whether an item of ``results`` records the decision of a script or an operator."""
    if not isinstance(attempt, dict) or (attempt.get("state"), attempt.get("result")) != ("process", "error"):
        return False
    return attempt.get("code") == 550 or attempt.get("description") == CANCELLED_DESCRIPTION


def _has_sent_content(result: Mapping[str, Any]) -> bool:
    """Return whether a result has the content that was sent, rather than the key of content that a script replaced."""
    if not is_stored(result):
        return result.get("mime") is not None or result.get("mime-base64") is not None
    return bool(result.get("keepmime")) or not result.keys() & {"mime-header", "mime-header-base64"}


class CopySearch:
    """Completes what the history knows about some IDs with what the queues have.

    Args:
        only_known: Add no copies to *known_copies*.

    Attributes:
        copies_by_id: The copies that have each ID as their copy ID or message ID.
        not_found_reason: Why content may be missing.
    """

    def __init__(self, ids: Iterable[str], known_copies: Iterable[Copy], *, only_known: bool) -> None:
        self.copies_by_id: dict[str, list[Copy]] = {id: [] for id in ids}
        self.not_found_reason = CONTENT_GONE_REASON
        self._only_known = only_known
        self._by_message_id: dict[str, list[Copy]] = {}
        self._total_bytes = 0
        for copy in known_copies:
            self._add(copy)

    async def scan(self, broker: Broker, settings: Settings) -> None:
        """Read the queues, without changing them."""
        queues = settings.queues
        await broker.scan(queues.rabbitmq_dead, self._visit_dead_letter)
        names = (queues.rabbitmq_results, queues.rabbitmq_failure, queues.rabbitmq_success, queues.rabbitmq_feedback)
        for queue in dict.fromkeys(filter(None, names)):
            await self._scan_queue(broker, queue, self._visit_result)
        for queue in archive_queues(settings):
            await self._scan_queue(broker, queue, self._visit_archived)

    async def _scan_queue(self, broker: Broker, queue: str, visit: Callable[[ScannedMessage], None]) -> None:
        try:
            counts = await broker.scan(queue, visit, limit=MAX_SCANNED_MESSAGES)
        except UnconfirmedPublish:  # the queue does not exist
            return
        if counts.seen >= MAX_SCANNED_MESSAGES:
            self.not_found_reason = f"the message is not among the first {MAX_SCANNED_MESSAGES:,} messages of {queue}"

    def _visit_dead_letter(self, message: ScannedMessage) -> None:
        if message.type == RESULT_TYPE or is_returned_result(message.headers):
            self._visit_result(message)
            return
        if is_held(message.body):
            self._find(QueuedMail(message), "pending")
            return
        can_requeue = message.type not in NON_MAIL_TYPES or DEAD_QUEUE_HEADER.is_in(message.headers)
        if can_requeue and (copy := self._find(QueuedMail(message), "failed")) is not None:
            copy.is_dead_letter = True
            copy.state = "failed" if copy.state == "pending" else copy.state

    def _visit_result(self, message: ScannedMessage) -> None:
        mail = QueuedMail(message)
        results = mail.properties.get("results")
        if OUTCOME_HEADER.read(message.headers) == "deferred":
            return
        last_result = results[-1] if isinstance(results, list) and results else None
        is_delivered = isinstance(last_result, dict) and last_result.get("result") == "accepted"
        state: CopyState = "delivered" if is_delivered else "failed"
        if (copy := self._find(mail, state)) is None:
            return
        is_late_bounce = isinstance(last_result, dict) and last_result.get("feedback") == "bounce"
        # The history may lag behind, and it takes a success result that came back to the outbox for a failure.
        if copy.id == mail.copy_id and (
            copy.state == "pending" or is_late_bounce or is_returned_result(message.headers)
        ):
            copy.state = state
        if copy.state == "failed" and _is_rejection_or_cancellation(last_result):
            copy.is_stopped = True
        if _has_sent_content(mail.properties):
            self._keep(copy, mail)

    def _visit_archived(self, message: ScannedMessage) -> None:
        """Use a received message as the content of the copies for its own recipient; others may not have seen it."""
        message_id = message.correlation_id
        if message_id not in self._by_message_id and message_id not in self.copies_by_id:
            return
        mail = QueuedMail(message)
        if message_id not in self._by_message_id and not self._only_known:
            self._add(Copy(message_id, message_id, mail.recipient, "failed"))
        for copy in self._by_message_id.get(message_id, ()):
            if copy.recipient.lower() == mail.recipient.lower():
                self._keep(copy, mail)
            elif not copy.problem:
                copy.problem = _OTHER_RECIPIENT_REASON

    def _find(self, mail: QueuedMail, state: CopyState) -> Copy | None:
        """Return the requested copy that *mail* belongs to, adding it with *state* if it is new."""
        candidates = (*self.copies_by_id.get(mail.copy_id, ()), *self._by_message_id.get(mail.id, ()))
        copy = next((copy for copy in reversed(candidates) if copy.is_in(mail)), None)
        if copy is None and not self._only_known and self.copies_by_id.keys() & {mail.id, mail.copy_id}:
            self._add(copy := Copy(mail.copy_id or mail.id, mail.id, mail.recipient, state))
        return copy

    def _add(self, copy: Copy) -> None:
        self._by_message_id.setdefault(copy.message_id, []).append(copy)
        for id in self.copies_by_id.keys() & {copy.id, copy.message_id}:
            self.copies_by_id[id].append(copy)

    def _keep(self, copy: Copy, mail: QueuedMail) -> None:
        if copy.mail is not None:
            return
        self._total_bytes += len(mail.raw.body)
        if self._total_bytes > MAX_BATCH_BYTES:
            copy.problem = "the batch is too large; resend the remaining messages separately"
        else:
            copy.mail = mail
