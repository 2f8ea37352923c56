"""The in-memory suppression list: recipients that must not receive mail.

The list can have millions of entries and changes while mail is flowing. Addresses and domains are therefore kept in one
dictionary whose integer values pack the expiry and a reason index. This takes 130 bytes per entry and creates no work
for the garbage collector. The few wildcards are matched separately.

Because of the list's size, a suppression is not a ``Rule``, and the list is loaded in pages. Incremental changes apply
immediately; during a full reload the old list stays in use until the new one is complete.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NamedTuple

from mtaq.model.address import Address
from mtaq.rules.patterns import AddressPatterns, recipient_pattern_kind
from mtaq.rules.rule import (
    Argument,
    cli_field,
    declared_arguments,
    expiry_field,
    reason_field,
    sender_filter_field,
    tag_filter_field,
)
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.values import check_address_pattern, normalize_address, parse_recipients

#: Maximum number of distinct reasons kept in memory; further ones are only in the database. An imported list usually
#: has one reason, but a script may write one per address.
MAX_REASONS = 2**16 - 1
_REASON_BITS = 16
_REASON_MASK = 2**_REASON_BITS - 1

_KEY_SEPARATOR = "\n"

LIST_TAG_PREFIX = "list:"
_match_feedback_reason = re.compile(r"(bounce|complaint|unsubscribe) of \S+:(?: |$)").match


def parse_new_pattern(text: str) -> str:
    """Parse the pattern of a new suppression, which must be able to match an address."""
    pattern = parse_recipients(text)
    check_address_pattern(pattern)
    return pattern


@dataclass(frozen=True, slots=True, kw_only=True)
class Suppression:
    """A pattern of recipients that must not receive mail.

    Attributes:
        created_at: When it was added; ``None`` in the in-memory list, to save space.
    """

    pattern: str = cli_field(
        "", "RECIPIENTS", parse_new_pattern, "an address, a domain, or a wildcard: *.example.com, info*@example.com",
        nargs="+",
    )  # fmt: skip
    sender_domain: str | None = sender_filter_field()
    tag: str | None = tag_filter_field()
    reason: str = reason_field()
    expires_at: datetime | None = expiry_field()
    created_at: datetime | None = None


def declare_removal_arguments() -> dict[str, Argument]:
    """Return the arguments that identify a stored suppression, whose pattern need not match any address."""
    arguments = {name: declared_arguments(Suppression)[name] for name in ("pattern", "sender_domain", "tag")}
    flags, options = arguments["pattern"]
    return arguments | {"pattern": Argument(flags, {**options, "type": parse_recipients})}


def format_list_tag(list_name: object) -> str:
    """Return the tag of the suppressions that apply only to messages with this ``list`` property."""
    return f"{LIST_TAG_PREFIX}{list_name}"


def format_feedback_reason(feedback_type: str, copy_id: str, description: str) -> str:
    """Return the reason of an automatic suppression, which tells the operator where it came from."""
    return "".join(filter(str.isprintable, " ".join(f"{feedback_type} of {copy_id}: {description}".split())))


def describe_for_sender(suppression: Suppression) -> str:
    """Return the reason to give in a result. An automatic one names and quotes what may be another sender's mail."""
    if match := _match_feedback_reason(suppression.reason):
        return f"the recipient is on the suppression list ({match[1]})"
    return suppression.reason or "the recipient is on the suppression list"


def find_suppression(
    rules: LiveRules, recipient: Address, *, sender_domain: str, tags: Sequence[str], list_name: object = None
) -> Suppression | None:
    """Return a suppression that matches the message, or ``None``. *list_name* is its ``list`` property."""
    table: Suppressions | None = rules.tables.get("suppressions")
    if list_name is not None:
        tags = (format_list_tag(list_name), *tags)
    return None if table is None else table.find(normalize_address(recipient), sender_domain, tags, rules.now)


