"""Delivery's use of the message store: fetch content for an attempt, and store large content for a retry.

A store that does not answer delays a message, and is no attempt. Content that is gone or was changed never goes out; as
somebody may have mounted the wrong disk, the message fails only when that was so three times.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import datetime

from mtaq.config.storage import StorageOptions
from mtaq.deliver.ending import Ending, HostFailure, stored_ending
from mtaq.deliver.parking import NotYet
from mtaq.letters.letter import stored_keys, written
from mtaq.mime.headers import body_start
from mtaq.model.errors import BadMessage, ContentLost, StoreError, StoreUnavailable
from mtaq.model.message import OutboxMessage
from mtaq.model.outcome import Outcome
from mtaq.model.stored_key import StoredKey, origin_store_id, parse_key
from mtaq.store.content import MessageStore
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import STORE_LOST

#: Attempts that end so until a message fails.
MOST_LOST = 3
#: Templates, and attachments of letters, that are in memory for one message.
MOST_BYTES = 50_000_000


def needs_store(message: OutboxMessage) -> bool:
    """Is some of its content in the message store?"""
    return message.key is not None or (message.template is not None and bool(stored_keys(message.template)))


class Contents:
    """What delivery wants of the message store; ``None`` where there is none."""

    def __init__(
        self, store: MessageStore | None, options: StorageOptions, *, events: EventLog, clock: Callable[[], datetime]
    ) -> None:
        self._store = store
        self._events = events
        self._options = options
        self._clock = clock
        self._puts = store is not None and options.storage_policy in ("out", "all")

    async def find(self, message: OutboxMessage, name: str) -> OutboxMessage:
        """
        Return *message*, which ``needs_store``, ready to be sent.

        Args:
            name: For a letter without ``message-id``.

        Raises:
            BadMessage: There is no store here, or its letter cannot be written.
            HostFailure: Its content is gone.
            NotYet: The store does not answer.
        """
        try:
            if self._store is None:
                problem = "its content is in a message store, and there is no storage-address"
                if message.key is not None and origin_store_id(message.key.name):
                    raise StoreUnavailable(problem)  # another mtaq process has a store, so this one is misconfigured
                raise BadMessage(problem)
            if message.template is not None:
                return await self._written(self._store, message, name)
            key = message.key
            assert key is not None
            if message.content:
                if key.size_bytes is None:
                    raise BadMessage("mime-header: not allowed with a key that mtaq did not create; use headers")
                await self._store.check(key)
                return replace(message, stored=self._store.body(key))
            header, key = await self._store.header_of(key)
            if not header:
                raise BadMessage(f"key: {key.name} in the message store is empty or has no header section")
            return replace(message, content=header, key=key, stored=self._store.body(key))
        except ContentLost as error:
            raise HostFailure(stored_ending(error)) from error
        except StoreError as error:
            self._events.write(STORE_LOST, message_id=message.message_id, reason=str(error))
            raise NotYet(self._options.storage_reschedule, "storage") from error

    async def _written(self, store: MessageStore, message: OutboxMessage, name: str) -> OutboxMessage:
        template, files = message.template, {}
        if message.key is not None:
            template = message.content + await _whole(store, message.key)
            message = replace(message, content=template, template=template, key=None)
        elif template is not None:
            left = MOST_BYTES
            for text in stored_keys(template):
                try:
                    files[text] = await _whole(store, parse_key(text), left)
                except ValueError as error:
                    raise BadMessage(f"mime.attachments: {error}") from error
                left -= len(files[text])
        return await written(message, MOST_BYTES, now=self._clock(), message_id=name, fetch=files.__getitem__)

    def judged(self, ending: Ending, message: OutboxMessage) -> Ending:
        """Return what an *ending* in the store means: a later attempt, or the last one."""
        if ending.result != "error":
            return replace(ending, retry_after_s=self._options.storage_reschedule)
        results = message.properties.get("results") or ()
        lost = sum(
            isinstance(item, Mapping) and item.get("state") == "storage" and item.get("result") == "error"
            for item in results
        )
        return replace(ending, final=True, code=554, status="5.3.0") if lost + 1 >= MOST_LOST else ending

    async def put(self, message: OutboxMessage, outcome: Outcome) -> None:
        """Have a large message that is tried again wait without its content, if the store takes that."""
        content = message.content
        if (
            not self._puts
            or "key" in message.properties
            or message.key is not None
            or message.template is not None
            or self._store is None
        ):
            return
        if len(content) > self._options.storage_threshold:
            with contextlib.suppress(StoreError):
                key = await self._store.put(content, header_bytes=body_start(content), copies=1)
                outcome["key"] = str(key)


async def _whole(store: MessageStore, key: StoredKey, most_bytes: int = MOST_BYTES) -> bytes:
    """Return all of an object.

    Raises:
        BadMessage: It is too large for that.
    """
    blocks, size_bytes = [], 0
    async for block in store.stream(key):
        size_bytes += len(block)
        if size_bytes > most_bytes:
            raise BadMessage(f"more than {MOST_BYTES // 1_000_000} MB of the message store for one letter")
        blocks.append(block)
    return b"".join(blocks)
