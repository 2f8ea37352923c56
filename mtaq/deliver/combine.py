"""Decide which single-recipient transactions can be sent as one, and what to do with the server's replies.

Only transactions that are identical except for their RCPT command are combined, so every recipient gets the same bytes
as if it had been sent alone. ``scheduler.combiner`` collects them. See docs/develop/scheduler.md.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Hashable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.category import failure_category
from mtaq.deliver.recipient_privacy import OTHER_RECIPIENT
from mtaq.model.message import OutboxMessage
from mtaq.model.reply import Reply
from mtaq.smtp.client_commands import PeerExtensions, Transaction
from mtaq.smtp.client_session import is_recipient_limit, is_too_many_recipients
from mtaq.smtp.dsn import RecipientDsn

#: Bytes at each end of the content that go into a fingerprint. Hashing all of it would slow down every message.
_FINGERPRINT_BYTES = 512
#: How far into the content to look for our own ``Received`` header.
_TRACE_HEADER_BYTES = 4096

_is_mtaq_id = re.compile(r".+\.[0-9a-v]{26}\.[0-9]+").fullmatch
#: Amazon SES reports its limit only after the content: ``554 Transaction failed: Recipient count exceeds 50``.
_TOO_MANY_RECIPIENTS = re.compile(r"too many recipients|recipient count", re.IGNORECASE)
#: Failure categories that blame a recipient, and those that may.
_RECIPIENT_CATEGORIES = ("bad-mailbox", "bad-domain", "quota")
_AMBIGUOUS_CATEGORIES = ("policy", "other")


def count_copies(message: OutboxMessage, content: bytes) -> int | None:
    """Return how many recipients *message* was submitted for; ``None`` means more than one, but the count is unknown.

    The result is only a hint for deciding whether to wait for identical messages, so it defaults to 1 when in doubt.
    """
    if message.template is not None:
        return 1
    if message.key is not None and message.key.copies:
        return message.key.copies
    message_id = message.message_id
    if not message_id.endswith(".1"):
        return None if _is_mtaq_id(message_id) else 1
    # Our Received header names the recipient only if there is no other.
    id_clause = b"\tid " + message_id[:-2].encode()
    start = content.find(id_clause, 0, _TRACE_HEADER_BYTES)
    return 1 if start < 0 or content.startswith(b"\r\n\tfor <", start + len(id_clause)) else None


def is_combinable(message: OutboxMessage) -> bool:
    """Return whether *message* may share a transaction with other recipients.

    It must be sent alone if its last attempt was deferred after the content was sent, for a reason that may concern
    only one recipient. Otherwise a single broken mailbox would keep all recipients deferred until they expire.
    """
    last_result = message.properties["results"][-1] if message.attempts else None
    if not isinstance(last_result, Mapping) or last_result.get("state") not in ("data", "message"):
        return True
    return last_result.get("code") in (421, 432) or last_result.get("category") in ("rate", "greylist")


def list_option_names(message: OutboxMessage) -> tuple[str, ...]:
    """Return a message's JSON property names if another program wrote it, or an empty tuple if mtaq did.

    Messages from other programs count as copies of the same email only if they set the same properties.
    """
    return () if _is_mtaq_id(message.message_id) else tuple(sorted(message.properties.keys() - {"dsn"}))


def fingerprint(transaction: Transaction, *, across_domains: bool) -> Hashable | None:
    """Return a cheap key that combinable transactions share, or ``None`` if this one must be sent alone.

    Bounces are sent alone, because servers reject bounces with several recipients. So is mail with a non-ASCII address,
    which would make SMTPUTF8 necessary for all recipients.

    Args:
        across_domains: Whether recipient domains may be mixed. This is true only for smarthosts, because the MX hosts
            of Google and Microsoft accept only one domain per transaction.
    """
    recipient, content, stored_body = transaction.forward_paths[0], transaction.content, transaction.stored
    if not transaction.is_combinable or transaction.reverse_path is None or not recipient.is_ascii:
        return None
    if stored_body is not None and stored_body.key is None:
        return None
    return (
        transaction.reverse_path,
        "" if across_domains else recipient.domain,
        len(content),
        hash(content[:_FINGERPRINT_BYTES]),
        hash(content[-_FINGERPRINT_BYTES:]) if stored_body is None else stored_body.key,
    )


def can_combine(transaction: Transaction, others: Sequence[Transaction]) -> bool:
    """Return whether a transaction can join an already combined group that has the same fingerprint."""
    first_transaction, recipient = others[0], transaction.forward_paths[0]
    if (
        _get_envelope_parameters(transaction) != _get_envelope_parameters(first_transaction)
        or transaction.content != first_transaction.content
    ):
        return False
    # A server would merge two copies for the same mailbox.
    local_part = recipient.local_part.lower()
    return not any(
        path.domain == recipient.domain and path.local_part.lower() == local_part
        for other in others
        for path in other.forward_paths
    )


def _get_envelope_parameters(transaction: Transaction) -> tuple[object, ...]:
    return (
        transaction.body,
        transaction.smtputf8,
        transaction.requiretls,
        transaction.ret,
        transaction.envid,
        transaction.prepare_for_peer,
        transaction.option_names,
    )


def count_within_limits(transactions: Sequence[Transaction], peer: PeerExtensions) -> int:
    """Return how many transactions, taken in order, fit the server's RCPTMAX and RCPTDOMAINMAX (RFC 9422)."""
    count = min(len(transactions), peer.max_recipients or len(transactions))
    if peer.max_recipient_domains is not None:
        domains = set()
        for index, transaction in enumerate(transactions[:count]):
            domains.add(transaction.forward_paths[0].domain)
            if len(domains) > peer.max_recipient_domains:
                return index
    return count