class Suppressions:
    """An index of suppressions. One thread may write while others read, because each update step is atomic."""

    def __init__(self) -> None:
        self._packed_entries: dict[str, int] = {}
        self._wildcards: dict[str, Suppression] = {}
        self._patterns: tuple[AddressPatterns, Sequence[Suppression]] = (AddressPatterns([]), ())
        self._reasons: list[str] = [""]
        self._reason_indexes: dict[str, int] = {"": 0}
        self._senders: set[str] = set()
        self._tags: set[str] = set()

    def __len__(self) -> int:
        return len(self._packed_entries) + len(self._wildcards)

    def update(self, added: Iterable[Suppression], removed: Iterable[Suppression]) -> None:
        """Add, replace and remove suppressions."""
        previous_wildcards = self._wildcards.copy()
        for suppression in removed:
            key = _make_key(suppression.pattern, suppression.sender_domain, suppression.tag)
            self._packed_entries.pop(key, None)
            self._wildcards.pop(key, None)
        for suppression in added:
            self._add(suppression)
        if previous_wildcards != self._wildcards:
            wildcards = list(self._wildcards.values())
            self._patterns = (
                AddressPatterns([(suppression.pattern, "wildcard") for suppression in wildcards]),
                wildcards,
            )

    def remove_expired(self, now: datetime) -> None:
        """Remove expired suppressions."""
        now_s = _to_epoch_seconds(now)
        for key in [
            key for key, packed_entry in self._packed_entries.items() if 0 < packed_entry >> _REASON_BITS <= now_s
        ]:
            del self._packed_entries[key]
        self.update(
            (),
            [
                suppression
                for suppression in self._wildcards.values()
                if suppression.expires_at and suppression.expires_at <= now
            ],
        )

    def find(
        self, address: str, sender_domain: str, tags: Sequence[str], clock: Callable[[], datetime]
    ) -> Suppression | None:
        """Return an active suppression for the normalized *address*, or ``None``."""
        if self._packed_entries:
            domain = address.rpartition("@")[2]
            for pattern in (address, domain):
                for sender, tag in self._iter_sender_tag_pairs(sender_domain, tags):
                    packed_entry = self._packed_entries.get(_make_key(pattern, sender, tag))
                    if packed_entry is not None and not _is_expired(packed_entry, clock):
                        return self._unpack(pattern, sender, tag, packed_entry)
        patterns, wildcards = self._patterns
        for suppression in (wildcards[index] for index in patterns.matching(address)) if wildcards else ():
            if (
                suppression.sender_domain in (None, sender_domain)
                and (suppression.tag is None or suppression.tag in tags)
                and (suppression.expires_at is None or clock() < suppression.expires_at)
            ):
                return suppression
        return None

    def _iter_sender_tag_pairs(
        self, sender_domain: str, tags: Sequence[str]
    ) -> Iterator[tuple[str | None, str | None]]:
        """Return the (sender, tag) pairs to look up, skipping values that no suppression uses.

        Tags come first, so that a list's entry, which causes no bounce, hides a general one.
        """
        senders: list[str | None] = [None, sender_domain] if sender_domain in self._senders else [None]
        return itertools.product(senders, [*(tag for tag in tags if tag in self._tags), None])

    def _add(self, suppression: Suppression) -> None:
        if suppression.sender_domain is not None:
            self._senders.add(suppression.sender_domain)
        if suppression.tag is not None:
            self._tags.add(suppression.tag)
        key = _make_key(suppression.pattern, suppression.sender_domain, suppression.tag)
        if recipient_pattern_kind(suppression.pattern) == "wildcard":
            self._wildcards[key] = suppression
        else:
            expires_at = 0 if suppression.expires_at is None else _to_epoch_seconds(suppression.expires_at)
            self._packed_entries[key] = expires_at << _REASON_BITS | self._get_reason_index(suppression.reason)

    def _get_reason_index(self, reason: str) -> int:
        index = self._reason_indexes.get(reason)
        if index is None:
            if len(self._reasons) > MAX_REASONS:
                return 0
            index = self._reason_indexes[reason] = len(self._reasons)
            self._reasons.append(reason)
        return index

    def _unpack(self, pattern: str, sender_domain: str | None, tag: str | None, packed_entry: int) -> Suppression:
        expires_at = packed_entry >> _REASON_BITS
        return Suppression(
            pattern=pattern,
            sender_domain=sender_domain,
            tag=tag,
            reason=self._reasons[packed_entry & _REASON_MASK],
            expires_at=datetime.fromtimestamp(expires_at, UTC) if expires_at else None,
        )


def _make_key(pattern: str, sender_domain: str | None, tag: str | None) -> str:
    if sender_domain is None and tag is None:
        return pattern
    return _KEY_SEPARATOR.join((pattern, "*" if sender_domain is None else sender_domain, tag or ""))


def _to_epoch_seconds(timestamp: datetime) -> int:
    return int(timestamp.timestamp())


def _is_expired(packed_entry: int, clock: Callable[[], datetime]) -> bool:
    expires_at = packed_entry >> _REASON_BITS
    return expires_at > 0 and expires_at <= clock().timestamp()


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
    is_full_reload: bool


class SuppressionReader:
    """Applies pages of changes to the in-memory suppression list.

    Attributes:
        version: The table version loaded so far; 0 forces a full reload.
    """

    def __init__(self, rules: LiveRules) -> None:
        self.version = 0
        self._rules = rules
        self._current_index = Suppressions()
        self._next_index: Suppressions | None = None

    @property
    def is_reloading(self) -> bool:
        """Whether a full reload is in progress."""
        return self._next_index is not None and self.version > 0

    def apply_page(self, page: Page) -> bool:
        """Apply the next page and return whether it was the last. Takes up to 0.1 s."""
        if page.is_full_reload:
            self._next_index = Suppressions()
        (self._current_index if self._next_index is None else self._next_index).update(page.added, page.removed)
        self.version = page.version
        if page.is_last:
            if self._next_index is not None:
                self._current_index, self._next_index = self._next_index, None
            self._publish()
        return page.is_last

    def verify_count(self, expected_count: int, now: datetime) -> None:
        """Drop expired suppressions, then force a full reload if the number left differs from *expected_count*."""
        self._current_index.remove_expired(now)
        self._publish()
        if len(self._current_index) != expected_count:
            self.version = 0

    def _publish(self) -> None:
        """Make the current list visible to lookups, or remove the table if the list is empty."""
        if len(self._current_index):
            self._rules.tables["suppressions"] = self._current_index
        else:
            self._rules.tables.pop("suppressions", None)
