"""Queue a message from the HTTP API or ``mtaq inject``, with a copy for each recipient and for ``smtp-archive``."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, cast

import orjson

from mtaq.admin.history import record_injections
from mtaq.admin.inject import Injection, encode_copy, inject_message, is_large, open_store_for_writing, store_if_large
from mtaq.broker.port import Broker
from mtaq.broker.setup import broker_max_bytes
from mtaq.config import Settings
from mtaq.deliver.contents import MAX_LOADED_BYTES, needs_store
from mtaq.model.address import Address, address_parts
from mtaq.model.codec import encode_content, get_inline_content, is_stored, set_inline_content
from mtaq.model.copies import add_envelope, compute_checksum, derive_copy_id, fingerprint_content
from mtaq.model.errors import BadMessage, BrokerUnavailable, TooLarge
from mtaq.model.identity import recipient_id
from mtaq.model.outbox import decode_outbox, parse_outbox_properties
from mtaq.model.queue_message import QueueMessage
from mtaq.model.script_decision import FIRST_PROPERTY, TRANSACTION_PROPERTY, without_decision
from mtaq.model.stored_key import StoredKey, parse_key
from mtaq.model.times import format_time, utc_now
from mtaq.protocols.mime.edit import edit_headers
from mtaq.protocols.mime.extract import extract_shared_fields
from mtaq.protocols.mime.headers import find_special_headers
from mtaq.protocols.mime.received import build_missing_headers
from mtaq.protocols.smtp.grammar import parse_mailbox, to_a_label_domain
from mtaq.receive.publish import publish_all
from mtaq.storage.content.offload import offload_content
from mtaq.storage.content.store import MessageStore
from mtaq.templating.compose import Fetch, has_property, remove_bcc
from mtaq.templating.mailboxes import fold_addresses
from mtaq.templating.render import add_sample_link, check_bcc, is_personalized, render_message

#: The most that the copies of one message may add to the broker. The archive may add as much again.
MAX_TOTAL_BYTES = 256 << 20

Properties = dict[str, Any]


class _Copy(NamedTuple):
    id: str
    message_id: str
    recipient: str
    parent_id: str = ""


class _Content(NamedTuple):
    """A message's properties, and the copies that share them."""

    properties: Properties
    copies: Sequence[_Copy]

    def address(self, copy: _Copy, *, is_received: bool = False) -> Properties:
        """Return the JSON of one copy."""
        properties = self.properties | {"recipient": copy.recipient, "message-id": copy.message_id}
        if is_received:
            transaction_id, _, number = (copy.parent_id or copy.id).rpartition(".")
            properties |= {TRANSACTION_PROPERTY: transaction_id, FIRST_PROPERTY: number == "1"}
        if is_received and isinstance(properties.get("extracted"), dict):
            properties["extracted"] = properties["extracted"] | {"recipient": address_parts(copy.recipient)}
        return properties


def get_submission_queue(settings: Settings) -> str:
    """Return the queue for mail from the API and the console."""
    inbox = settings.queues.rabbitmq_inbox if settings.console.www_inject_queue == "inbox" else None
    return inbox or settings.queues.rabbitmq_outbox


