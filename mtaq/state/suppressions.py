"""The in-memory suppression list: recipients that must not receive mail.

The list can have millions of entries and changes while mail is flowing. Addresses and domains are therefore kept in one
dictionary whose integer values pack the expiry and a reason index. This takes 130 bytes per entry and creates no work
for the garbage collector. The few wildcards are matched separately.

For the same reason a suppression is not a ``Rule``, and the list is loaded in pages. Incremental changes apply
immediately; during a full reload the old list stays in use until the new one is complete.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NamedTuple

from mtaq.model.address import Address
from mtaq.state.control import LiveControl
from mtaq.state.entry import only_sender, only_tag, typed, until, why
from mtaq.state.patterns import AddressPatterns, kind_of_recipients
from mtaq.state.values import parse_recipients, plain_text

#: Maximum number of distinct reasons kept in memory; further ones are only in the database. An imported list usually
#: has one reason, but a script may write one per address.
MOST_REASONS = 2**16 - 1
_REASON_BITS = 16
_REASON_MASK = 2**_REASON_BITS - 1

_SEPARATOR = "\n"


@dataclass(frozen=True, slots=True, kw_only=True)
class Suppression:
    """A pattern of recipients that must not receive mail.

    Attributes:
        created_at: When it was added; ``None`` in the in-memory list, to save space.
    """

    pattern: str = typed(
        "", "RECIPIENTS", parse_recipients, "an address, a domain, or a wildcard: *.example.com, info*@example.com",
        nargs="+",
    )  # fmt: skip
    sender_domain: str | None = only_sender()
    tag: str | None = only_tag()
    reason: str = why()
    expires_at: datetime | None = until()
    created_at: datetime | None = None


def suppression_for(
    control: LiveControl, recipient: Address, *, sender_domain: str, tags: Sequence[str]
) -> Suppression | None:
    """Return a suppression that matches the message, or ``None``."""
    table: Suppressions | None = control.tables.get("suppressions")
    return None if table is None else table.find(plain_text(recipient), sender_domain, tags, control.now)


class Suppressions:
    """An index of suppressions. One thread may write while others read, because each update step is atomic."""

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}
        self._wildcards: dict[str, Suppression] = {}
        self._patterns: tuple[AddressPatterns, Sequence[Suppression]] = (AddressPatterns([]), ())
        self._reasons: list[str] = [""]
        self._places: dict[str, int] = {"": 0}
        self._senders: set[str] = set()
        self._tags: set[str] = set()

    def __len__(self) -> int:
        return len(self._numbers) + len(self._wildcards)

    def change(self, added: Iterable[Suppression], removed: Iterable[Suppression]) -> None:
        """Add, replace and remove suppressions."""
        before = self._wildcards.copy()
        for entry in removed:
            key = _key(entry.pattern, entry.sender_domain, entry.tag)
            self._numbers.pop(key, None)
            self._wildcards.pop(key, None)
        for entry in added:
            self._add(entry)
        if before != self._wildcards:
            wildcards = list(self._wildcards.values())
            self._patterns = (AddressPatterns([(entry.pattern, "wildcard") for entry in wildcards]), wildcards)

    def forget_ended(self, now: datetime) -> None:
        """Remove expired suppressions."""
        limit = _epoch(now)
        for key in [key for key, number in self._numbers.items() if 0 < number >> _REASON_BITS <= limit]:
            del self._numbers[key]
        self.change((), [entry for entry in self._wildcards.values() if entry.expires_at and entry.expires_at <= now])

    def find(
        self, address: str, sender_domain: str, tags: Sequence[str], clock: Callable[[], datetime]
    ) -> Suppression | None:
        """Return an active suppression for the normalized *address*, or ``None``."""
        if self._numbers:
            domain = address.rpartition("@")[2]
            for pattern in (address, domain):
                for sender, tag in self._conditions(sender_domain, tags):
                    number = self._numbers.get(_key(pattern, sender, tag))
                    if number is not None and not _is_over(number, clock):
                        return self._entry(pattern, sender, tag, number)
        patterns, wildcards = self._patterns
        for entry in (wildcards[index] for index in patterns.matching(address)) if wildcards else ():
            if (
                entry.sender_domain in (None, sender_domain)
                and (entry.tag is None or entry.tag in tags)
                and (entry.expires_at is None or clock() < entry.expires_at)
            ):
                return entry
        return None

    def _conditions(self, sender_domain: str, tags: Sequence[str]) -> Iterator[tuple[str | None, str | None]]:
        """Return the (sender, tag) pairs to look up, skipping values that no suppression uses."""
        senders: list[str | None] = [None, sender_domain] if sender_domain in self._senders else [None]
        return itertools.product(senders, [None, *(tag for tag in tags if tag in self._tags)])

    def _add(self, entry: Suppression) -> None:
        if entry.sender_domain is not None:
            self._senders.add(entry.sender_domain)
        if entry.tag is not None:
            self._tags.add(entry.tag)
        key = _key(entry.pattern, entry.sender_domain, entry.tag)
        if kind_of_recipients(entry.pattern) == "wildcard":
            self._wildcards[key] = entry
        else:
            ends = 0 if entry.expires_at is None else _epoch(entry.expires_at)
            self._numbers[key] = ends << _REASON_BITS | self._place(entry.reason)

    def _place(self, reason: str) -> int:
        place = self._places.get(reason)
        if place is None:
            if len(self._reasons) > MOST_REASONS:
                return 0
            place = self._places[reason] = len(self._reasons)
            self._reasons.append(reason)
        return place

    def _entry(self, pattern: str, sender_domain: str | None, tag: str | None, number: int) -> Suppression:
        ends = number >> _REASON_BITS
        return Suppression(
            pattern=pattern,
            sender_domain=sender_domain,
            tag=tag,
            reason=self._reasons[number & _REASON_MASK],
            expires_at=datetime.fromtimestamp(ends, UTC) if ends else None,
        )


def _key(pattern: str, sender_domain: str | None, tag: str | None) -> str:
    if sender_domain is None and tag is None:
        return pattern
    return _SEPARATOR.join((pattern, "*" if sender_domain is None else sender_domain, tag or ""))


def _epoch(moment: datetime) -> int:
    return int(moment.timestamp())


def _is_over(number: int, clock: Callable[[], datetime]) -> bool:
    ends = number >> _REASON_BITS
    return ends > 0 and ends <= clock().timestamp()


class Page(NamedTuple):
    """One page of changes to the suppression table.

    Attributes:
        added: New or updated suppressions, including expired ones, without ``created_at``.
        removed: Removed suppressions.
        version: The table version that this page brings the reader up to.
        is_last: Whether this is the final page.
        is_full_reload: Whether this page starts a full reload, which replaces the reader's list.
    """

    added: list[Suppression]
    removed: list[Suppression]
    version: int
    is_last: bool
    is_whole: bool


class SuppressionReader:
    """Applies pages of changes to the in-memory suppression list.

    Attributes:
        version: The table version loaded so far; 0 forces a full reload.
    """

    def __init__(self, control: LiveControl) -> None:
        self.known = 0
        self._control = control
        self._held = Suppressions()
        self._whole: Suppressions | None = None

    @property
    def is_begun(self) -> bool:
        """Whether a full reload is in progress."""
        return self._whole is not None and self.known > 0

    def take(self, page: Page) -> bool:
        """Apply the next page and return whether it was the last. Takes up to 0.1 s."""
        if page.is_whole:
            self._whole = Suppressions()
        (self._held if self._whole is None else self._whole).change(page.added, page.removed)
        self.known = page.version
        if page.is_last:
            if self._whole is not None:
                self._held, self._whole = self._whole, None
            self._show()
        return page.is_last

    def check(self, number: int, now: datetime) -> None:
        """Drop expired suppressions, and force a full reload unless *expected_count* remain."""
        self._held.forget_ended(now)
        self._show()
        if len(self._held) != number:
            self.known = 0

    def _show(self) -> None:
        """Make the current list visible to lookups, or remove the table if the list is empty."""
        if len(self._held):
            self._control.tables["suppressions"] = self._held
        else:
            self._control.tables.pop("suppressions", None)