def merge_transactions(transactions: Sequence[Transaction]) -> Transaction:
    """Merge the transactions into a single transaction with all their recipients."""

    def on_content() -> Awaitable[None] | None:
        results = [transaction.on_content() for transaction in transactions if transaction.on_content is not None]
        pending = [result for result in results if result is not None]
        return _wait_for_all(pending) if pending else None

    return replace(
        transactions[0],
        forward_paths=tuple(transaction.forward_paths[0] for transaction in transactions),
        dsn=tuple(transaction.dsn[0] if transaction.dsn else RecipientDsn() for transaction in transactions),
        on_content=on_content,
    )


async def _wait_for_all(pending: Sequence[Awaitable[None]]) -> None:
    """Wait for all pending operations to finish, then raise the first exception, if any."""
    for result in await asyncio.gather(*pending, return_exceptions=True):
        if result is not None:
            raise result


class Resend(NamedTuple):
    """The recipients of a combined transaction that failed only because they were combined.

    Attributes:
        indexes: Their positions in the transaction.
        batch_size: How many of them the next transaction may carry.
        is_server_limit: Whether *batch_size* applies to other mail for this server too.
    """

    indexes: Sequence[int]
    batch_size: int
    is_server_limit: bool = False


def plan_resend(results: Sequence[AttemptResult]) -> Resend:
    """Return the recipients to retry immediately, given the *results* of a multi-recipient transaction.

    None of them has received the message. Each resend has fewer recipients than this transaction, so the process always
    terminates.
    """
    total = len(results)
    failed_indexes = [index for index, result in enumerate(results) if result.result != "accepted"]
    over_limit_indexes = _find_recipients_over_limit(results)
    after_rcpt_indexes = [index for index in failed_indexes if results[index].state in ("data", "message")]
    if after_rcpt_indexes and (shared_result := results[after_rcpt_indexes[0]]).has_remote_reply:
        if _reports_too_many_recipients(shared_result):
            return Resend(sorted(after_rcpt_indexes + over_limit_indexes), (total + 1) // 2, is_server_limit=True)
        mentions_other_recipient = any(OTHER_RECIPIENT in results[index].description for index in after_rcpt_indexes)
        if len(after_rcpt_indexes) > 1 and (mentions_other_recipient or _may_concern_one_recipient(shared_result)):
            return Resend(sorted(after_rcpt_indexes + over_limit_indexes), 1)
    # Servers hang up after too many rejected recipients, which is no reason to defer the valid ones.
    disconnected_indexes = [index for index in failed_indexes if _is_disconnected_at_rcpt(results[index])]
    if disconnected_indexes and len(disconnected_indexes) < total:
        return Resend(
            sorted(disconnected_indexes + over_limit_indexes), over_limit_indexes[0] if over_limit_indexes else total
        )
    if over_limit_indexes and _reports_too_many_recipients(results[over_limit_indexes[0]]):
        # A server that accepts recipients after this reply objects to their domains rather than their number.
        is_recipient_count_limit = len(over_limit_indexes) == total - over_limit_indexes[0]
        return Resend(
            over_limit_indexes,
            over_limit_indexes[0] if is_recipient_count_limit else total,
            is_server_limit=is_recipient_count_limit,
        )
    return Resend(over_limit_indexes, total)


def _to_reply(result: AttemptResult) -> Reply:
    return Reply(result.code or 0, result.status, (result.description,))


def _reports_too_many_recipients(result: AttemptResult) -> bool:
    return is_too_many_recipients(_to_reply(result)) or _TOO_MANY_RECIPIENTS.search(result.description) is not None


def _find_recipients_over_limit(results: Sequence[AttemptResult]) -> list[int]:
    """Return the indexes of the recipients that may have been rejected for exceeding the server's recipient limit.

    The first recipient cannot be over a limit, so a "too many recipients" reply counts only if an earlier recipient got
    a different reply. The wording of such replies varies, so once a recipient has been accepted, any permanent
    rejection counts too, unless it blames the mailbox or domain.
    """
    indexes = []
    follows_non_limit_reply = follows_accepted_recipient = False
    for index, result in enumerate(results):
        if result.state != "rcptto" or _is_disconnected_at_rcpt(result):
            follows_non_limit_reply = follows_accepted_recipient = True
        elif is_recipient_limit(_to_reply(result)) or _reports_too_many_recipients(result):
            if follows_non_limit_reply:
                indexes.append(index)
        else:
            follows_non_limit_reply = True
            if follows_accepted_recipient and result.final and failure_category(result) not in _RECIPIENT_CATEGORIES:
                indexes.append(index)
    return indexes


def _is_disconnected_at_rcpt(result: AttemptResult) -> bool:
    return result.state == "rcptto" and (result.code == 421 or result.result == "lost")


def _may_concern_one_recipient(result: AttemptResult) -> bool:
    """Return whether a rejection of the content may be about one recipient, which some servers verify late."""
    category = failure_category(result)
    return category in _RECIPIENT_CATEGORIES or (result.final and category in _AMBIGUOUS_CATEGORIES)
