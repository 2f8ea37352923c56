# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""A received message and its inbox JSON.

Header extraction, hooks, pipeline steps and routing all operate on a ``ReceivedMessage``. A step stops processing by
raising ``MessageRejected`` or ``MessageDropped``, which ``receive.intake`` turns into a reply.
"""

from __future__ import annotations

import base64
import codecs
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, Literal, NamedTuple

import orjson

from mtaq.hooks.hook import Hook
from mtaq.model.address import Address, format_address
from mtaq.model.codec import (
    CONTENT_PROPERTIES,
    STORED_PROPERTIES,
    decode_content,
    encode_content,
    get_stored_header,
    stored_properties,
)
from mtaq.model.decision import READ_ONLY_PROPERTIES
from mtaq.model.identity import recipient_id
from mtaq.model.message import ConnectionInfo, SpoolFileInfo, StoredBody
from mtaq.model.reply import Reply
from mtaq.model.script_decision import FIRST_PROPERTY, TRANSACTION_PROPERTY
from mtaq.model.stored_key import StoredKey
from mtaq.model.times import format_time
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive.check_report import CheckReport
from mtaq.receive.policy import PortPolicy

#: Larger content is encoded in chunks, because one emoji makes a Python string use four bytes per character.
_CHUNK_BYTES: Final = 2**20

Stage = Literal["mail", "rcpt", "data", "content", "hook", "check"]
"""The stage at which a message was rejected; ``refused.stage`` in the JSON."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionContext:
    """The session that a transaction belongs to.

    Attributes:
        policy: The listening port's policy.
        hook: The session's hook (``Hook.for_session``), if any.
        spool: The source file, for spooled mail.
    """

    session_id: str
    connection: ConnectionInfo
    hostname: str
    esmtp: bool
    policy: PortPolicy
    hook: Hook | None = None
    spool: SpoolFileInfo | None = None


class MessageRejected(Exception):
    """The message is rejected.

    Attributes:
        reply: The SMTP reply.
        stage: The stage that rejected it.
        reason: A more detailed explanation for the log.
    """

    def __init__(self, reply: Reply, *, stage: Stage, reason: str = "") -> None:
        super().__init__(reason or reply.text)
        self.reply = reply
        self.stage = stage
        self.reason = reason or reply.text


class MessageDropped(Exception):
    """A hook or pipeline step asked to accept and discard the message.

    Attributes:
        hook: The hook's name, without credentials.
        point: ``message`` or ``pipeline``.
    """

    def __init__(self, hook: str, point: str) -> None:
        super().__init__(f"dropped by {hook}")
        self.hook = hook
        self.point = point


class InboxRecipient(NamedTuple):
    """One recipient of a received message.

    Attributes:
        message_id: The ID of this recipient's copy in queues, logs and replies.
        address: The envelope recipient.
        properties: Per-recipient JSON properties, such as ``dsn``.
    """

    message_id: str
    address: Address
    properties: Mapping[str, Any] = {}


