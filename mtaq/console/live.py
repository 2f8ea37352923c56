"""Server-sent event streams for the dashboard and the live tail.

Each update is rendered once a second and shared by all subscribers. A slow subscriber skips updates without delaying
others.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from mtaq.console.auth.domain_filter import filter_event
from mtaq.console.schemas.traffic import TailBatch
from mtaq.model.times import utc_now
from mtaq.storage.history.files import HistoryFollower
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.query import Query, parse_query

#: Events per second. Above this rate they are sampled, and the total is reported.
MAX_EVENTS_PER_SECOND = 200
#: Maximum number of distinct live queries.
MAX_QUERIES = 100
#: The number of past events that the live tail starts with.
RECENT_EVENTS = 10

Domains = tuple[str, ...] | None
Renderer = Callable[[], Awaitable[bytes]]


class _Topic:
    """A stream and its subscriber count."""

    def __init__(self, render: Renderer) -> None:
        self.render = render
        self.subscribers = 0
        self.is_failing = False
        self.next_update: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()


class TooManyQueries(Exception):
    """The limit on distinct live queries has been reached."""


class LiveStreams:
    """Publishes live updates to subscribers."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._topics: dict[object, _Topic] = {}
        self._tails: dict[object, _Tail] = {}

    async def run(self) -> None:
        """Publish an update on every topic once a second, until cancelled."""
        while True:
            await asyncio.sleep(1 - time.time() % 1)
            for topic in list(self._topics.values()):
                try:
                    content = await topic.render()
                except Exception as error:  # top-level handler: this topic skips an update, and the others go on
                    if not topic.is_failing:
                        self._events.bug(error)
                    topic.is_failing = True
                else:
                    topic.next_update.set_result(content)
                    topic.next_update, topic.is_failing = asyncio.get_running_loop().create_future(), False

    async def subscribe(self, key: object, render: Renderer) -> AsyncIterator[bytes]:
        """Yield an update once a second. *render* is called only once per update for all subscribers to a key."""
        topic = self._topics.get(key)
        if topic is None:
            topic = self._topics[key] = _Topic(render)
        topic.subscribers += 1
        try:
            yield await render()
            while True:
                yield await asyncio.shield(topic.next_update)
        finally:
            topic.subscribers -= 1
            if not topic.subscribers:
                self._topics.pop(key, None)

    async def tail(self, text: str, domains: Domains) -> AsyncIterator[bytes]:
        """Once a second, yield a batch of the new events that match a search query.

        Raises:
            QueryError: The query is invalid.
            TooManyQueries: The limit on live queries has been reached.
        """
        key = ("tail", text, domains)
        tail = self._tails.get(key)
        if tail is None:
            if len(self._tails) >= MAX_QUERIES:
                raise TooManyQueries
            tail = self._tails[key] = _Tail(parse_query(text, now=utc_now()), domains)
        try:
            async for update in self.subscribe(key, tail.render_batch):
                yield update
        finally:
            if key not in self._topics:
                self._tails.pop(key, None)

    def publish_events(self, records: Sequence[Mapping[str, Any]]) -> None:
        """Pass new events to all live queries. Called from the history thread."""
        for tail in list(self._tails.values()):
            tail.add_events(records)


class _Tail:
    """Buffers the unsent events of one live query."""

    def __init__(self, query: Query, domains: Domains) -> None:
        self._query = query
        self._domains = domains
        self._lock = threading.Lock()
        self._matching_records: list[Mapping[str, Any]] = []
        self._seen_count = 0

    def add_events(self, records: Sequence[Mapping[str, Any]]) -> None:
        matching_records = _select_events(records, self._query, self._domains)
        with self._lock:
            self._seen_count += len(records)
            self._matching_records += matching_records

    async def render_batch(self) -> bytes:
        with self._lock:
            matching_records, self._matching_records = self._matching_records, []
            seen_count, self._seen_count = self._seen_count, 0
        sampling_stride = max(1, -(-len(matching_records) // MAX_EVENTS_PER_SECOND))
        lines = [dict(record) for record in matching_records[::sampling_stride]]
        batch = TailBatch(at=datetime.now(UTC), lines=lines, matched=len(matching_records), seen=seen_count)
        return format_sse(batch.model_dump_json())


def read_recent_events(history_directory: Path, query: Query, domains: Domains) -> list[Mapping[str, Any]]:
    """Return the last few events that match *query*, oldest first. This call blocks."""
    records = HistoryFollower(history_directory, include_recent=True).read()
    return _select_events(records, query, domains)[-RECENT_EVENTS:]


def _select_events(records: Sequence[Mapping[str, Any]], query: Query, domains: Domains) -> list[Mapping[str, Any]]:
    # Filter first, so that a query cannot confirm a guessed address.
    visible_records = (filter_event(record, domains) for record in records)
    return [record for record in visible_records if record is not None and query.matches(record)]


def format_sse(data: str) -> bytes:
    """Return a server-sent event; *data* is JSON on one line."""
    return f"data: {data}\n\n".encode()
