"""Decide which failures may have been caused by other recipients, so that the mail must be sent again at once.

Sharing a transaction or a connection must not change a recipient's outcome. A failure is therefore final only if the
reply blames the recipient or the content, or if the recipient was alone. See docs/develop/scheduler.md.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.category import (
    blames_content,
    blames_recipient,
    failure_category,
    is_account_blocked,
    is_account_problem,
    reply_signature,
)
from mtaq.deliver.recipient_privacy import OTHER_RECIPIENT
from mtaq.deliver.routing.router import Route
from mtaq.deliver.scheduler.backoff import classify_overload
from mtaq.deliver.scheduler.ready import Job
from mtaq.model.reply import Reply
from mtaq.protocols.smtp.client_session import is_recipient_limit, is_too_many_recipients

#: Amazon SES reports its limit only after the content: ``554 Transaction failed: Recipient count exceeds 50``.
_TOO_MANY_RECIPIENTS = re.compile(r"too many recipients|recipient count", re.IGNORECASE)


class Resend(NamedTuple):
    """The jobs of a transaction that must be sent again. None of their recipients has received the message.

    Attributes:
        alone: The jobs that each need a transaction of their own.
        together: The jobs that may be combined again.
        batch_size: How many of those the next transaction may carry.
        is_server_limit: Whether *batch_size* applies to other mail for this server too.
    """

    alone: Sequence[Job] = ()
    together: Sequence[Job] = ()
    batch_size: int = 1
    is_server_limit: bool = False


def plan_resend(jobs: Sequence[Job], results: Sequence[AttemptResult], route: Route, now: float) -> Resend:
    """Return the jobs to send again, given the *results* of their combined transaction.

    Each resend has fewer recipients than this transaction, so the process always terminates.
    """
    failures = [result for result in results if result.result != "accepted" and not blames_recipient(result)]
    if route.is_smarthost and failures and all(map(is_account_blocked, failures)):
        return Resend()  # submitting more would prolong the block
    indexes, batch_size, is_server_limit = _plan_smaller_transaction(results)
    alone = [
        job
        for index, (job, result) in enumerate(zip(jobs, results, strict=True))
        if index not in indexes and _needs_own_transaction(job, result, route, now)
    ]
    return Resend(alone, [jobs[index] for index in sorted(indexes)], batch_size, is_server_limit)


def _needs_own_transaction(job: Job, result: AttemptResult, route: Route, now: float) -> bool:
    """Return whether a job's failure may be another recipient's fault, and cannot wait for the next attempt."""
    if result.result == "accepted" or result.state not in ("rcptto", "data", "message"):
        return False
    if result.state == "message" and result.code is None:
        return False  # the server may have the message
    if result.state == "message" and route.is_lmtp:
        return False  # each recipient got its own reply
    if now >= job.deadline and not result.final:
        return False
    if _is_cut_off_at_rcpt(result):
        return job.is_last_attempt or classify_overload(result) is None
    is_decisive = result.final or job.is_last_attempt
    if OTHER_RECIPIENT in result.description:
        return is_decisive or result.state != "rcptto"
    if result.state == "rcptto":
        return is_decisive and not blames_recipient(result)
    if blames_content(result) or (route.is_smarthost and not job.is_last_attempt and is_account_problem(result)):
        return False
    return is_decisive or blames_recipient(result)  # some servers verify recipients only after the content


def _plan_smaller_transaction(results: Sequence[AttemptResult]) -> tuple[set[int], int, bool]:
    """Return the recipients for whom the transaction was too large, a better size, and whether that is a limit."""
    total = len(results)
    over_limit = _find_recipients_over_limit(results)
    too_many_after_rcpt = [
        index
        for index, result in enumerate(results)
        if result.state in ("data", "message") and result.result == "error" and _reports_too_many_recipients(result)
    ]
    if too_many_after_rcpt:
        return {*too_many_after_rcpt, *over_limit}, (total + 1) // 2, True
    # Servers hang up after too many rejected recipients, which is no reason to separate the valid ones.
    disconnected = [
        index for index, result in enumerate(results) if _is_cut_off_at_rcpt(result) and result.result != "timeout"
    ]
    if 0 < len(disconnected) < total:
        return {*disconnected, *over_limit}, over_limit[0] if over_limit else total, False
    # A server that accepts recipients after "too many" objects to their domains rather than their number.
    if over_limit and _reports_too_many_recipients(results[over_limit[0]]) and len(over_limit) == total - over_limit[0]:
        return set(over_limit), over_limit[0], True
    return set(over_limit), total, False


def _find_recipients_over_limit(results: Sequence[AttemptResult]) -> list[int]:
    """Return the indexes of the recipients that may have been rejected for exceeding the server's recipient limit.

    The first recipient cannot be over a limit, so a "too many recipients" reply counts only if an earlier recipient got
    a different reply. The wording of such replies varies, so once a recipient has been accepted, any permanent
    rejection counts too, unless it blames the mailbox or domain.
    """
    indexes = []
    follows_non_limit_reply = follows_accepted_recipient = False
    for index, result in enumerate(results):
        if result.state != "rcptto" or _is_cut_off_at_rcpt(result):
            follows_non_limit_reply = follows_accepted_recipient = True
        elif is_recipient_limit(_to_reply(result)) or _reports_too_many_recipients(result):
            if follows_non_limit_reply:
                indexes.append(index)
        else:
            follows_non_limit_reply = True
            if follows_accepted_recipient and result.final and not blames_recipient(result):
                indexes.append(index)
    return indexes


def _is_cut_off_at_rcpt(result: AttemptResult) -> bool:
    return result.state == "rcptto" and result.code in (421, None)


def _to_reply(result: AttemptResult) -> Reply:
    return Reply(result.code or 0, result.status, (result.description,))


def _reports_too_many_recipients(result: AttemptResult) -> bool:
    return is_too_many_recipients(_to_reply(result)) or _TOO_MANY_RECIPIENTS.search(result.description) is not None


def needs_new_connection(job: Job, result: AttemptResult, earlier_rejections: set[str], route: Route) -> bool:
    """Return whether a job on a reused connection may have failed for good because of that connection's history.

    Some servers count errors or recipients per session, and then reject everything.

    Args:
        earlier_rejections: The ``reply_signature`` of each earlier rejection on the connection.
    """
    if result.is_local or result.state not in ("mailfrom", "rcptto") or blames_recipient(result):
        return False
    if not (job.is_last_attempt or (result.final and not (route.is_smarthost and is_account_problem(result)))):
        return False
    return bool(earlier_rejections - {reply_signature(result)}) or failure_category(result) == "rate"
