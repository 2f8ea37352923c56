"""A message's JSON properties and the raw content in them, whether it is inline or in the message store."""

from __future__ import annotations

import logging
import weakref
from collections.abc import AsyncIterator, Iterator, Mapping, MutableMapping
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

import orjson

from mtaq.model.codec import (
    CONTENT_PROPERTIES,
    STORED_PROPERTIES,
    decode_content,
    encode_content,
    get_stored_header,
    is_stored,
    set_inline_content,
)
from mtaq.model.errors import BadMessage, StoreError
from mtaq.model.stored_key import StoredKey, is_mtaq_key, parse_key
from mtaq.protocols.mime.edit import edit_headers
from mtaq.storage.content.offload import store_content
from mtaq.storage.content.store import MessageStore

if TYPE_CHECKING:
    from mtaq.protocols.mime.editor import BodyEditor

#: Edited content that is smaller stays in the JSON, where it costs less than a stored object.
_MIN_STORED_BYTES = 8 << 10
_HEADER_SUMMARY_NAMES = ("from", "to", "cc", "subject", "date", "message-id", "headers")
_CONTENT_NAMES = frozenset((*CONTENT_PROPERTIES, *STORED_PROPERTIES, "extracted", "size"))

#: The messages that this thread or task could not read completely.
UNREAD_MESSAGES: ContextVar[tuple[weakref.ref[Any], ...]] = ContextVar("unread_messages", default=())

_log = logging.getLogger("mtaq.client")


