"""The console's access to the suppression list, paginated because it may have millions of entries."""

from __future__ import annotations

import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import TypeVar

from mtaq.admin.csv_export import export_suppressions
from mtaq.console.auth.viewer import get_current_author
from mtaq.console.formatting import spell_count
from mtaq.console.problems import FieldError
from mtaq.console.schemas.common import Headline
from mtaq.console.schemas.suppressions import SuppressionList, SuppressionRow
from mtaq.model.times import utc_now
from mtaq.rules.blocking import run_in_thread
from mtaq.rules.database import open_database
from mtaq.rules.rule import format_sender
from mtaq.rules.suppression_store import SuppressionStore
from mtaq.rules.suppressions import Suppression
from mtaq.rules.values import normalize_address, parse_address

T = TypeVar("T")

QUERY_TIMEOUT_S = 10.0
PAGE_SIZE = 100


class SuppressionService:
    """The suppression list at *address*. All methods may raise ``StateUnavailable`` or ``TimeoutError``."""

    def __init__(self, address: str) -> None:
        self._address = address

    async def list(self, search_address: str = "", cursor: str | None = None) -> SuppressionList:
        """Return a page of suppressions, or only those that match a given email address.

        Raises:
            FieldError: *search_address* or *cursor* is invalid.
        """
        cursor_entry = None if not cursor else _decode_cursor(cursor)
        try:
            address = normalize_address(parse_address(search_address)) if search_address else ""
        except ValueError as error:
            raise FieldError("find", f"{search_address} is not an address: {error}.") from error

        def read(store: SuppressionStore) -> SuppressionList:
            now = utc_now()
            entries = (
                store.find_matching(address, now)
                if address
                else list(islice(store.all(now, cursor_entry), PAGE_SIZE + 1))
            )
            is_last_page = bool(address) or len(entries) <= PAGE_SIZE
            entries, total = entries[: None if address else PAGE_SIZE], store.count(now)
            return SuppressionList(
                headline=Headline(text=_format_headline(search_address, len(entries), total)),
                total=total,
                rows=[*map(_build_suppression_row, entries)],
                next=None if is_last_page else _encode_cursor(entries[-1]),
            )

        return await self.with_store(read)

    async def put(self, entries: Sequence[Suppression]) -> None:
        """Add suppressions, replacing any with the same pattern, sender and tag."""
        await self.with_store(lambda store: store.put(entries, now=utc_now()))

    async def replace(self, entry: Suppression) -> Suppression | None:
        """Add a suppression and return the one that it replaces, if any."""

        def operation(store: SuppressionStore) -> Suppression | None:
            now = utc_now()
            existing_entry = store.find(entry, now)
            store.put([entry], now=now)
            return existing_entry

        return await self.with_store(operation)

    async def remove(self, pattern: str, sender_domain: str | None, tag: str | None) -> Suppression | None:
        """Remove a suppression and return it, or ``None`` if it did not exist."""

        def operation(store: SuppressionStore) -> Suppression | None:
            now = utc_now()
            key = Suppression(pattern=pattern, sender_domain=sender_domain, tag=tag)
            existing_entry = store.find(key, now)
            store.remove([key], now=now)
            return existing_entry

        return await self.with_store(operation)

    def export_csv(self) -> Iterator[str]:
        """Yield all suppressions as CSV chunks in the import format, with spreadsheet formulas escaped."""
        with open_database(self._address, author=get_current_author()) as database:
            yield from export_suppressions(SuppressionStore(database).all(utc_now()))

    async def with_store(self, operation: Callable[[SuppressionStore], T], *, timeout_s: float = QUERY_TIMEOUT_S) -> T:
        """Run *operation* on the suppression store in a thread."""

        def run_query() -> T:
            with open_database(self._address, author=get_current_author()) as database:
                return operation(SuppressionStore(database))

        return await run_in_thread(run_query, timeout_s=timeout_s)


def _format_headline(search_address: str, match_count: int, total: int) -> str:
    if not total:
        return "The suppression list is empty."
    if search_address:
        return f"{search_address} is suppressed." if match_count else f"{search_address} is not suppressed."
    return f"{spell_count(total, 'entry is', 'entries are')} in the suppression list."


def _build_suppression_row(entry: Suppression) -> SuppressionRow:
    return SuppressionRow(
        pattern=entry.pattern, sender_domain=format_sender(entry.sender_domain), tag=entry.tag, reason=entry.reason,
        expires_at=entry.expires_at, created_at=entry.created_at,
    )  # fmt: skip


def _encode_cursor(entry: Suppression) -> str:
    return urlsafe_b64encode(json.dumps([entry.pattern, entry.sender_domain, entry.tag]).encode()).decode()


def _decode_cursor(cursor: str) -> Suppression:
    try:
        pattern, sender_domain, tag = json.loads(urlsafe_b64decode(cursor))
        key_parts = (pattern, sender_domain or "", tag or "")
        if not all(isinstance(text, str) for text in key_parts):
            raise ValueError("invalid cursor")
    except (ValueError, TypeError) as error:
        raise FieldError("cursor", "Invalid cursor. Use the `next` value of the previous page.") from error
    return Suppression(pattern=pattern, sender_domain=sender_domain, tag=tag)
