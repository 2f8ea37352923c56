"""A consumed message as a script sees it: a mapping of JSON properties, plus typed accessors.

Failure handling is in ``mtaq.client.consumption``.
"""

from __future__ import annotations

import email
import email.policy
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, MutableMapping
from email.message import EmailMessage
from types import TracebackType
from typing import Any, Self

from mtaq.model.codec import (
    CONTENT_PROPERTIES,
    STORED_PROPERTIES,
    decode_content,
    encode_content,
    get_stored_header,
    is_stored,
)
from mtaq.model.errors import BadMessage
from mtaq.model.queue_message import SCRIPT_HEADER, TRACE_HEADER, QueueDelivery
from mtaq.model.stored_key import StoredKey, parse_key
from mtaq.store.content import MessageStore

#: Headers set on a message that is republished after a failure.
TRIES_HEADER = "tries"  #: how many times its consumer has failed
ORIGIN_HEADER = "origin"  #: AMQP message_id of the first copy
REDELIVERED_HEADER = "redelivered"  #: an earlier copy may have been acted on
DUE_HEADER = "due"  #: retry time, in Unix milliseconds
RETRY_HEADERS = frozenset((TRIES_HEADER, ORIGIN_HEADER, REDELIVERED_HEADER, DUE_HEADER))

_NAMESPACE = uuid.uuid5(uuid.NAMESPACE_URL, "urn:mtaq:republished")

#: Called with the exception raised in a message's block; returns whether to suppress it.
FailureHandler = Callable[["Message", Exception], Awaitable[bool]]


class Message(MutableMapping[str, Any]):
    """A consumed message: a mutable mapping of its JSON properties.

    ``async with message:`` acknowledges it when the block ends. If the block raises, the message is retried, and
    dead-lettered after the last try (see ``Queues.consume``). Use ``ack`` and ``requeue`` for manual control; only the
    first such call has an effect.
    """

    def __init__(self, consumed: QueueDelivery, properties: dict[str, Any], failed: FailureHandler) -> None:
        self.consumed = consumed
        self._properties = properties
        self._on_failure = failed
        self._settled = False
        self._publish_count = 0
        self.was_handed_out = False  #: already processed by this script in a batch that failed
        self._received_ms = int(time.time() * 1000)
        self.store: MessageStore | None = None  #: holds content that is not inline in the JSON

    def __getitem__(self, name: str) -> Any:
        return self._properties[name]

    def __setitem__(self, name: str, value: Any) -> None:
        self._properties[name] = value

    def __delitem__(self, name: str) -> None:
        del self._properties[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._properties)

    def __len__(self) -> int:
        return len(self._properties)

    def __repr__(self) -> str:
        return f"<Message {self.get('message-id', '')} for {self.recipient} from queue {self.queue}>"

    @property
    def envelope(self) -> str:
        """The envelope sender; empty for the null sender."""
        return str(self.get("envelope") or "")

    @property
    def recipient(self) -> str:
        """The envelope recipient."""
        return str(self.get("recipient") or "")

    @property
    def content(self) -> bytes:
        """The raw headers and body. Assign to replace the content.

        Fetching from the message store blocks the event loop; use ``stream`` for large content.

        Raises:
            BadMessage: The content is missing or cannot be decoded.
            StoreError: The content cannot be read from the message store.
        """
        return b"".join(self.blocks())

    @content.setter
    def content(self, content: bytes) -> None:
        for name in (*CONTENT_PROPERTIES, *STORED_PROPERTIES):
            self._properties.pop(name, None)
        name, value = encode_content(content)
        self._properties[name] = value
        if "size" in self._properties:
            self._properties["size"] = len(content)

    def blocks(self) -> Iterator[bytes]:
        """Yield the content in chunks, synchronously. Raises the same exceptions as ``content``.

        Corrupt content raises an error instead of yielding the last chunk.
        """
        stored = self._stored_content()
        if stored is None:
            yield decode_content(self._properties)
        else:
            header, store, key = stored
            if header:
                yield header
            yield from store.iter_blocks(key)

    async def stream(self) -> AsyncIterator[bytes]:
        """Yield the content in chunks; the async version of ``blocks``."""
        stored = self._stored_content()
        if stored is None:
            yield decode_content(self._properties)
            return
        header, store, key = stored
        if header:
            yield header
        async for block in store.stream(key):
            yield block

    def _stored_content(self) -> tuple[bytes, MessageStore, StoredKey] | None:
        """Return the headers, store and key of stored content, or ``None`` if the content is inline."""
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
        return header or b"", self.store, key if header is not None else key._replace(header_bytes=0)

    def email(self) -> EmailMessage:
        """Parse the content. To apply changes, assign ``message.content = parsed.as_bytes()``.

        Raises:
            BadMessage: The content is missing or cannot be decoded.
        """
        return email.message_from_bytes(self.content, policy=email.policy.SMTP)

    @property
    def queue(self) -> str:
        """The name of the queue the message was consumed from."""
        return self.consumed.queue

    @property
    def redelivered(self) -> bool:
        """Whether a consumer may already have processed this message or an earlier copy."""
        headers = self.consumed.headers
        return (
            self.consumed.redelivered
            or self.was_handed_out
            or headers.get(REDELIVERED_HEADER) is True
            or self.tries > 0
        )

    @property
    def tries(self) -> int:
        """The number of times a consumer has failed on this message."""
        tries = self.consumed.headers.get(TRIES_HEADER, 0)
        return tries if isinstance(tries, int) else 0

    @property
    def origin(self) -> str:
        """The AMQP message_id of the first copy; empty if the publisher set none."""
        return str(self.consumed.headers.get(ORIGIN_HEADER) or self.consumed.publish_id)

    @property
    def trace(self) -> dict[str, str | int | bool]:
        """The tracing headers to propagate on publish. Excludes broker headers such as ``x-death``."""
        headers = self.consumed.headers
        return {name: headers[name] for name in (TRACE_HEADER,) if name in headers}

    @property
    def times(self) -> str:
        """The ``SCRIPT_HEADER`` value: the time the first script received the message, and the current time."""
        received_ms = str(self.consumed.headers.get(SCRIPT_HEADER) or self._received_ms).partition("-")[0]
        return f"{received_ms}-{int(time.time() * 1000)}"

    @property
    def is_settled(self) -> bool:
        """Whether the message has been acknowledged or requeued."""
        return self._settled

    def ack(self) -> None:
        """Acknowledge the message, removing it from the queue."""
        if not self._settled:
            self._settled = True
            self.consumed.ack()

    def requeue(self) -> None:
        """Return the message to its queue for redelivery."""
        if not self._settled:
            self._settled = True
            self.consumed.requeue()

    def next_message_id(self, queue: str) -> str | None:
        """Return the AMQP message_id for the next publish of this message, or ``None`` to generate one.

        The ID is derived from the origin, queue and sequence number, so a script that crashes between publish and ack
        gives the duplicate the same ID.
        """
        self._publish_count += 1
        return self.derived_id(queue, str(self._publish_count))

    def derived_id(self, queue: str, purpose: str) -> str | None:
        """Return an AMQP message_id derived from ``origin``, or ``None`` if the origin is unknown."""
        return str(uuid.uuid5(_NAMESPACE, f"{self.origin}\n{queue}\n{purpose}")) if self.origin else None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        if error is None:
            self.ack()
        elif not isinstance(error, Exception):  # cancelled, interrupted: not the message's fault
            self.requeue()
        elif not self._settled:
            return await self._on_failure(self, error)
        return False
