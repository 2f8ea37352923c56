"""Tell a smarthost's rejection of our account from its rejection of a message, even if the reply is unknown.

A smarthost that gives many different recipients in a row the same permanent reply, without blaming them, has a problem
with the account or the sender. Bouncing would empty the queue, so the mail is held until the reply stops.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Literal

from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.category import (
    blames_content,
    blames_recipient,
    blames_sender,
    failure_category,
    is_account_blocked,
    reply_signature,
    strip_addresses,
)
from mtaq.smtp.client_commands import Transaction

#: Mail is held once this many different recipients in a row got the same reply.
MAX_STREAK = 10
#: The most replies, senders and streak members that are remembered for a route.
MAX_TRACKED = 1000

Reaction = Literal["none", "defer", "pause-sender", "pause-route"]
"""What to do about a rejection. Both kinds of pause also defer the message."""


@dataclass(slots=True)
class _Streak:
    """The rejections with one reply since the route last accepted a message.

    Attributes:
        recipients: The recipients since the last pause.
        contents: Identifies their messages, if the reply is a verdict on the content.
        senders: The senders whose mail was not already being held.
    """

    recipients: set[str] = field(default_factory=set)
    contents: set[Hashable] = field(default_factory=set)
    senders: set[str] = field(default_factory=set)
    is_holding: bool = False


class RejectionStreaks:
    """The recent permanent rejections of one route, in one process."""

    def __init__(self) -> None:
        self._streaks: dict[str, _Streak] = {}
        self._held_senders: dict[str, str] = {}  # the reply that each one got

    def record_success(self, sender: str) -> None:
        """End all streaks. Other senders stay held, because the problem may be theirs."""
        self._streaks.clear()
        self._held_senders.pop(sender, None)

    def record_rejection(
        self, result: AttemptResult, transaction: Transaction, sender: str, *, is_paused: bool
    ) -> Reaction:
        """Record a permanent rejection of a single-recipient *transaction*, and return the reaction to it.

        The first sender to be affected is paused alone, since other senders may still work.

        Args:
            is_paused: Whether the route was paused for *sender* while this message was being sent, perhaps by another
                process whose streak was longer.
        """
        recipient, sent_as = str(transaction.forward_paths[0]), str(transaction.reverse_path or "")
        is_blocked = is_account_blocked(result)
        if not is_blocked and _concerns_only_this_mail(result, sent_as, recipient):
            return "none"
        signature = reply_signature(result)
        if len(self._streaks) >= MAX_TRACKED:
            self._streaks.clear()
        streak = self._streaks.setdefault(signature, _Streak())
        is_held = self._held_senders.get(sender) == signature
        _count_recipient(streak, result, transaction)
        if not is_held and len(streak.senders) < MAX_TRACKED:
            streak.senders.add(sender)
        needs_pause = is_blocked or len(streak.recipients) >= MAX_STREAK
        if not (needs_pause or is_paused or is_held or streak.is_holding):
            return "none"
        if len(self._held_senders) < MAX_TRACKED:
            self._held_senders[sender] = signature
        if not needs_pause:
            return "defer"
        affects_all_senders = len(streak.senders) > 1 and not blames_sender(result, sent_as)
        # After a route's pause, only further senders show that it is still needed by all.
        self._streaks[signature] = _Streak(senders=set() if affects_all_senders else streak.senders, is_holding=True)
        return "pause-route" if affects_all_senders else "pause-sender"


def _concerns_only_this_mail(result: AttemptResult, sender: str, recipient: str) -> bool:
    """Return whether a reply blames the recipient or the format. A disabled "account" may be ours instead."""
    if failure_category(result) == "content":
        return True
    has_recipient_status = (result.status or "")[1:4] in (".1.", ".2.")
    may_be_our_account = not has_recipient_status and "account" in strip_addresses(result).lower()
    return blames_recipient(result, sender, recipient) and not may_be_our_account


def _count_recipient(streak: _Streak, result: AttemptResult, transaction: Transaction) -> None:
    """Add a recipient to the streak. The recipients of one message that is rejected as spam count only once."""
    if blames_content(result):
        content_id = hash(transaction.content), transaction.stored and transaction.stored.key
        if content_id in streak.contents or len(streak.contents) >= MAX_TRACKED:
            return
        streak.contents.add(content_id)
    streak.recipients.add(str(transaction.forward_paths[0]).lower())