class ApiSubmission:
    """One copy of a validated message for each recipient.

    Args:
        first: The copy for the first recipient.
        client: The ``http`` property for the inbox script and the archive.

    Attributes:
        message_ids: In the order of *recipients*.
    """

    def __init__(
        self, first: Injection, recipients: Sequence[str], client: Mapping[str, Any], settings: Settings
    ) -> None:
        self._first = first
        self._origin = {"http": dict(client)}
        self._settings = settings
        self._queue = get_submission_queue(settings)
        self._is_for_script = self._queue != settings.queues.rabbitmq_outbox
        self._transaction_id = first.copy_id.rpartition(".")[0]
        copy_ids = [recipient_id(self._transaction_id, number) for number in range(1, len(recipients) + 1)]
        has_custom_id = first.message_id != first.copy_id
        self.message_ids = [first.message_id] * len(recipients) if has_custom_id else copy_ids
        self._copies = [_Copy(*fields) for fields in zip(copy_ids, self.message_ids, recipients, strict=True)]
        self._contents: list[_Content] = []

    def prepare(self) -> None:
        """Complete the content. This call blocks.

        Raises:
            BadMessage: ``mime.bcc`` is no recipient, the script's copies cannot be rendered, or they are too large.
        """
        first = resolve_bcc(self._first, fold_addresses(copy.recipient for copy in self._copies))
        content = _Content(orjson.loads(first.queue_message.body), self._copies)
        contents = _render(content) if self._is_for_script else [content]  # the script must see what will be sent
        self._contents = [_Content(self._complete(properties), copies) for properties, copies in contents]

    async def check_size(self) -> None:
        """Raise the errors that ``publish`` would for a message that is too large, without writing anything."""
        settings = self._settings
        contents = await _store_large(self._contents, settings, dry_run=True)
        _check_total_size(contents)
        max_bytes = None if settings.queues.rabbitmq_encoding else broker_max_bytes(settings)
        for content in contents:
            size_bytes = len(orjson.dumps(content.properties))
            if max_bytes is not None and size_bytes > max_bytes:
                raise TooLarge(f"message of {size_bytes} bytes exceeds the broker's limit of {max_bytes}")

    async def publish(self, broker: Broker, owner: str) -> None:
        """Publish all copies and wait for the confirms. *owner* is as for ``inject_message``.

        Raises:
            BadMessage: The copies are too large; nothing was published.
            BrokerError: The broker did not confirm every copy; it may have accepted some.
        """
        settings, priority = self._settings, self._first.queue_message.priority
        self._contents = contents = await _store_large(self._contents, settings)
        _check_total_size(contents)
        await _archive(broker, settings, contents, self._queue, priority, self._origin)
        await _publish(broker, settings, contents, self._queue, priority, owner)

    def _complete(self, properties: Properties) -> Properties:
        """Remove ``Bcc``, and add the missing headers and, for the script, the properties of received mail."""
        content = _get_raw_content(properties)
        if content:
            if not {b"bcc", b"resent-bcc"}.isdisjoint(find_special_headers(content)):
                content = edit_headers(content, {"remove": ["Bcc", "Resent-Bcc"]})
            content = _build_missing_headers(content, properties, self._transaction_id) + content
            set_inline_content(properties, content)
        return _to_inbox_format(properties, self._origin, self._settings) if self._is_for_script else properties


def resolve_bcc(injection: Injection, recipients: Container[str]) -> Injection:
    """Remove ``mime.bcc``, whose addresses must all be among *recipients*; see ``check_bcc``.

    Raises:
        BadMessage: One of them is not.
    """
    queue_message = injection.queue_message
    properties = orjson.loads(queue_message.body)
    if not isinstance(mime := properties.get("mime"), dict) or not has_property(mime, "bcc"):
        return injection
    check_bcc(decode_outbox(queue_message.body), recipients, now=utc_now())
    properties["mime"] = remove_bcc(mime)
    queue_message = encode_copy(properties, injection.copy_id, compute_checksum(properties), queue_message.priority)
    return injection._replace(queue_message=queue_message)


async def inject_and_archive(broker: Broker, settings: Settings, injection: Injection) -> None:
    """Like ``inject_message``, but also make the ``smtp-archive`` copy."""
    if settings.reception.smtp_archive is not None:
        queue_message = await store_if_large(injection.queue_message, settings)
        injection = injection._replace(queue_message=queue_message)
        copy = _Copy(injection.copy_id, injection.message_id, injection.recipient)
        contents = [_Content(orjson.loads(queue_message.body), [copy])]
        await _archive(broker, settings, contents, settings.queues.rabbitmq_outbox, queue_message.priority, {})
    await inject_message(broker, settings, injection)


async def _publish(
    broker: Broker, settings: Settings, contents: Sequence[_Content], queue: str, priority: int, owner: str
) -> None:
    """Publish to the outbox or the inbox, and record the copies in the history."""
    injected_at = utc_now()  # before any delivery event
    is_received = queue != settings.queues.rabbitmq_outbox
    await publish_all(broker, _encode_copies(contents, queue, priority, is_received=is_received))
    copies = (
        (content.address(copy, is_received=is_received), copy.id) for content in contents for copy in content.copies
    )
    await asyncio.to_thread(record_injections, settings, copies, queue, owner, injected_at)