class MessageContent(MutableMapping[str, Any]):
    """A mutable mapping of JSON properties, with access to the content that they hold or refer to.

    Edits of the body are collected in a ``BodyEditor``, and are written to the properties when those are next used.
    """

    #: Holds content that is not inline in the JSON.
    store: MessageStore | None = None

    _json: dict[str, Any]
    #: The properties that the script has assigned since it last read or published the mail; ``mime`` is any content.
    _unused_edits: frozenset[str] = frozenset()
    _editor: BodyEditor | None = None
    _editor_source: list[Any] | None = None  # the content properties that the editor matches
    _true_extracted: dict[str, Any] | None = None  # ``extracted`` without any changes that the script makes to it
    _was_read_from_store = False
    _was_edited = False
    #: Names the first parser limit that hid something which the script asked for; empty if there was none.
    _unread_reason: str = ""
    _stored_copy: tuple[object, dict[str, Any]] | None = None  # inline content, and the properties that replace it

    @property
    def _properties(self) -> dict[str, Any]:
        """The properties, including all edits."""
        editor = self._editor
        if editor is not None and editor.is_changed:
            editor.is_changed, self._was_edited = False, True
            self._replace_content(content := editor.to_bytes())
            self._editor_source = self._get_content_values()
            self._refresh_extracted(content, has_new_body=True)
        return self._json

    def __getitem__(self, name: str) -> Any:
        properties = self._properties
        if name == "extracted":
            self._remember_extracted()
        self._record_read(name)
        return properties[name]

    def __setitem__(self, name: str, value: Any) -> None:
        properties = self._properties
        if name == "extracted":
            self._remember_extracted()
        properties[name] = value
        self._record_edit(name)

    def __delitem__(self, name: str) -> None:
        del self._properties[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._properties)

    def __len__(self) -> int:
        return len(self._properties)

    # Reading.

    def _record_read(self, name: str = "mime") -> None:
        """Record a read of the property *name*. Merely logging an ID or an address does not use the edits."""
        if self._unused_edits and (name in self._unused_edits or name in _CONTENT_NAMES):
            self._unused_edits = frozenset()

    def _record_edit(self, name: str = "mime") -> None:
        """Record an edit, even one that changed nothing in this mail. Call it last, because edits also read."""
        self._unused_edits |= {name}

    def blocks(self) -> Iterator[bytes]:
        """Yield the raw content in chunks, so that a large message in the store is never in memory as a whole.

        It blocks while it reads; in async code, use ``stream``.

        Raises:
            BadMessage: The content is missing or cannot be decoded.
            StoreError: The store cannot be read. For corrupt content, this is raised in place of the last chunk.
        """
        stored_content = self._get_stored_content()
        if stored_content is None:
            yield decode_content(self._properties)
        else:
            header, store, key = stored_content
            if header:
                yield header
            yield from store.iter_blocks(key)

    async def stream(self) -> AsyncIterator[bytes]:
        """Yield the raw content in chunks, for ``async for``. This is the async version of ``blocks``."""
        stored_content = self._get_stored_content()
        if stored_content is None:
            yield decode_content(self._properties)
            return
        header, store, key = stored_content
        if header:
            yield header
        async for block in store.stream(key):
            yield block

    def _get_stored_content(self) -> tuple[bytes, MessageStore, StoredKey] | None:
        """Return the headers, store and key of stored content, or ``None`` if the content is inline."""
        self._record_read()
        properties = self._properties
        if not is_stored(properties):
            return None
        if self.store is None:
            problem = "its content is in the message store; set MTAQ_STORAGE_ADDRESS, or connect(…, storage=…)"
            raise BadMessage(problem)
        header = get_stored_header(properties)
        try:
            key = parse_key(str(properties["key"]))
        except ValueError as error:
            raise BadMessage(f"key: {error}") from error
        self._was_read_from_store = True
        return header or b"", self.store, key if header is not None else key._replace(header_bytes=0)

    def _read_header(self) -> bytes:
        """Return the headers, possibly followed by the body, without reading the message store if possible."""
        self._record_read()
        if self._editor is not None and self._editor.is_changed:
            return self._editor.root.header
        header = get_stored_header(self._json) if is_stored(self._json) else None
        return b"".join(self.blocks()) if header is None else header

    def _get_editor(self) -> BodyEditor:
        from mtaq.protocols.mime.editor import BodyEditor  # slow to import, and many scripts never read the body

        self._record_read()
        if self._editor is None or self._editor_source != self._get_content_values():
            self._editor, self._editor_source = BodyEditor(b"".join(self.blocks())), self._get_content_values()
        return self._editor

    def _record_limit(self, request: str, limit: str) -> None:
        """Record that *limit*, unless it is empty, hid some of what the script asked for with *request*."""
        if limit and not self._unread_reason:
            UNREAD_MESSAGES.set((*(each for each in UNREAD_MESSAGES.get() if each() is not None), weakref.ref(self)))
            self._unread_reason = (
                f"The script used message.{request}, but mtaq could not read all of the mail: it has {limit}"
            )

    def _get_content_values(self) -> list[Any]:
        return [self._json.get(name) for name in (*CONTENT_PROPERTIES, *STORED_PROPERTIES)]

    # Writing.

    def _replace_content(self, content: bytes) -> None:
        properties = self._json
        name, value = encode_content(content)
        has_store_key = is_stored(properties) or is_mtaq_key(properties.get("key"))  # and not a custom property
        for old_name in (*CONTENT_PROPERTIES, *(STORED_PROPERTIES if has_store_key else ())):
            properties.pop(old_name, None)
        properties[name] = value
        if "size" in properties:
            properties["size"] = len(content)

    def _edit_header(self, edits: Mapping[str, Any], *, changes_body: bool) -> None:
        """Apply *edits* (see ``edit_headers``) to the content. A stored body stays where it is.

        Args:
            changes_body: Whether the edits change how the body is decoded.
        """
        smtputf8 = self._json.get("smtputf8") is True

        def edit(content: bytes) -> bytes:
            try:
                return edit_headers(content, edits)
            except BadMessage:  # raw UTF-8 is the last resort, for international addresses
                return edit_headers(content, edits, smtputf8=smtputf8)

        properties = self._properties if changes_body else self._json
        editor = self._editor if self._editor_source == self._get_content_values() and not changes_body else None
        if editor is not None:
            editor.root.header = edit(editor.root.header)
            if editor.is_changed:
                return
        old_content = self._read_header()
        content, self._was_edited = edit(old_content), True
        if is_stored(properties) and get_stored_header(properties) is not None:
            set_inline_content(properties, content)
            if isinstance(properties.get("size"), int):
                properties["size"] += len(content) - len(old_content)
        else:
            self._replace_content(content)
        self._editor, self._editor_source = editor, self._get_content_values()
        self._refresh_extracted(content, has_new_body=False)

    def _move_back_to_store(self, properties: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return *properties* with the content in the message store, if it came from there and was changed. Blocks.

        The object is named after its content, so recipients whose copies were changed in the same way share it.
        """
        content = properties.get("mime") or properties.get("mime-base64")
        if (
            self.store is None
            or "key" in properties
            or not isinstance(content, str)
            or len(content) < _MIN_STORED_BYTES
        ):
            return properties
        if self._stored_copy is None or self._stored_copy[0] is not content:
            inline_content = {name: properties.get(name) for name in CONTENT_PROPERTIES}
            try:
                self._stored_copy = content, store_content(inline_content, self.store)
            except (StoreError, BadMessage) as error:  # the script may have read-only access
                _log.warning("%r: cannot store the edited content, so it stays in the queue: %s", self, error)
                return properties
        other_properties = {name: value for name, value in properties.items() if name not in CONTENT_PROPERTIES}
        return other_properties | self._stored_copy[1]

    # The ``extracted`` property.

    def _remember_extracted(self) -> None:
        extracted = self._json.get("extracted")
        if self._true_extracted is None:
            self._true_extracted = orjson.loads(orjson.dumps(extracted)) if isinstance(extracted, dict) else {}

    def _refresh_extracted(self, content: bytes, *, has_new_body: bool) -> None:
        from mtaq.protocols.mime.describe import BODY_PROPERTIES
        from mtaq.protocols.mime.extract import extract_shared_fields

        extracted = self._json.get("extracted")
        if isinstance(extracted, dict) and "headers" in extracted:
            is_full = has_new_body and "attachments" in extracted
            fields = extract_shared_fields(content, "", full=is_full)
            names = (*_HEADER_SUMMARY_NAMES, *(BODY_PROPERTIES if is_full else ()))
            self._update_extracted({name: fields.get(name) for name in names})

    def _update_extracted(self, fields: Mapping[str, Any]) -> None:
        """Record new values in ``extracted``; ``None`` removes a field."""
        extracted = self._json.get("extracted")
        if not isinstance(extracted, dict):
            return
        self._remember_extracted()
        assert self._true_extracted is not None
        for name, value in fields.items():
            if self._true_extracted.get(name) != value:
                self._true_extracted[name], extracted[name] = orjson.loads(orjson.dumps(value)), value
                if value is None:
                    del extracted[name]

    def _find_extracted_changes(self) -> list[str]:
        """Return the fields of ``extracted`` that describe the mail, and that the script has assigned."""
        extracted, true_extracted = self._json.get("extracted"), self._true_extracted
        if not true_extracted or not isinstance(extracted, dict):
            return []
        names = (*_HEADER_SUMMARY_NAMES, "envelope", "recipient", "text", "html", "attachments")
        return [name for name in names if name in extracted and extracted[name] != true_extracted.get(name)]
