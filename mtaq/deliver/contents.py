"""Message store access during delivery: load content for an attempt, and offload it for a retry.

A store outage postpones the message without counting as an attempt. Missing or corrupt content is never sent. The
message fails only after three attempts have found its content missing or corrupt, because the cause may just be that
the wrong volume is mounted.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from datetime import datetime

from mtaq.config.storage import StorageOptions
from mtaq.deliver.attempt_result import AttemptResult, result_from_store_error
from mtaq.model.amqp_headers import REPLACED_KEY_HEADER
from mtaq.model.errors import BadMessage, ContentLost, StoreError, StoreUnavailable
from mtaq.model.message import OutboxMessage, StoredBody
from mtaq.model.parking import Postponed
from mtaq.model.records import replace
from mtaq.model.stored_key import StoredKey, get_origin_store_id, is_mtaq_key, parse_key
from mtaq.protocols.mime.headers import body_start
from mtaq.storage.content.lifetime import find_referenced_names, make_done_note, make_open_note, make_result_note
from mtaq.storage.content.notes import NoteUpdate, NoteWriter
from mtaq.storage.content.store import MessageStore
from mtaq.storage.journal.claimed import ClaimedMessage
from mtaq.telemetry.event_types import STORE_LOST
from mtaq.telemetry.events import EventLog
from mtaq.templating.render import list_attachment_keys, render_message_async

#: A message fails after this many attempts with missing or corrupt content.
MAX_LOST_ATTEMPTS = 3
#: Maximum bytes of templates and attachments loaded into memory per message.
MAX_LOADED_BYTES = 50_000_000
#: How long the result of opening a body also applies to its other recipients.
SHARE_BODY_S = 0.2


def needs_store(message: OutboxMessage) -> bool:
    """Return whether any of the message's content is in the message store."""
    return message.key is not None or (message.template is not None and bool(list_attachment_keys(message.template)))