def _encode_copies(
    contents: Sequence[_Content], queue: str, priority: int, *, is_received: bool
) -> Iterator[tuple[str, QueueMessage]]:
    for content in contents:
        fingerprint = fingerprint_content(content.properties)
        for copy in content.copies:
            properties = content.address(copy, is_received=is_received)
            checksum = add_envelope(fingerprint, properties["envelope"], properties["recipient"])
            yield (
                queue,
                encode_copy(properties, copy.id, checksum, priority, is_received=is_received, parent_id=copy.parent_id),
            )


async def _archive(
    broker: Broker, settings: Settings, contents: Sequence[_Content], queue: str, priority: int, origin: Properties
) -> None:
    """Publish the ``smtp-archive`` copies of mail that is about to enter *queue*.

    They go first, so that a failure never leaves mail that is sent but not archived.
    """
    archive = settings.reception.smtp_archive
    if archive is None:
        return
    contents = [_Content(without_decision(properties), copies) for properties, copies in contents]
    if queue == settings.queues.rabbitmq_outbox:  # mail for the inbox is already rendered, and in the inbox format
        contents = [rendered for content in contents for rendered in await _render_for_archive(content, settings)]
        if archive.queue is not None:
            contents = await asyncio.to_thread(
                list, (_Content(_to_inbox_format(fields, origin, settings), copies) for fields, copies in contents)
            )
    if archive.address is not None:
        await _publish(broker, settings, list(_readdress(contents, archive.address)), queue, priority, "")
    elif archive.queue is not None:
        contents = [_Content(properties, [*map(_derive_archive_copy, copies)]) for properties, copies in contents]
        await publish_all(broker, _encode_copies(contents, archive.queue, priority, is_received=True))


def _derive_archive_copy(copy: _Copy) -> _Copy:
    return copy._replace(id=derive_copy_id(copy.id, b"archive"), parent_id=copy.id)


def _readdress(contents: Sequence[_Content], address: Address) -> Iterator[_Content]:
    """Yield one copy to *address* of each content that it does not get already."""
    transaction_id = contents[0].copies[0].id.rpartition(".")[0]
    for number, (original, copies) in enumerate(contents, sum(len(content.copies) for content in contents) + 1):
        recipients = sorted(parse_mailbox(copy.recipient, strict=False, smtputf8=True) for copy in copies)
        if address in recipients:
            continue
        # Without `list`, the archive gets no unsubscribe link, and is not suppressed with a list.
        properties = {name: value for name, value in original.items() if name != "list"} | {"dsn": {"notify": "NEVER"}}
        if (key := properties.get("idempotency-key")) is not None:  # one key may cover mail to many recipients
            properties["idempotency-key"] = hashlib.sha256(orjson.dumps([key, *map(str, recipients)])).hexdigest()
        id = recipient_id(transaction_id, number)
        yield _Content(properties, [_Copy(id, id, str(address))])


async def _render_for_archive(content: _Content, settings: Settings) -> list[_Content]:
    """Render a template as delivery will. If that is not possible here, the template itself is archived."""
    if parse_outbox_properties(dict(content.properties)).template is None:
        return [content]
    with contextlib.suppress(BadMessage, BrokerUnavailable, ValueError):
        async with open_store_for_writing(settings) as store:
            fetch = None if store is None else functools.cache(functools.partial(_read_stored, store))
            rendered = await asyncio.to_thread(_render, content, fetch, is_preview=True)
        rendered = await _store_large(rendered, settings)
        _check_total_size(rendered)
        return rendered
    return [content]


def _read_stored(store: MessageStore, key_text: str) -> bytes:
    content = bytearray()
    for block in store.iter_blocks(parse_key(key_text)):
        content += block
        if len(content) > MAX_LOADED_BYTES:
            raise BadMessage("key: too large for a template")
    return bytes(content)


