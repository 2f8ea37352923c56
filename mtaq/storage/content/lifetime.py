"""The retention policy for stored content.

Scripts can copy a message's ``key`` freely, so references cannot be counted. Instead, the sweep reads the queues and
deletes old content that no message mentions.

A RabbitMQ scan misses messages that are unacknowledged or moving between queues. With RabbitMQ, unreferenced content
therefore first gets a marker object, ``NAME~unused~TIMESTAMP``, and is deleted only if no sweep finds a reference
during the grace period.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from itertools import groupby
from typing import Literal, NamedTuple

from mtaq.storage.content.objects import StoredObject

_match_marker = re.compile(r"[0-9a-f]{32}~unused~([0-9]{1,11})").fullmatch
_find_names = re.compile(rb'"([0-9a-f]{32})').findall


class StoreEntry(NamedTuple):
    """Stored message content, together with the marker objects that flag it as unreferenced.

    Attributes:
        markers: Object names, including the delivery notes that earlier releases wrote.
        unused_since: When a sweep first found no reference; ``None`` if it is not marked.
    """

    name: str
    size_bytes: int
    written_at: datetime
    markers: list[str]
    unused_since: datetime | None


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
        """Return the garbage collection action for *entry*. The ``keep`` action also deletes the entry's markers."""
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


def group_entries(objects: Iterable[StoredObject]) -> Iterator[StoreEntry]:
    """Group a sorted listing of the message store into entries, each a content object and its markers."""
    for name, group in groupby(objects, key=lambda item: item.name[:32]):
        members = list(group)
        content_object = members[0]  # or a marker, if a sweep was interrupted
        markers = [item.name for item in members if item.name != name]
        marker_times = [datetime.fromtimestamp(int(match[1]), UTC) for match in map(_match_marker, markers) if match]
        # Writing the content again, as an import does, voids its markers.
        unused_since = max(
            (marked_at for marked_at in marker_times if marked_at > content_object.modified_at), default=None
        )
        yield StoreEntry(name, content_object.size_bytes, content_object.modified_at, markers, unused_since)


def find_referenced_names(body: bytes) -> set[str]:
    """Return the object names that a queue message may refer to.

    The body is searched, not parsed, so that attachments, a script's own properties and malformed JSON all count.
    """
    return {name.decode() for name in _find_names(body.replace(b"\0", b""))}  # without NULs, UTF-16 reads as ASCII
