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
from mtaq.console.actions import connected
from mtaq.console.answers import Chip, Effect, MessageList, MessageRow
from mtaq.console.chosen import MOST_CHOSEN, Chosen
from mtaq.console.known import Known
from mtaq.console.pages.sentences import read_arguments
from mtaq.console.problems import FieldError
from mtaq.console.viewer import author
from mtaq.console.words import begin
from mtaq.model.times import utc_now
from mtaq.state.aside import aside
from mtaq.state.database import Database
from mtaq.state.entry import arguments_of, made
from mtaq.state.suppression_store import SuppressionStore
from mtaq.state.suppressions import Suppression
from mtaq.state.values import parse_address, plain_text

ANSWER_S = 10.0

_ABOUT = {name: arguments_of(Suppression)[name] for name in ("reason", "expires_at")}

Find = Callable[..., Awaitable[MessageList]]
"""The signature of ``Console.messages``."""

Note = Callable[[Effect], Awaitable[Effect]]
"""The signature of ``AuditLog.record``."""


class SuppressionChange(NamedTuple):
    """Added suppressions and those that they replaced, for undo."""

    made: Sequence[Suppression]
    before: Sequence[Suppression]


class MailActions:
    """Resend and suppress actions for selected messages."""

    def __init__(self, known: Known, find: Find, note: Note) -> None:
        self._known = known
        self._find = find
        self._note = note

    async def _rows(self, chosen: Chosen) -> list[MessageRow]:
        """Return the selected messages.

        Raises:
            FieldError: The selection is empty or too large.
        """
        if bool(chosen.ids) == bool(chosen.query):
            raise FieldError("ids", "Specify either message IDs or a query.")
        found: dict[tuple[str, str], MessageRow] = {}
        for query in [f"id:{id}" for id in chosen.ids] or [chosen.query]:
            cursor = None
            while True:
                page = await self._find(query, outcome=chosen.outcome, cursor=cursor)
                found |= {(row.id, row.recipient): row for row in page.rows if not chosen.ids or row.id in chosen.ids}
                cursor = page.next
                if len(found) > MOST_CHOSEN:
                    raise FieldError(
                        "query",
                        f"The query matches more than {MOST_CHOSEN} messages. Add a search term, such as since:2h.",
                    )
                if cursor is None or chosen.ids:
                    break
        if not found:
            raise FieldError("ids" if chosen.ids else "query", "No matching message was found.", 404)
        return list(found.values())

    async def again(self, chosen: Chosen, *, dry_run: bool) -> Effect:
        """Resend the selected messages whose content was retained.

        Raises:
            FieldError: None of them can be resent.
            BrokerError: The queues cannot be read.
        """
        rows = {row.id: row for row in await self._rows(chosen)}
        connected(self._known)
        waiting = [id for id, row in rows.items() if row.outcome == "waiting"]
        done = await resend_messages(
            self._known.queues.broker, self._known.settings, rows, unfinished=waiting, dry_run=dry_run
        )
        sent = [each for each in done if each.new_id]
        why = Counter(_cause(each, rows[each.id]) for each in done if not each.new_id)
        if not sent:
            raise FieldError("ids", " ".join(_not_sent(number, cause, len(done)) for cause, number in why.items()), 409)
        sentences = [Chip(text=_sent(sent, rows, dry_run=dry_run), tone="plain")]
        twice = sum(rows[each.id].outcome == "delivered" for each in sent)
        if twice:
            text = begin(twice, "of them was", "of them were") if len(sent) > 1 else "It was"
            sentences.append(Chip(text=f"{text} already delivered and will arrive twice.", tone="later"))
        sentences += [
            Chip(text=f"{begin(number, 'message')}: {note}.")
            for note, number in Counter(e.note for e in sent).items()
            if note
        ]
        sentences += [Chip(text=_not_sent(number, cause, len(done)), tone="lost") for cause, number in why.items()]
        if dry_run:
            sentences.append(Chip(text="Sending cannot be undone."))
        command = f"mtaq resend {' '.join(each.id for each in sent)}"
        return await self._note(
            Effect(sentences=sentences, command=command, done=not dry_run, ids=[each.new_id for each in sent])
        )

    async def suppress(
        self, chosen: Chosen, texts: Mapping[str, str], *, dry_run: bool
    ) -> tuple[Effect, SuppressionChange]:
        """Suppress the selected messages' recipients. *texts* holds the unparsed ``reason`` and ``expires_at``.

        Raises:
            FieldError: A value is invalid, or no message has a valid recipient.
            StateUnavailable: The database is unreachable.
        """
        typed = read_arguments(_ABOUT, {name: text for name, text in texts.items() if text})
        if typed.mistakes:
            raise FieldError(*next(iter(typed.mistakes.items())))
        addresses = {}
        for row in await self._rows(chosen):
            with contextlib.suppress(ValueError):
                addresses[plain_text(parse_address(row.recipient))] = row.recipient
        if not addresses:
            raise FieldError("ids", "None of these messages has a recipient that could be suppressed.", 409)
        now = utc_now()
        entries = [made(Suppression, typed.values | {"pattern": each}, created_at=now) for each in addresses]
        reason, expires_at = entries[0].reason, entries[0].expires_at

        def work() -> SuppressionChange:
            database = Database(self._known.settings.database_address, author=author())
            database.open()
            with contextlib.closing(database):
                store = SuppressionStore(database)
                before = [found for entry in entries if (found := store.find(entry, now)) is not None]
                if not dry_run:
                    store.put(entries, now=now)
                return SuppressionChange(entries, before)

        changed = await aside(work, timeout_s=ANSWER_S)
        names = list(addresses)
        who = names[0] if len(names) == 1 else begin(len(names), "recipient")
        ends = "until the suppression is removed" if expires_at is None else f"until {expires_at:%d %B %Y, %H:%M} UTC"
        sentences = [Chip(text=f"{who} will receive no more mail {ends}.", tone="held")]
        if changed.before:
            sentences.append(
                Chip(
                    text=(f"This replaces {begin(len(changed.before), 'existing entry', 'existing entries').lower()}.")
                )
            )
        waiting = await self._waiting(names)
        if waiting:
            text = f"{begin(waiting, 'queued message')} for them will fail."
            sentences.append(Chip(text=text, tone="later"))
        option = f" --reason {shlex.quote(reason)}" if reason else ""
        command = f"mtaq suppress add {' '.join(map(shlex.quote, names))}{option}"
        return Effect(sentences=sentences, command=command, done=not dry_run, ids=names), changed

    async def _waiting(self, addresses: Sequence[str]) -> int:
        found = await self._find(" ".join(f"to:{address}" for address in addresses[:50]), outcome="waiting")
        return found.counts["waiting"]

    async def undo(self, changed: SuppressionChange) -> None:
        """Remove the added suppressions and restore those that they replaced."""

        def work() -> None:
            database, now = Database(self._known.settings.database_address, author=author()), utc_now()
            database.open()
            with contextlib.closing(database):
                SuppressionStore(database).remove(changed.made, now=now)
                SuppressionStore(database).put(changed.before, now=now)

        await aside(work, timeout_s=ANSWER_S)


def _sent(sent: Sequence[ResendResult], rows: dict[str, MessageRow], *, dry_run: bool) -> str:
    goes = "will be sent" if dry_run else "was sent"
    if len(sent) > 1:
        return f"{begin(len(sent), 'message')} {'will be' if dry_run else 'were'} sent to their recipients again."
    row = rows[sent[0].id]
    what = f"“{row.subject}”" if row.subject else "The message"
    return f"{what} {goes} to {row.recipient} again."


def _cause(again: ResendResult, row: MessageRow) -> str:
    if row.outcome == "refused":
        return "it was rejected by the SMTP server and never stored"
    return again.note


def _not_sent(number: int, cause: str, total: int) -> str:
    return (
        f"It cannot be sent again: {cause}."
        if total == 1
        else f"{begin(number, 'message')} cannot be sent again: {cause}."
    )
