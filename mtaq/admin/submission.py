"""Queue a message from the HTTP API for one or more recipients, in the outbox or for the inbox script."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import orjson

from mtaq.admin.history import record_injections
from mtaq.admin.inject import Injection, encode_copy, is_large, open_store_for_writing
from mtaq.broker.port import Broker
from mtaq.config import Settings
from mtaq.mime.edit import edit_headers
from mtaq.mime.extract import extract_shared_fields
from mtaq.mime.headers import find_special_headers
from mtaq.mime.received import build_missing_headers
from mtaq.model.address import address_parts
from mtaq.model.codec import encode_content, get_inline_content, is_stored, set_inline_content
from mtaq.model.copies import add_envelope, fingerprint_content
from mtaq.model.errors import BadMessage, BrokerUnavailable
from mtaq.model.identity import recipient_id
from mtaq.model.outbox import parse_outbox_properties
from mtaq.model.queue_message import QueueMessage
from mtaq.model.times import format_time, utc_now
from mtaq.receive.publish import publish_all
from mtaq.smtp.grammar import to_a_label_domain
from mtaq.store.offload import offload_content
from mtaq.templating.render import list_attachment_keys, render_message

#: The most that the copies of one message may add to the broker.
MAX_TOTAL_BYTES = 256 << 20

Properties = dict[str, Any]


def get_submission_queue(settings: Settings) -> str:
    """Return the queue for mail from the API and the console."""
    inbox = settings.queues.rabbitmq_inbox if settings.console.www_inject_queue == "inbox" else None
    return inbox or settings.queues.rabbitmq_outbox


class ApiSubmission:
    """One copy of a validated message for each recipient.

    Args:
        first: The copy for the first recipient.
        client: The ``http`` property for the inbox script.

    Attributes:
        message_ids: In the order of *recipients*.
    """

    def __init__(
        self, first: Injection, recipients: Sequence[str], client: Mapping[str, Any], settings: Settings
    ) -> None:
        self._first = first
        self._recipients = recipients
        self._client = client
        self._settings = settings
        self._queue = get_submission_queue(settings)
        self._is_for_script = self._queue != settings.queues.rabbitmq_outbox
        self._transaction_id = first.copy_id.rpartition(".")[0]
        self._copy_ids = [recipient_id(self._transaction_id, number) for number in range(1, len(recipients) + 1)]
        has_custom_id = first.message_id != first.copy_id
        self.message_ids = [first.message_id] * len(recipients) if has_custom_id else self._copy_ids
        #: Each distinct content, with the positions of the recipients that get it.
        self._contents: list[tuple[Properties, Sequence[int]]] = []

    def prepare(self) -> None:
        """Complete the content. This call blocks.

        Raises:
            BadMessage: A template cannot be rendered for the script, or the copies are too large.
        """
        properties, positions = orjson.loads(self._first.queue_message.body), range(len(self._recipients))
        if not self._is_for_script or parse_outbox_properties(dict(properties)).template is None:
            self._contents = [(self._complete(properties), positions)]
            return
        # The script must see the mail that will be sent.
        total_bytes = 0
        for position in positions:
            rendered = self._complete(_render(self._address(properties, position)))
            total_bytes += rendered["size"]
            self._check_total_size(total_bytes)
            self._contents.append((rendered, [position]))

    async def publish(self, broker: Broker, owner: str) -> None:
        """Publish all copies and wait for the confirms. *owner* is as for ``inject_message``.

        Raises:
            BadMessage: The copies are too large; nothing was published.
            BrokerError: The broker did not confirm every copy; it may have accepted some.
        """
        await self._store_large_contents()
        injected_at = utc_now()  # before any delivery event
        await publish_all(broker, self._encode_copies())
        copies = (
            (self._address(properties, position), self._copy_ids[position])
            for properties, positions in self._contents
            for position in positions
        )
        await asyncio.to_thread(record_injections, self._settings, copies, self._queue, owner, injected_at)

    def _complete(self, properties: Properties) -> Properties:
        """Remove ``Bcc``, and add the missing headers and, for the script, the properties of received mail."""
        content = b"" if isinstance(properties.get("mime"), dict) else get_inline_content(properties)
        if content:
            if not {b"bcc", b"resent-bcc"}.isdisjoint(find_special_headers(content)):
                content = edit_headers(content, {"remove": ["Bcc", "Resent-Bcc"]})
            content = _build_missing_headers(content, properties, self._transaction_id) + content
            set_inline_content(properties, content)
        if not self._is_for_script:
            return properties
        options = self._settings.reception
        properties.pop("extracted", None)
        if options.smtp_parse != "none":
            parse_body = options.smtp_parse == "full" and not is_stored(properties)
            properties["extracted"] = extract_shared_fields(content, properties["envelope"], full=parse_body)
        defaults = {"body": "7bit", "size": len(content), "hostname": options.smtp_hostname or ""}
        size = {} if is_stored(properties) else {"size": len(content)}
        return defaults | properties | size | {"received": format_time(utc_now()), "http": dict(self._client)}

    def _address(self, properties: Properties, position: int) -> Properties:
        recipient = self._recipients[position]
        copy = properties | {"recipient": recipient, "message-id": self.message_ids[position]}
        if self._is_for_script and isinstance(copy.get("extracted"), dict):
            copy["extracted"] = copy["extracted"] | {"recipient": address_parts(recipient)}
        return copy

    async def _store_large_contents(self) -> None:
        for index, (properties, positions) in enumerate(self._contents):
            size_bytes = len(orjson.dumps(properties))
            total_bytes = size_bytes * len(positions)
            must_store = is_large(size_bytes, self._settings) or total_bytes > MAX_TOTAL_BYTES
            if must_store or total_bytes > self._settings.storage.inbound_total_threshold:
                with contextlib.nullcontext() if must_store else contextlib.suppress(BrokerUnavailable):
                    async with open_store_for_writing(self._settings) as store:
                        if store is not None:
                            properties = await offload_content(properties, store, copies=len(positions))
                self._contents[index] = properties, positions
                self._check_total_size(len(orjson.dumps(properties)) * len(positions))

    def _check_total_size(self, total_bytes: int) -> None:
        if total_bytes > MAX_TOTAL_BYTES and len(self._recipients) > 1:
            raise BadMessage(f"recipients: the copies total over {MAX_TOTAL_BYTES >> 20} MB; use several requests")

    def _encode_copies(self) -> Iterator[tuple[str, QueueMessage]]:
        priority = self._first.queue_message.priority
        for properties, positions in self._contents:
            fingerprint = fingerprint_content(properties)
            for position in positions:
                copy, copy_id = self._address(properties, position), self._copy_ids[position]
                checksum = add_envelope(fingerprint, copy["envelope"], copy["recipient"])
                yield self._queue, encode_copy(copy, copy_id, checksum, priority, is_received=self._is_for_script)


def _build_missing_headers(content: bytes, properties: Properties, transaction_id: str) -> bytes:
    """Return ``Date`` and ``Message-ID``, unless the content has them or the ``headers`` property adds them."""
    edits = properties.get("headers") or {}
    added_names = [name for action in ("prepend", "append", "replace") for name in edits.get(action) or ()]
    names = [*find_special_headers(content), *(name.lower().encode() for name in added_names)]
    domain = "localhost"
    with contextlib.suppress(ValueError):
        domain = to_a_label_domain(address_parts(properties["envelope"] or properties["recipient"])["domain"]) or domain
    headers = build_missing_headers(content, names, now=utc_now(), message_id=f"{transaction_id}@{domain}")
    return b"".join(headers.values())


def _render(properties: Properties) -> Properties:
    """Return a message with its template replaced by the rendered content."""
    message = parse_outbox_properties(properties)
    if message.key is not None or list_attachment_keys(message.template or b""):
        raise BadMessage("mime: with www-inject-queue set to inbox, a template cannot refer to the message store")
    message = render_message(message, now=utc_now())
    result = {name: value for name, value in message.properties.items() if name not in ("data", "inlinecss")}
    return result | dict([encode_content(message.content)]) | ({"smtputf8": True} if message.smtputf8 else {})
