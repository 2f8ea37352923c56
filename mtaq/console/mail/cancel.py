"""Cancel the messages selected in the console or the API; see ``mtaq.admin.cancel``."""

from __future__ import annotations

import time
from operator import itemgetter

from mtaq.admin.cancel import CancelMode, CancelReport, CancelRequest, cancel_messages
from mtaq.console.auth.viewer import get_current_author, viewer
from mtaq.console.formatting import pluralize
from mtaq.console.mail.index import MailIndex
from mtaq.console.mail.indexing import CONSUMED, FAILED, STATES, WAITING
from mtaq.console.mail.queries import CATCH_UP_TIMEOUT_S, SELECTION_TIMEOUT_S, MessageQueries, select_rows
from mtaq.console.mail.selection import MessageSelection
from mtaq.console.mail.status import is_in_inbox
from mtaq.console.problems import FieldError
from mtaq.console.schemas.common import Chip
from mtaq.console.schemas.mail import CancelEffect, CancelResult
from mtaq.console.snapshot import ConsoleState
from mtaq.model.times import utc_now
from mtaq.storage.history.pending import IN_FLIGHT_PERIOD, PendingMessage

_COLUMNS = ("id", "recipient", "copy_id", "at", "cause", "noted", "queue", "is_cancelled", "subject")
#: The wait for the index after the first messages have been cancelled, when there is no hurry.
_FINAL_CATCH_UP_TIMEOUT_S = 30.0


async def cancel_selected(
    state: ConsoleState, queries: MessageQueries, selection: MessageSelection, *, bounce: bool, dry_run: bool
) -> CancelEffect:
    """Cancel the selected messages that are still queued, or preview the cancellation.

    Raises:
        FieldError: The viewer may not cancel mail, or the selection has both IDs and search terms, or neither.
        QueryError: The query is invalid.
        StateUnavailable: The database is unreachable.
    """
    if "operate" not in viewer.get().scopes:  # the page's preview is a GET request, but scans whole queues
        raise FieldError("", "Cancelling requires the operate role or scope.", 403)
    query, domains = selection.parse(utc_now()), viewer.get().domains
    request = CancelRequest(
        ids=selection.ids,
        query=query,
        bounce=bounce,
        outcome=selection.outcome,
        domains=domains,
        cutoff=selection.cutoff,
    )
    catch_up_results: list[bool] = []

    async def find_pending() -> list[PendingMessage]:
        timeout_s = _FINAL_CATCH_UP_TIMEOUT_S if catch_up_results else CATCH_UP_TIMEOUT_S / 2
        catch_up_results.append(await state.history.catch_up(timeout_s))
        return await queries.run(lambda index: _find_pending(index, selection, state), SELECTION_TIMEOUT_S)

    mode: CancelMode = "preview" if dry_run else "cancel"
    report = await cancel_messages(
        state.queues.broker, state.settings, request, find_pending, author=get_current_author(), mode=mode
    )
    if not catch_up_results[-1]:
        report.warnings.append("The search index is still catching up, so more messages may match.")
    affected_messages = [message for message in report.messages if message.result in ("cancelled", "deleted")]
    return CancelEffect(
        sentences=_describe_report(report, bounce=bounce, dry_run=dry_run),
        command=request.command,
        done=not dry_run,
        ids=[message.id for message in affected_messages],
        count=len(affected_messages),
        results=[CancelResult(**message._asdict()) for message in report.messages],
        cutoff=report.cutoff,
        may_match_more=report.may_match_more,
    )


def _find_pending(index: MailIndex, selection: MessageSelection, state: ConsoleState) -> list[PendingMessage]:
    inbox, in_flight_since = state.settings.queues.rabbitmq_inbox, time.time() - IN_FLIGHT_PERIOD.total_seconds()
    pending_messages: list[PendingMessage] = []
    for row_state in (WAITING, CONSUMED, FAILED):
        if selection.outcome not in ("all", STATES[row_state]):
            continue
        rows = select_rows(index, selection, row_state, ", ".join(_COLUMNS))
        for row in rows:
            id, recipient, copy_id, at, cause, noted_at, queue, is_cancelled, subject = itemgetter(*_COLUMNS)(row)
            if cause == "script" and not is_in_inbox(queue, inbox):
                continue
            is_in_flight = row_state == CONSUMED and noted_at > in_flight_since
            if row_state == WAITING or is_in_flight or cause == "dead":
                flags = cause == "script", cause == "dead", bool(is_cancelled), bool(subject)
                pending_messages.append(PendingMessage(id, recipient, copy_id, at, *flags))
    return pending_messages


def _describe_report(report: CancelReport, *, bounce: bool, dry_run: bool) -> list[Chip]:
    def count_text(count: int, noun: str, action: str) -> str:
        return f"{pluralize(count, noun)} {'will be' if dry_run else 'was' if count == 1 else 'were'} {action}."

    cancelled_count, deleted_count, consumed_count = (
        report.count("cancelled"),
        report.count("deleted"),
        report.count("consumed"),
    )
    sentences = []
    if cancelled_count:
        sentences.append(Chip(text=count_text(cancelled_count, "queued message", "cancelled")))
    if deleted_count:
        sentences.append(Chip(text=count_text(deleted_count, "dead letter", "deleted")))
    if not sentences:
        sentences.append(Chip(text="No queued messages match."))
    elif not_queued_count := report.count("not_queued"):
        sentences.append(
            Chip(text=f"Skipped {pluralize(not_queued_count, 'message')} not found in the queues.", tone="later")
        )
    if consumed_count:
        text = f"{pluralize(consumed_count, 'message')} already consumed by your script will be cancelled if forwarded."
        sentences.append(Chip(text=text))
    if unconfirmed_count := report.count("unconfirmed"):
        text = f"{pluralize(unconfirmed_count, 'message')} could not be found in a queue, and may be in transmission."
        sentences.append(Chip(text=text, tone="later"))
    if cancelled_count and bounce:
        text = "Senders get a bounce, unless they opted out of bounces or the sender address may be forged."
        sentences.append(Chip(text=text))
    sentences += [Chip(text=caution, tone="later") for caution in report.cautions]
    if dry_run and (cancelled_count or deleted_count or report.may_match_more):
        sentences.append(Chip(text="This cannot be undone. A message that is being transmitted may still arrive."))
    return sentences + [Chip(text=warning, tone="lost") for warning in report.warnings]
