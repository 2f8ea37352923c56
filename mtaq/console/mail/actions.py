"""Actions on search results: resend messages or suppress their recipients.

Messages are selected by ID or by query, and only among those that the current user may see.
"""

from __future__ import annotations

import contextlib
import shlex
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

from mtaq.admin.resend import ResendResult, resend_messages
from mtaq.admin.resend_search import Copy
from mtaq.console.formatting import spell_count
from mtaq.console.mail.index import MailIndex
from mtaq.console.mail.indexing import FAILED
from mtaq.console.mail.queries import MessageQueries
from mtaq.console.mail.selection import MAX_SELECTED_MESSAGES, MessageSelection
from mtaq.console.pages.forms import parse_arguments
from mtaq.console.problems import FieldError
from mtaq.console.queues.actions import flush, require_broker
from mtaq.console.rules.suppressions import SuppressionService
from mtaq.console.schemas.common import Chip
from mtaq.console.schemas.mail import MessageRow, ResendEffect
from mtaq.console.schemas.rules import Effect
from mtaq.console.snapshot import ConsoleState
from mtaq.model.times import utc_now
from mtaq.rules.rule import build_from_arguments, declared_arguments
from mtaq.rules.suppression_store import SuppressionStore
from mtaq.rules.suppressions import Suppression
from mtaq.rules.values import normalize_address, parse_address

#: Finds a resend of a copy, or of one of its resends, that has not failed.
_FIND_REPLACEMENT_SQL = (
    "WITH RECURSIVE resends(copy_id, state) AS (VALUES (?1, ?2) UNION SELECT messages.copy_id, messages.state"
    " FROM resends JOIN messages ON parent_id = +resends.copy_id WHERE +recipient = ?3)"
    " SELECT 1 FROM resends WHERE state <> ?2"
)

_SUPPRESSION_ARGUMENTS = {name: declared_arguments(Suppression)[name] for name in ("reason", "expires_at")}

AuditRecorder = Callable[[Effect], Awaitable[Effect]]
"""The signature of ``AuditLog.record``."""


class SuppressionChange(NamedTuple):
    """The suppressions that an action added and the entries that they replaced, kept for undo."""

    added: Sequence[Suppression]
    replaced: Sequence[Suppression]


