"""The console's access to the suppression list, paginated because it may have millions of entries."""

from __future__ import annotations

import contextlib
import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import TypeVar

from mtaq.admin.csv_export import export_suppressions
from mtaq.console.answers import Headline, SuppressionList, SuppressionRow
from mtaq.console.problems import FieldError
from mtaq.console.viewer import author
from mtaq.console.words import begin
from mtaq.model.times import utc_now
from mtaq.state.aside import aside
from mtaq.state.database import Database
from mtaq.state.entry import spelled
from mtaq.state.suppression_store import SuppressionStore
from mtaq.state.suppressions import Suppression
from mtaq.state.values import parse_address, plain_text

T = TypeVar("T")

ANSWER_S = 10.0
PAGE = 100


class Suppressed:
    """The suppression list at *address*. All methods may raise ``StateUnavailable`` or ``TimeoutError``."""

    def __init__(self, address: str) -> None:
        self._address = address

    async def list(self, find: str = "", cursor: str | None = None) -> SuppressionList:
        """Return a page of suppressions, or those that match the address *find*.

        Raises:
            FieldError: *find* or *cursor* is invalid.
        """
        after = None if not cursor else _after(cursor)
        try:
            address = plain_text(parse_address(find)) if find else ""
        except ValueError as error:
            raise FieldError("find", f"{find} is not an address: {error}.") from error

        def read(store: SuppressionStore) -> SuppressionList:
            now = utc_now()
            found = store.holding(address, now) if address else list(islice(store.all(now, after), PAGE + 1))
            is_last = bool(address) or len(found) <= PAGE
            found, total = found[: None if address else PAGE], store.count(now)
            return SuppressionList(
                headline=Headline(text=_headline(find, len(found), total)), total=total, rows=[*map(_row, found)],
                next=None if is_last else _cursor(found[-1]),
            )  # fmt: skip

        return await self.do(read)

    async def put(self, entries: Sequence[Suppression]) -> None:
        """Add suppressions, replacing any with the same pattern, sender and tag."""
        await self.do(lambda store: store.put(entries, now=utc_now()))

    async def remove(self, pattern: str, sender_domain: str | None, tag: str | None) -> Suppression | None:
        """Remove a suppression and return it, or ``None`` if it did not exist."""

        def work(store: SuppressionStore) -> Suppression | None:
            now = utc_now()
            key = Suppression(pattern=pattern, sender_domain=sender_domain, tag=tag)
            there = store.find(key, now)
            store.remove([key], now=now)
            return there

        return await self.do(work)

    def file(self) -> Iterator[str]:
        """Yield all suppressions as CSV chunks in the import format, with spreadsheet formulas escaped."""
        with _open(self._address) as database:
            yield from export_suppressions(SuppressionStore(database).all(utc_now()))

    async def do(self, work: Callable[[SuppressionStore], T], *, timeout_s: float = ANSWER_S) -> T:
        """Run *work* on the suppression store in a thread."""

        def at_once() -> T:
            with _open(self._address) as database:
                return work(SuppressionStore(database))

        return await aside(at_once, timeout_s=timeout_s)


@contextlib.contextmanager
def _open(address: str) -> Iterator[Database]:
    database = Database(address, author=author())
    database.open()
    with contextlib.closing(database):
        yield database


def _headline(find: str, found: int, total: int) -> str:
    if not total:
        return "The suppression list is empty."
    if find:
        return f"{find} is suppressed." if found else f"{find} is not suppressed."
    return f"{begin(total, 'entry', 'entries')} in the suppression list."


def _row(entry: Suppression) -> SuppressionRow:
    return SuppressionRow(
        pattern=entry.pattern, sender_domain=spelled(entry.sender_domain), tag=entry.tag, reason=entry.reason,
        expires_at=entry.expires_at, created_at=entry.created_at,
    )  # fmt: skip


def _cursor(entry: Suppression) -> str:
    return urlsafe_b64encode(json.dumps([entry.pattern, entry.sender_domain, entry.tag]).encode()).decode()


def _after(cursor: str) -> Suppression:
    try:
        pattern, sender_domain, tag = json.loads(urlsafe_b64decode(cursor))
        texts = (pattern, sender_domain or "", tag or "")
        if not all(isinstance(text, str) for text in texts):
            raise ValueError("invalid cursor")
    except (ValueError, TypeError) as error:
        raise FieldError("cursor", "Invalid cursor. Use the `next` value of the previous page.") from error
    return Suppression(pattern=pattern, sender_domain=sender_domain, tag=tag)