class ContentLoader:
    """The delivery worker's interface to the message store; *store* is ``None`` if none is configured."""

    def __init__(
        self, store: MessageStore | None, options: StorageOptions, *, events: EventLog, clock: Callable[[], datetime]
    ) -> None:
        self._store = store
        self._events = events
        self._options = options
        self._clock = clock
        self._offload_enabled = store is not None and options.storage_policy in ("out", "all")
        self._note_writer = None if store is None or options.storage_policy == "none" else NoteWriter(store)
        self._has_size_limit = options.storage_max_size is not None
        self._shared_bodies: dict[StoredKey, asyncio.Future[StoredBody]] = {}

    def needs_notes(self, claimed: ClaimedMessage) -> bool:
        """Return whether a message gets delivery notes; see ``mtaq.storage.content.lifetime``."""
        if self._note_writer is None or not (self._has_size_limit or claimed.message.keep_content):
            return False
        return REPLACED_KEY_HEADER.name in claimed.delivery.headers or needs_store(claimed.message)

    async def note_open(self, claimed: ClaimedMessage) -> None:
        """Protect the stored content of a message, which no scan can see while a worker has it."""
        names = _list_stored_names(claimed)
        if claimed.message.keep_content:
            await self._update_notes([make_result_note(name) for name in names], [])
        else:
            await self._update_notes([make_open_note(name, claimed.identity.id) for name in names], [])

    async def note_finished(self, claimed: ClaimedMessage, key: StoredKey | None) -> None:
        """Record that a message has its final outcome. *key* is the one that it arrived with."""
        message_id = claimed.message.message_id or claimed.identity.id
        replaced_key = REPLACED_KEY_HEADER.read(claimed.delivery.headers)
        keys = [key, parse_key(replaced_key) if replaced_key and is_mtaq_key(replaced_key) else None]
        done_notes = [make_done_note(key, message_id) for key in keys if key is not None and key.copies]
        open_notes = [make_open_note(name, claimed.identity.id) for name in _list_stored_names(claimed)]
        if self._has_size_limit:
            await self._update_notes(done_notes, open_notes)

    async def _update_notes(self, new_notes: list[str], old_notes: list[str]) -> None:
        assert self._note_writer is not None
        if new_notes or old_notes:
            await self._note_writer.update(NoteUpdate(new_notes, old_notes))

    async def load(self, message: OutboxMessage, fallback_id: str) -> OutboxMessage:
        """Prepare a message for sending when its content or template is in the message store.

        Args:
            fallback_id: The ID for a templated message without ``message-id``.

        Raises:
            BadMessage: No store is configured, or the template cannot be rendered.
            StoreError: The store is unavailable or, for ``ContentLost``, the content is missing.
        """
        try:
            if self._store is None:
                problem = "the content is in a message store, but storage-address is not set"
                if message.key is not None and get_origin_store_id(message.key.name):
                    raise StoreUnavailable(problem)  # another mtaq process has a store, so this one is misconfigured
                raise BadMessage(problem)
            if message.template is not None:
                return await self._render_template(self._store, message, fallback_id)
            key = message.key
            assert key is not None
            if message.content:
                if key.size_bytes is None:
                    raise BadMessage(
                        "mime-header: allowed only with content that mtaq stored itself; use the 'headers' property "
                        "instead"
                    )
                open_body = self._open_shared_body(self._store, key) if key.copies > 1 else self._store.open_body(key)
                return replace(message, stored=await open_body)
            header, key = await self._store.read_header(key)
            if not header:
                raise BadMessage(f"key: {key.name} in the message store is empty or has no header section")
            return replace(message, content=header, key=key, stored=self._store.body(key))
        except StoreError as error:
            if not isinstance(error, ContentLost):
                self._events.write(STORE_LOST, message_id=message.message_id, reason=str(error))
            raise

    def classify_load_error(self, error: StoreError) -> AttemptResult | Postponed:
        """Return a failed attempt if ``load`` found the content missing, and a postponement during an outage."""
        if isinstance(error, ContentLost):
            return result_from_store_error(error)
        return Postponed(self._options.storage_reschedule, "storage")

    async def load_for_dsn(self, message: OutboxMessage, fallback_id: str, max_bytes: int) -> OutboxMessage:
        """Return the message with its headers in memory, and with its body too if the total is within *max_bytes*.

        A DSN never waits for the store: content that cannot be read is left out.
        """
        with contextlib.suppress(BadMessage, StoreError):
            if message.stored is None and needs_store(message) and (message.key is not None or not message.content):
                message = await self.load(message, fallback_id)  # it ended without an attempt, or before a crash
            if message.stored is not None and message.size_bytes <= max_bytes:
                return replace(message, content=await message.stored.read(message.content), key=None, stored=None)
        return message

    def _open_shared_body(self, store: MessageStore, key: StoredKey) -> asyncio.Future[StoredBody]:
        """Open a body once for all of its recipients that arrive together."""
        body = self._shared_bodies.get(key)
        if body is None:
            body = self._shared_bodies[key] = asyncio.ensure_future(store.open_body(key))
            body.add_done_callback(lambda _: body.get_loop().call_later(SHARE_BODY_S, self._shared_bodies.pop, key))
        return body if body.done() else asyncio.shield(body)

    async def _render_template(self, store: MessageStore, message: OutboxMessage, fallback_id: str) -> OutboxMessage:
        template, files = message.template, {}
        if message.key is not None:
            template = message.content + await _read_object(store, message.key)
            message = replace(message, content=template, template=template, key=None)
        elif template is not None:
            remaining_bytes = MAX_LOADED_BYTES
            for key_text in list_attachment_keys(template):
                try:
                    files[key_text] = await _read_object(store, parse_key(key_text), remaining_bytes)
                except ValueError as error:
                    raise BadMessage(f"mime.attachments: {error}") from error
                remaining_bytes -= len(files[key_text])
        return await render_message_async(
            message, MAX_LOADED_BYTES, now=self._clock(), message_id=fallback_id, fetch=files.__getitem__
        )

    def classify_storage_error(self, result: AttemptResult, message: OutboxMessage) -> AttemptResult:
        """Decide whether a storage failure is retried or permanent."""
        if result.result != "error":
            return replace(result, retry_after_s=self._options.storage_reschedule)
        results = message.properties.get("results") or ()
        lost_count = sum(
            isinstance(item, Mapping) and item.get("state") == "storage" and item.get("result") == "error"
            for item in results
        )
        return replace(result, final=True, code=554, status="5.3.0") if lost_count + 1 >= MAX_LOST_ATTEMPTS else result

    async def offload(self, message: OutboxMessage) -> str | None:
        """Move the content of a large deferred message to the store, if possible; return its key."""
        content = message.content
        if (
            not self._offload_enabled
            or "key" in message.properties
            or message.key is not None
            or message.template is not None
            or self._store is None
        ):
            return None
        if len(content) > self._options.storage_threshold:
            with contextlib.suppress(StoreError):
                return str(await self._store.put(content, header_bytes=body_start(content), copies=1))
        return None


def _list_stored_names(claimed: ClaimedMessage) -> list[str]:
    """Return the names of mtaq's objects that a message refers to, as its content or as attachments."""
    if claimed.stored_names is None:
        claimed.stored_names = [
            name for name in find_referenced_names(claimed.delivery.body) if get_origin_store_id(name)
        ]
    return claimed.stored_names


async def _read_object(store: MessageStore, key: StoredKey, max_bytes: int = MAX_LOADED_BYTES) -> bytes:
    """Read a whole object into memory.

    Raises:
        BadMessage: The object is too large.
    """
    blocks, size_bytes = [], 0
    async for block in store.stream(key):
        size_bytes += len(block)
        if size_bytes > max_bytes:
            raise BadMessage(
                f"the message uses more than {MAX_LOADED_BYTES // 1_000_000} MB of stored templates and attachments"
            )
        blocks.append(block)
    return b"".join(blocks)