class MailActions:
    """Retry, resend and suppress actions for selected messages."""

    def __init__(
        self, state: ConsoleState, queries: MessageQueries, suppressions: SuppressionService, audit: AuditRecorder
    ) -> None:
        self._state = state
        self._queries = queries
        self._suppressions = suppressions
        self._record_audit = audit

    async def _select_rows(self, selection: MessageSelection) -> list[MessageRow]:
        """Return the selected messages.

        Raises:
            FieldError: The selection is empty or too large.
        """
        rows = await self._queries.select(selection, limit=MAX_SELECTED_MESSAGES + 1)
        if len(rows) > MAX_SELECTED_MESSAGES:
            text = f"The query matches more than {MAX_SELECTED_MESSAGES} messages. Add a search term, such as since:2h."
            raise FieldError("query", text)
        if not rows:
            raise FieldError("ids" if selection.ids else "query", "No matching messages were found.", 404)
        return rows

    async def retry(self, id: str) -> Effect:
        """Retry one delayed message now.

        Raises:
            FieldError: The message does not exist or is not visible to the user.
        """
        [row, *_] = await self._select_rows(MessageSelection([id]))
        return await self._record_audit(await flush(self._state, site="", ids=[row.copy_id], dry_run=False))

    async def resend(self, selection: MessageSelection, *, dry_run: bool) -> ResendEffect:
        """Resend the selected messages whose content was retained.

        Raises:
            FieldError: None of them can be resent.
            BrokerError: The queues cannot be read.
        """
        rows = {(row.copy_id, row.recipient): row for row in reversed(await self._select_rows(selection))}
        require_broker(self._state)
        copies = [Copy.from_status(row.copy_id, row.id, row.recipient, row.status) for row in rows.values()]
        await self._queries.run(lambda index: _mark_replaced(index, copies))
        # A copy that was not selected by its own ID is subject to the rule for shared IDs.
        ids = [copy.id if not selection.ids or copy.id in selection.ids else copy.message_id for copy in copies]
        results = await resend_messages(
            self._state.queues.broker,
            self._state.settings,
            reversed(ids),
            copies,
            only_known=True,
            searched_ids=set(ids).difference(selection.ids),
            dry_run=dry_run,
        )
        resends = [resend for resend in results if resend.new_id]
        resent_rows = [rows[resend.copy_id, resend.recipient] for resend in resends]
        skip_reasons = Counter(
            _describe_skip_reason(resend, rows[resend.copy_id, resend.recipient])
            for resend in results
            if not resend.new_id and not resend.is_stopped
        )
        stopped_rows = [rows[result.copy_id, result.recipient] for result in results if result.is_stopped]
        skip_texts = [_describe_skipped(count, cause, len(results)) for cause, count in skip_reasons.items()]
        if stopped_rows:
            skip_texts.append(_describe_stopped(stopped_rows, dry_run=dry_run))
        if not resends:
            raise FieldError("ids", " ".join(skip_texts), 409)
        sentences = [Chip(text=_describe_resent(resent_rows, dry_run=dry_run), tone="plain")]
        already_delivered_count = sum(row.outcome == "delivered" for row in resent_rows)
        if already_delivered_count:
            text = spell_count(already_delivered_count, "of them was", "of them were") if len(resends) > 1 else "It was"
            sentences.append(Chip(text=f"{text} already delivered and will arrive twice.", tone="later"))
        sentences += [
            Chip(text=f"{spell_count(count, 'message')}: {note}.")
            for note, count in Counter(result.note for result in resends).items()
            if note
        ]
        sentences += [Chip(text=text, tone="lost") for text in skip_texts]
        if dry_run:
            sentences.append(Chip(text="Sending cannot be undone."))
        command = f"mtaq resend {shlex.join(dict.fromkeys(resend.id for resend in resends))}"
        new_ids = [resend.new_id for resend in resends]
        effect = await self._record_audit(Effect(sentences=sentences, command=command, done=not dry_run, ids=new_ids))
        return ResendEffect(**dict(effect), skipped=len(stopped_rows))

    async def suppress(
        self, selection: MessageSelection, texts: Mapping[str, str], *, dry_run: bool
    ) -> tuple[Effect, SuppressionChange]:
        """Suppress the selected messages' recipients. *texts* holds the unparsed ``reason`` and ``expires_at``.

        Raises:
            FieldError: A value is invalid, or no message has a valid recipient.
            StateUnavailable: The database is unreachable.
        """
        parsed_form = parse_arguments(_SUPPRESSION_ARGUMENTS, {name: text for name, text in texts.items() if text})
        parsed_form.raise_first_error()
        addresses = {}
        for row in await self._select_rows(selection):
            with contextlib.suppress(ValueError):
                addresses[normalize_address(parse_address(row.recipient))] = row.recipient
        if not addresses:
            raise FieldError("ids", "None of these messages has a recipient that could be suppressed.", 409)
        now = utc_now()
        entries = [
            build_from_arguments(Suppression, parsed_form.values | {"pattern": address}, created_at=now)
            for address in addresses
        ]
        reason, expires_at = entries[0].reason, entries[0].expires_at

        def apply_change(store: SuppressionStore) -> SuppressionChange:
            replaced = [existing_entry for entry in entries if (existing_entry := store.find(entry, now)) is not None]
            if not dry_run:
                store.put(entries, now=now)
            return SuppressionChange(entries, replaced)

        change = await self._suppressions.with_store(apply_change)
        address_list = list(addresses)
        recipients_text = address_list[0] if len(address_list) == 1 else spell_count(len(address_list), "recipient")
        expiry_text = (
            "until the suppression is removed" if expires_at is None else f"until {expires_at:%d %B %Y, %H:%M} UTC"
        )
        sentences = [Chip(text=f"{recipients_text} will receive no more mail {expiry_text}.", tone="held")]
        if change.replaced:
            sentences.append(
                Chip(
                    text=(
                        "This replaces "
                        f"{spell_count(len(change.replaced), 'existing entry', 'existing entries').lower()}."
                    )
                )
            )
        waiting_count = await self._count_queued(address_list)
        if waiting_count:
            text = f"{spell_count(waiting_count, 'queued message')} to the suppressed recipients will fail."
            sentences.append(Chip(text=text, tone="later"))
        reason_option = f" --reason {shlex.quote(reason)}" if reason else ""
        command = f"mtaq suppress add {' '.join(map(shlex.quote, address_list))}{reason_option}"
        return Effect(sentences=sentences, command=command, done=not dry_run, ids=address_list), change

    async def _count_queued(self, addresses: Sequence[str]) -> int:
        matches = await self._queries.search(" ".join(f"to:{address}" for address in addresses[:50]), outcome="waiting")
        return matches.counts["waiting"]

    async def undo(self, change: SuppressionChange) -> None:
        """Remove the added suppressions and restore those that they replaced."""

        def apply_change(store: SuppressionStore) -> None:
            now = utc_now()
            store.remove(change.added, now=now)
            store.put(change.replaced, now=now)

        await self._suppressions.with_store(apply_change)


def _mark_replaced(index: MailIndex, copies: Sequence[Copy]) -> None:
    for copy in copies:
        copy.is_replaced = bool(index.query(_FIND_REPLACEMENT_SQL, (copy.id, FAILED, copy.recipient)))


def _describe_resent(rows: Sequence[MessageRow], *, dry_run: bool) -> str:
    verb = "will be sent" if dry_run else "was sent"
    if len(rows) > 1:
        recipients = ", ".join(dict.fromkeys(row.recipient for row in rows))
        return f"{spell_count(len(rows), 'message')} {'will be' if dry_run else 'were'} sent again, to {recipients}."
    row = rows[0]
    subject = f"“{row.subject}”" if row.subject else "The message"
    return f"{subject} {verb} to {row.recipient} again."


def _describe_stopped(rows: Sequence[MessageRow], *, dry_run: bool) -> str:
    verb = "will be" if dry_run else "was" if len(rows) == 1 else "were"
    text = f"{spell_count(len(rows), 'message')} that your script did not pass or an operator stopped {verb} skipped"
    if expired_count := sum(row.status == "rejected_by_script" and row.enhanced_code == "5.4.7" for row in rows):
        text += f", including {expired_count} that expired while the script kept failing"
    return f"{text}. To send such a message anyway, resend it by its ID."


def _describe_skip_reason(result: ResendResult, row: MessageRow) -> str:
    if row.outcome == "refused":
        return "it was rejected by the SMTP server and never stored"
    return result.note


def _describe_skipped(count: int, cause: str, total: int) -> str:
    return (
        f"It cannot be sent again: {cause}."
        if total == 1
        else f"{spell_count(count, 'message')} cannot be sent again: {cause}."
    )
