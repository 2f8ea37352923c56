"""The retention policy for stored content.

Scripts can copy a message's ``key`` freely, so references cannot be counted. Instead, the sweep reads the queues and
deletes old content that no message mentions.

A RabbitMQ scan misses messages that are unacknowledged or moving between queues. With RabbitMQ, unreferenced content
therefore first gets a marker object, ``NAME~unused~TIMESTAMP``, and is deleted only if no sweep finds a reference
during the grace period.

Delivery workers leave *delivery notes*, which are empty objects too. Early deletion needs them in addition to a scan.

``NAME~open~COPY``
    A worker has seen this copy of the message, and it has no final outcome yet.
``NAME~done~COUNT~RECIPIENT``
    One of the message's original COUNT recipients has a final outcome, with this content or with a script's
    replacement for it.
``NAME~result``
    A result may refer to the content (``keepmime``).
"""

from __future__ import annotations

import enum
import hashlib
import re
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from itertools import groupby
from typing import Literal, NamedTuple

from mtaq.model.stored_key import StoredKey
from mtaq.storage.content.objects import StoredObject

_match_marker = re.compile(r"[0-9a-f]{32}~unused~([0-9]{1,11})").fullmatch
_find_names = re.compile(rb'"([0-9a-f]{32})').findall
_match_note = re.compile(r"[0-9a-f]{32}~(?:result|open~[0-9a-f]{16}|done~([0-9]{1,9})~[0-9a-f]{16})").fullmatch
#: Buckets record modification times in whole seconds.
_TIME_RESOLUTION = timedelta(seconds=1)


class KeepReason(enum.Enum):
    """Why a sweep keeps content. Each value completes a sentence that ends in "because"."""

    RECENT = "it is within max-delivertime plus storage-ttl, and no storage-max-size calls for its space"
    REFERENCED = "a message in a queue or held by a script refers to it"
    GRACE_PERIOD = "it has not yet been unreferenced for storage-ttl"
    UNFINISHED = "not every recipient is known to have a final outcome"
    IN_RESULT = "a result with keepmime may refer to it"
    IN_DOUBT = "a message may still refer to it"
    ENOUGH_ROOM = "deleting older content made enough room"


class StoreEntry(NamedTuple):
    """Stored message content, together with the marker objects that flag it as unreferenced.

    Attributes:
        markers: Object names, including all delivery notes.
        notes: The delivery notes that still apply.
        has_content: False if only markers are left.
        unused_since: When a sweep first found no reference; ``None`` if it is not marked.
    """

    name: str
    size_bytes: int
    written_at: datetime
    markers: list[str]
    unused_since: datetime | None
    notes: frozenset[str] = frozenset()
    has_content: bool = True

    @property
    def is_in_result(self) -> bool:
        """Whether a result may refer to the content."""
        return make_result_note(self.name) in self.notes

    def find_early_obstacle(self) -> KeepReason | None:
        """Return why the delivery notes forbid early deletion, or ``None`` if they allow it."""
        if self.is_in_result:
            return KeepReason.IN_RESULT
        counts = [int(match[1]) for match in map(_match_note, self.notes) if match and match[1]]
        has_open_copy = len(counts) < len(self.notes)
        if has_open_copy or not counts or len(counts) < max(counts) or not self.has_content:
            return KeepReason.UNFINISHED
        return None


class Retention(NamedTuple):
    """The policy that decides when unreferenced content is deleted from the message store.

    Attributes:
        min_age: Younger content is always kept.
        grace: How long older content must stay unreferenced; ``None`` if one scan sees every message.
    """

    min_age: timedelta
    grace: timedelta | None

    def decide(
        self, entry: StoreEntry, *, referenced: bool, now: datetime
    ) -> Literal["keep", "mark", "wait", "delete"]:
        """Return the garbage collection action for *entry*. The ``keep`` action also unmarks the entry."""
        if referenced or now - entry.written_at < self.min_age:
            return "keep"
        if self.grace is None:
            return "delete"
        if entry.unused_since is None:
            return "mark"
        return "delete" if now - entry.unused_since >= self.grace else "wait"


def make_marker_name(name: str, now: datetime) -> str:
    """Return the name of a marker object, which records when stored content was first found unreferenced."""
    return f"{name}~unused~{int(now.timestamp())}"


def make_open_note(name: str, copy_id: str) -> str:
    """Return the name of the delivery note for a copy without a final outcome."""
    return f"{name}~open~{_hash_id(copy_id)}"


def make_done_note(key: StoredKey, message_id: str) -> str:
    """Return the name of the delivery note for a finished recipient. A script's copies share their *message_id*."""
    return f"{key.name}~done~{key.copies}~{_hash_id(message_id)}"


def make_result_note(name: str) -> str:
    """Return the name of the delivery note for content that a result may refer to."""
    return f"{name}~result"


def _hash_id(id: str) -> str:
    return hashlib.sha256(id.encode(errors="replace")).hexdigest()[:16]


def group_entries(objects: Iterable[StoredObject]) -> Iterator[StoreEntry]:
    """Group a sorted listing of the message store into entries, each a content object and its markers."""
    for name, group in groupby(objects, key=lambda item: item.name[:32]):
        members = list(group)
        content_object = members[0]  # or a marker, if a sweep was interrupted
        markers = [item.name for item in members if item.name != name]
        marker_times = [datetime.fromtimestamp(int(match[1]), UTC) for match in map(_match_marker, markers) if match]
        # Writing the content again, as an import does, voids its markers and its finished recipients.
        unused_since = max(
            (marked_at for marked_at in marker_times if marked_at > content_object.modified_at), default=None
        )
        notes = frozenset(
            item.name
            for item in members
            if (match := _match_note(item.name))
            and not (match[1] and item.modified_at + _TIME_RESOLUTION < content_object.modified_at)
        )
        has_content = content_object.name == name
        yield StoreEntry(
            name, content_object.size_bytes, content_object.modified_at, markers, unused_since, notes, has_content
        )


def find_referenced_names(body: bytes) -> set[str]:
    """Return the object names that a queue message may refer to.

    The body is searched, not parsed, so that attachments, a script's own properties and malformed JSON all count.
    """
    return {name.decode() for name in _find_names(body.replace(b"\0", b""))}  # without NULs, UTF-16 reads as ASCII