def _render(content: _Content, fetch: Fetch | None = None, *, is_preview: bool = False) -> list[_Content]:
    """Replace a template with the rendered content, once for each distinct result.

    Args:
        is_preview: Whether to use a stand-in for the unsubscribe link.

    Raises:
        BadMessage: The template cannot be rendered, or the results are too large.
    """
    message = parse_outbox_properties(dict(content.properties))
    if message.template is None:
        return [content]
    if fetch is None and needs_store(message):
        raise BadMessage("mime: with www-inject-queue set to inbox, a template cannot refer to the message store")
    is_shared = not is_personalized(message.template) and all(copy.recipient.isascii() for copy in content.copies)
    groups: dict[tuple[bytes, bool], tuple[Properties, list[_Copy]]] = {}
    now, total_bytes = utc_now(), 0
    for copies in [content.copies] if is_shared else [[copy] for copy in content.copies]:
        message = parse_outbox_properties(content.address(copies[0]))
        if message.key is not None and fetch is not None:
            message = replace(message, template=message.content + fetch(str(message.key)), key=None)
        message = render_message(add_sample_link(message) if is_preview else message, now=now, fetch=fetch)
        total_bytes += len(message.content)
        _check_total_bytes(total_bytes, len(content.copies))
        properties = {name: value for name, value in message.properties.items() if name not in ("data", "inlinecss")}
        properties |= dict([encode_content(message.content)]) | ({"smtputf8": True} if message.smtputf8 else {})
        digest = hashlib.sha256(message.content).digest()
        groups.setdefault((digest, message.smtputf8), (properties, []))[1].extend(copies)
    return [_Content(*group) for group in groups.values()]


def _get_raw_content(properties: Properties) -> bytes:
    return b"" if isinstance(properties.get("mime"), dict) else get_inline_content(properties)


def _to_inbox_format(properties: Properties, origin: Properties, settings: Settings) -> Properties:
    """Add the properties of received mail."""
    options, content = settings.reception, _get_raw_content(properties)
    properties = {name: value for name, value in properties.items() if name not in ("extracted", "http")}
    if options.smtp_parse != "none":
        parse_body = options.smtp_parse == "full" and not is_stored(properties)
        properties["extracted"] = extract_shared_fields(content, properties["envelope"], full=parse_body)
    size_bytes = len(content) + (parse_key(properties["key"]).body_bytes if is_stored(properties) else 0)
    defaults = {"body": "7bit", "size": size_bytes, "hostname": options.smtp_hostname or ""}
    size = {} if is_stored(properties) else {"size": size_bytes}
    return defaults | properties | size | {"received": format_time(utc_now())} | origin


class _DryRunStore:
    """Issues keys like a message store, but writes nothing."""

    async def store_id(self) -> str:
        return "0" * 8

    async def put(self, content: bytes, *, copies: int, name: str, checksum: str) -> StoredKey:
        return StoredKey(name, copies, 0, len(content), checksum)


async def _store_large(contents: Sequence[_Content], settings: Settings, *, dry_run: bool = False) -> list[_Content]:
    """Move content to the message store if it is too large, by itself or times its copies."""
    result = []
    for properties, copies in contents:
        size_bytes = len(orjson.dumps(properties))
        total_bytes = size_bytes * len(copies)
        must_store = is_large(size_bytes, settings) or total_bytes > MAX_TOTAL_BYTES
        result.append(_Content(properties, copies))
        if must_store or total_bytes > settings.storage.inbound_total_threshold:
            with contextlib.nullcontext() if must_store else contextlib.suppress(BrokerUnavailable):
                async with open_store_for_writing(settings) as store:
                    if store is not None:
                        target = cast(MessageStore, _DryRunStore()) if dry_run else store
                        result[-1] = _Content(await offload_content(properties, target, copies=len(copies)), copies)
    return result


def _check_total_size(contents: Sequence[_Content]) -> None:
    for properties, copies in contents:
        _check_total_bytes(len(orjson.dumps(properties)) * len(copies), len(copies))


def _check_total_bytes(total_bytes: int, copy_count: int) -> None:
    if total_bytes > MAX_TOTAL_BYTES and copy_count > 1:
        raise BadMessage(f"recipients: the copies total over {MAX_TOTAL_BYTES >> 20} MB; use several requests")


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