@dataclass(slots=True)
class ReceivedMessage:
    """A message that has been received but not yet published.

    Attributes:
        transaction_id: The common prefix of the recipients' message IDs.
        received_at: When the content was complete.
        properties: JSON properties shared by all recipients, excluding the content.
        recipients: The envelope recipients.
        content: The content without our ``Received:`` header; only the headers if ``key`` is set.
        key: The message store key, if the content is stored.
        stored: The stored body that follows ``content``.
        repaired: The ``smtp-repair`` fixes that were applied.
        checks: The check results, if checks ran.
        added_headers: Missing headers to prepend to the content.
        published_bytes: The published content size, including our headers.
        highest_number: The last recipient number assigned; numbers are never reused.
    """

    transaction_id: str
    received_at: datetime
    properties: dict[str, Any]
    recipients: list[InboxRecipient]
    content: bytes = field(repr=False)
    key: StoredKey | None = None
    stored: StoredBody | None = field(default=None, repr=False)
    repaired: tuple[str, ...] = ()
    checks: CheckReport | None = field(default=None, repr=False)
    added_headers: bytes = b""
    published_bytes: int = 0
    highest_number: int = 0

    @classmethod
    def from_transaction(
        cls,
        transaction: MailTransaction,
        content: bytes,
        context: SessionContext,
        *,
        transaction_id: str,
        now: datetime,
    ) -> ReceivedMessage:
        """Create a message from a completed SMTP transaction."""
        properties: dict[str, Any] = {
            "envelope": format_address(transaction.reverse_path),
            "received": format_time(now),
            "hostname": context.hostname,
            "connection" if context.spool is None else "spool": _build_origin_json(context),
            "size": len(content),
            "body": transaction.body,
        }
        if transaction.smtputf8:
            properties["smtputf8"] = True
        if ips := context.policy.mapped_ips(context.connection.local_ip):
            properties["ips"] = list(ips)
        if tags := context.policy.options.smtp_tags:
            properties["tags"] = list(tags)
        if transaction.requiretls:
            properties["requiretls"] = True
        mail_dsn = {"ret": transaction.ret} if transaction.ret else {}
        if transaction.envid:
            mail_dsn["envid"] = transaction.envid
        recipients = []
        for recipient_number, address in enumerate(transaction.forward_paths, 1):
            dsn, rcpt_dsn = mail_dsn, transaction.dsn.get(recipient_number - 1)  # RFC 3461
            if rcpt_dsn is not None and rcpt_dsn.notify:
                dsn = dsn | {"notify": ",".join(rcpt_dsn.notify)}
            if rcpt_dsn is not None and rcpt_dsn.orcpt:
                dsn = dsn | {"orcpt": rcpt_dsn.orcpt}
            recipients.append(
                InboxRecipient(recipient_id(transaction_id, recipient_number), address, {"dsn": dsn} if dsn else {})
            )
        return cls(
            transaction_id,
            now,
            properties,
            recipients,
            content,
            repaired=transaction.repaired,
            highest_number=len(recipients),
        )

    @property
    def envelope(self) -> str:
        """The envelope sender; empty for the null sender."""
        envelope: str = self.properties["envelope"]
        return envelope

    def recipients_with_bcc(self, address: Address | None) -> list[InboxRecipient]:
        """Return the recipients with *address* added as a Bcc recipient, unless it is already among them.

        The copy never generates a DSN.
        """
        if address is None or not self.recipients or any(recipient.address == address for recipient in self.recipients):
            return self.recipients
        shared_dsn = self.properties.pop("dsn", None)  # move it to each recipient so that the copy does not inherit it
        if shared_dsn is not None:
            self.recipients = [
                recipient._replace(properties={"dsn": shared_dsn, **recipient.properties})
                for recipient in self.recipients
            ]
        bcc_recipient = InboxRecipient(self._next_id(), address, {"dsn": {"notify": "NEVER"}})
        return [*self.recipients, bcc_recipient]

    def _next_id(self) -> str:
        self.highest_number += 1
        return recipient_id(self.transaction_id, self.highest_number)

    # Hooks see a single JSON object with ``recipients[]`` instead of ``recipient``.

    def to_json(self) -> dict[str, Any]:
        """Return the message as one JSON object, with the transaction ID as its ``message-id``."""
        recipients = [str(recipient.address) for recipient in self.recipients]
        properties = {"message-id": self.transaction_id, **self.properties, "recipients": recipients}
        if self.key is not None:
            return properties | stored_properties(self.content, str(self.key))
        name, text = encode_content(self.content)
        return properties | {name: text}

    def apply_changes(self, message: Mapping[str, Any], recipients: Sequence[Address]) -> None:
        """Update this message from the JSON that a hook returned. Session properties cannot be changed.

        Args:
            message: The modified JSON object.
            recipients: Its parsed ``recipients``.

        Raises:
            BadMessage: The content is missing or invalid.
        """
        excluded_names = _UNSHARED_PROPERTIES if self.key is None else _UNSHARED_PROPERTIES.union(STORED_PROPERTIES)
        if self.key is not None and message.get("key") == str(self.key):
            self.content = get_stored_header(message) or b""
        else:
            self.content, self.key, self.stored = decode_content(message), None, None
        read_only_properties = {name: self.properties[name] for name in READ_ONLY_PROPERTIES if name in self.properties}
        changed_properties = {name: value for name, value in message.items() if name not in excluded_names}
        self.properties = {**changed_properties, **read_only_properties}
        self.recipients = self._assign_ids(recipients)

    def _assign_ids(self, recipients: Sequence[Address]) -> list[InboxRecipient]:
        """Keep the IDs of existing recipients and assign unused ones to new recipients."""
        existing_recipients = {recipient.address: recipient for recipient in self.recipients[::-1]}
        assigned_recipients = []
        for address in recipients:
            recipient = existing_recipients.pop(address, None)
            if recipient is None:
                recipient = InboxRecipient(self._next_id(), address)
            assigned_recipients.append(recipient)
        return assigned_recipients


_UNSHARED_PROPERTIES: Final = frozenset(
    ("message-id", "recipient", "recipients", FIRST_PROPERTY, TRANSACTION_PROPERTY, *CONTENT_PROPERTIES)
)


def merge_recipients(transaction: MailTransaction) -> None:
    """Remove duplicate recipients, ignoring case and keeping the first one's DSN parameters."""
    addresses, dsn = transaction.forward_paths, transaction.dsn
    first_index_by_address: dict[tuple[str, str], int] = {}
    for index, address in enumerate(addresses):
        first_index_by_address.setdefault((address.local_part.lower(), address.domain), index)
    if len(first_index_by_address) == len(addresses):
        return
    transaction.forward_paths = [addresses[index] for index in first_index_by_address.values()]
    transaction.dsn = {
        position: dsn[index] for position, index in enumerate(first_index_by_address.values()) if index in dsn
    }


def _build_origin_json(context: SessionContext) -> dict[str, Any]:
    """Build the ``connection`` or ``spool`` property."""
    if (spool := context.spool) is not None:
        return {"directory": spool.directory, "file": spool.file, "user": spool.user, "size": spool.size_bytes}
    info, tls = context.connection, context.connection.tls
    connection: dict[str, Any] = {
        "local-ip": info.local_ip,
        "local-port": info.local_port,
        "remote-ip": info.remote_ip,
        "remote-port": info.remote_port,
        "helo": info.helo,
        "secure": tls is not None,
        "trusted": context.policy.is_trusted(info.remote_ip, authenticated=info.user is not None),
    }
    if tls is not None:
        connection["tls"] = {"version": tls.version, "cipher": tls.cipher}
        if (certificate := tls.client_cert) is not None:
            client_cert = {"subject": certificate.subject, "verified": certificate.verified}
            connection["tls"]["client-cert"] = client_cert
    if info.user is not None:
        connection["user"] = info.user
    if info.proxy is not None:
        connection["proxy"] = {"ip": info.proxy[0], "port": info.proxy[1]}
    return connection


def encode_inbox(
    properties: Mapping[str, Any],
    recipients: Sequence[InboxRecipient],
    content: bytes,
    key: StoredKey | None = None,
    *,
    has_first: bool = True,
) -> Iterator[tuple[InboxRecipient, bytes]]:
    """Yield each recipient with its inbox JSON.

    The content is encoded once for all recipients, and no reference to a yielded body is kept.

    Args:
        properties: Shared properties. ``extracted.recipient`` is set per recipient.
        recipients: Their own properties override the shared ones.
        content: Our ``Received:`` header followed by the original content.
        key: The message store key; if given, *content* holds only the headers.
        has_first: Whether the first of *recipients* is also the first in its queue.
    """
    content_parts = (
        _build_content_json(content) if key is None else [b"," + orjson.dumps(stored_properties(content, str(key)))[1:]]
    )
    content = b""
    shared_properties, defaults = dict(properties), {}
    for recipient in recipients:
        for name in recipient.properties:
            if name in shared_properties:
                defaults[name] = shared_properties.pop(name)
    extracted_json = b""  # the shared remainder of ``extracted``
    if isinstance(extracted := shared_properties.pop("extracted", None), dict):
        if "recipient" in extracted:
            extracted = {name: value for name, value in extracted.items() if name != "recipient"}
        extracted_json = b"," + orjson.dumps(extracted)[1:] if extracted else b"}"
    elif extracted is not None:
        shared_properties["extracted"] = extracted
    shared_json = extracted_json + b"," + orjson.dumps(shared_properties)[1:-1]
    for recipient in recipients:
        address = recipient.address
        recipient_properties: dict[str, Any] = {
            "message-id": recipient.message_id,
            "recipient": str(address),
            TRANSACTION_PROPERTY: recipient.message_id.rpartition(".")[0],
            FIRST_PROPERTY: has_first and recipient is recipients[0],
        }
        if defaults or recipient.properties:
            recipient_properties |= {**defaults, **recipient.properties}
        if extracted_json:
            recipient_properties["extracted"] = {"recipient": {"local": address.local_part, "domain": address.domain}}
        parts = [orjson.dumps(recipient_properties)[: -2 if extracted_json else -1], shared_json, *content_parts]
        if recipient is recipients[-1]:
            content_parts = []
        parts = [b"".join(parts)]
        yield recipient, parts.pop()  # pop, so that the generator holds no reference


def _build_content_json(content: bytes) -> list[bytes]:
    """Return JSON fragments for the content property (see ``codec.content_property``) and the closing brace."""
    try:
        if len(content) <= _CHUNK_BYTES:
            return [b',"mime":', orjson.dumps(content.decode()), b"}"]
        decode = codecs.getincrementaldecoder("utf-8")().decode
        parts = [b',"mime":"']
        for start in range(0, len(content), _CHUNK_BYTES):
            chunk = decode(content[start : start + _CHUNK_BYTES], final=start + _CHUNK_BYTES >= len(content))
            parts.append(orjson.dumps(chunk)[1:-1])
        return [*parts, b'"}']
    except UnicodeDecodeError:
        return [b',"mime-base64":"', base64.b64encode(content), b'"}']
