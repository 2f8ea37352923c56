# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""One accepted message on its way into the queues, and its JSON.

Everything that happens between the last octet and the broker happens to a ``ReceivedMessage``: fields become
properties, a hook answers, steps change it, recipients are split. A step that does not want the message raises
``Refusal`` or ``Dropped``; what becomes of the client is ``receive.intake``'s work.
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
from mtaq.model.address import Address, address_text
from mtaq.model.codec import (
    CONTENT_PROPERTIES,
    STORED_PROPERTIES,
    content_of,
    content_property,
    stored_header_of,
    stored_properties,
)
from mtaq.model.decision import FACTS
from mtaq.model.identity import recipient_id
from mtaq.model.message import ConnectionFacts, SpoolFacts, StoredBody
from mtaq.model.reply import Reply
from mtaq.model.stored_key import StoredKey
from mtaq.model.times import format_time
from mtaq.receive.check_report import CheckReport
from mtaq.receive.policy import PortPolicy
from mtaq.smtp.server_events import MailTransaction

#: More content than this becomes JSON a piece at a time: a string takes four bytes for each of its characters when one
#: of them is an emoji.
_PIECE_BYTES: Final = 2**20

Stage = Literal["mail", "rcpt", "data", "content", "hook", "check"]
"""Where a refusal was decided; ``refused.stage`` in the JSON."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionFacts:
    """The session a transaction belongs to.

    Attributes:
        policy: What holds on its port.
        hook: The port's hook as this session has it (``Hook.for_session``), or ``None``.
        spool: Where it came from, for a file of the spool directory.
    """

    session_id: str
    connection: ConnectionFacts
    hostname: str
    esmtp: bool
    policy: PortPolicy
    hook: Hook | None = None
    spool: SpoolFacts | None = None


class Refusal(Exception):
    """The message is not taken.

    Attributes:
        reply: What the client is told.
        stage: Where it was decided.
        reason: Why, for the log: more exact than what the client is told.
    """

    def __init__(self, reply: Reply, *, stage: Stage, reason: str = "") -> None:
        super().__init__(reason or reply.text)
        self.reply = reply
        self.stage = stage
        self.reason = reason or reply.text


class Dropped(Exception):
    """The message is taken and goes nowhere, because the operator's own code said so.

    Attributes:
        hook: Which code, without its password.
        point: Where it was asked: ``message`` or ``pipeline``.
    """

    def __init__(self, hook: str, point: str) -> None:
        super().__init__(f"dropped by {hook}")
        self.hook = hook
        self.point = point


class InboxRecipient(NamedTuple):
    """One recipient of a received message.

    Attributes:
        message_id: What its copy is called in queues, logs and replies.
        address: Forward-path.
        properties: What its JSON has for it alone, such as ``dsn``.
    """

    message_id: str
    address: Address
    properties: Mapping[str, Any] = {}


@dataclass(slots=True)
class ReceivedMessage:
    """A message between the last octet of its content and the queues.

    Attributes:
        transaction_id: What the message-ids of its recipients begin with.
        received_at: When the content was complete.
        properties: What the JSON of all recipients shares, without content.
        recipients: Who is to get it.
        content: Without our ``Received:``. With ``key`` it is the header section alone.
        key: What the message store has of it; ``None`` when *content* is all.
        stored: What follows *content* there.
        repaired: What was repaired, as ``smtp-repair`` names it.
        checks: What the checks found; ``None`` where nothing is checked.
        added: Header fields that were missing; they stand above the content.
        published_bytes: Size of the content in the JSON, ours included.
        highest_number: The last one given to a recipient: an id that a client was told never means another.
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
    added: bytes = b""
    published_bytes: int = 0
    highest_number: int = 0

    @classmethod
    def of(
        cls, transaction: MailTransaction, content: bytes, facts: SessionFacts, *, transaction_id: str, now: datetime
    ) -> ReceivedMessage:
        """Return *transaction* as the client sent it."""
        properties: dict[str, Any] = {
            "envelope": address_text(transaction.reverse_path),
            "received": format_time(now),
            "hostname": facts.hostname,
            "connection" if facts.spool is None else "spool": _origin(facts),
            "size": len(content),
            "body": transaction.body,
        }
        if transaction.smtputf8:
            properties["smtputf8"] = True
        if ips := facts.policy.mapped_ips(facts.connection.local_ip):
            properties["ips"] = list(ips)
        if tags := facts.policy.options.smtp_tags:
            properties["tags"] = list(tags)
        if transaction.requiretls:
            properties["requiretls"] = True
        ordered = {"ret": transaction.ret} if transaction.ret else {}
        if transaction.envid:
            ordered["envid"] = transaction.envid
        recipients = []
        for number, address in enumerate(transaction.forward_paths, 1):
            dsn, own = ordered, transaction.dsn.get(number - 1)  # RFC 3461
            if own is not None and own.notify:
                dsn = dsn | {"notify": ",".join(own.notify)}
            if own is not None and own.orcpt:
                dsn = dsn | {"orcpt": own.orcpt}
            recipients.append(
                InboxRecipient(recipient_id(transaction_id, number), address, {"dsn": dsn} if dsn else {})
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
        """The reverse-path; empty for the null one."""
        envelope: str = self.properties["envelope"]
        return envelope

    def with_copy_to(self, address: Address | None) -> list[InboxRecipient]:
        """Return the recipients, and *address* as one more that the client does not see, nor ever hears of.

        It is no more when it is a recipient already.
        """
        if address is None or not self.recipients or any(one.address == address for one in self.recipients):
            return self.recipients
        shared = self.properties.pop("dsn", None)  # what each has of its own must not stand beside it
        if shared is not None:
            self.recipients = [one._replace(properties={"dsn": shared, **one.properties}) for one in self.recipients]
        copy = InboxRecipient(self._next_id(), address, {"dsn": {"notify": "NEVER"}})
        return [*self.recipients, copy]

    def _next_id(self) -> str:
        self.highest_number += 1
        return recipient_id(self.transaction_id, self.highest_number)

    # Operators' code sees one JSON object, ``recipients[]`` in place of ``recipient``.

    def to_json(self) -> dict[str, Any]:
        """Return the message as one JSON object; ``message-id`` is the part that all recipients share."""
        recipients = [str(recipient.address) for recipient in self.recipients]
        properties = {"message-id": self.transaction_id, **self.properties, "recipients": recipients}
        if self.key is not None:
            return properties | stored_properties(self.content, str(self.key))
        name, text = content_property(self.content)
        return properties | {name: text}

    def change(self, message: Mapping[str, Any], recipients: Sequence[Address]) -> None:
        """
        Become what an operator's code made of ``to_json``. What the session was stays what it was.

        Args:
            message: The JSON object.
            recipients: Its ``recipients``, parsed.

        Raises:
            BadMessage: It has no content, or one of the wrong form.
        """
        apart = _NOT_SHARED if self.key is None else _NOT_SHARED.union(STORED_PROPERTIES)
        if self.key is not None and message.get("key") == str(self.key):
            self.content = stored_header_of(message) or b""
        else:
            self.content, self.key, self.stored = content_of(message), None, None
        kept = {name: self.properties[name] for name in FACTS if name in self.properties}
        changed = {name: value for name, value in message.items() if name not in apart}
        self.properties = {**changed, **kept}
        self.recipients = self._renumbered(recipients)

    def _renumbered(self, recipients: Sequence[Address]) -> list[InboxRecipient]:
        """Known recipients keep their ids; new ones get numbers that no recipient of this message ever had."""
        known = {recipient.address: recipient for recipient in self.recipients[::-1]}
        result = []
        for address in recipients:
            recipient = known.pop(address, None)
            if recipient is None:
                recipient = InboxRecipient(self._next_id(), address)
            result.append(recipient)
        return result


_NOT_SHARED: Final = frozenset(("message-id", "recipient", "recipients", *CONTENT_PROPERTIES))


def merge_recipients(transaction: MailTransaction) -> None:
    """Have a recipient that was named twice get one copy, in whatever case; what was asked of notices first counts."""
    paths, dsn = transaction.forward_paths, transaction.dsn
    first: dict[tuple[str, str], int] = {}
    for index, path in enumerate(paths):
        first.setdefault((path.local_part.lower(), path.domain), index)
    if len(first) == len(paths):
        return
    transaction.forward_paths = [paths[index] for index in first.values()]
    transaction.dsn = {number: dsn[index] for number, index in enumerate(first.values()) if index in dsn}


def _origin(facts: SessionFacts) -> dict[str, Any]:
    """Say how a message came: by a connection, or in a file."""
    if (spool := facts.spool) is not None:
        return {"directory": spool.directory, "file": spool.file, "user": spool.user, "size": spool.size_bytes}
    known, tls = facts.connection, facts.connection.tls
    connection: dict[str, Any] = {
        "local-ip": known.local_ip,
        "local-port": known.local_port,
        "remote-ip": known.remote_ip,
        "remote-port": known.remote_port,
        "helo": known.helo,
        "secure": tls is not None,
        "trusted": facts.policy.is_trusted(known.remote_ip, logged_in=known.user is not None),
    }
    if tls is not None:
        connection["tls"] = {"version": tls.version, "cipher": tls.cipher}
        if (certificate := tls.client_cert) is not None:
            client_cert = {"subject": certificate.subject, "verified": certificate.verified}
            connection["tls"]["client-cert"] = client_cert
    if known.user is not None:
        connection["user"] = known.user
    if known.proxy is not None:
        connection["proxy"] = {"ip": known.proxy[0], "port": known.proxy[1]}
    return connection


def encode_inbox(
    properties: Mapping[str, Any], recipients: Sequence[InboxRecipient], content: bytes, key: StoredKey | None = None
) -> Iterator[tuple[InboxRecipient, bytes]]:
    """
    Yield each of *recipients* with its JSON, in order.

    The content is turned into JSON once, whatever the number of recipients; each object exists only while the
    caller holds it.

    Args:
        properties: What all recipients share. In ``extracted``, ``recipient`` is each one's own.
        recipients: Who gets it; the properties that are each one's own win over shared ones.
        content: What the next server is to get: our ``Received:`` and then the content as it came.
        key: What the message store has of it; *content* is the header section then.
    """
    end = _content_json(content) if key is None else [b"," + orjson.dumps(stored_properties(content, str(key)))[1:]]
    content = b""
    shared, varying = dict(properties), {}
    for recipient in recipients:
        for name in recipient.properties:
            if name in shared:
                varying[name] = shared.pop(name)
    described = b""  # what ``extracted`` says behind each one's own part
    if isinstance(extracted := shared.pop("extracted", None), dict):
        if "recipient" in extracted:
            extracted = {name: value for name, value in extracted.items() if name != "recipient"}
        described = b"," + orjson.dumps(extracted)[1:] if extracted else b"}"
    elif extracted is not None:
        shared["extracted"] = extracted
    middle = described + b"," + orjson.dumps(shared)[1:-1]
    for recipient in recipients:
        address = recipient.address
        own: dict[str, Any] = {"message-id": recipient.message_id, "recipient": str(address)}
        if varying or recipient.properties:
            own |= {**varying, **recipient.properties}
        if described:
            own["extracted"] = {"recipient": {"local": address.local_part, "domain": address.domain}}
        parts = [orjson.dumps(own)[: -2 if described else -1], middle, *end]
        if recipient is recipients[-1]:
            end = []
        parts = [b"".join(parts)]
        yield recipient, parts.pop()  # nothing of it is held here while it is worked on


def _content_json(content: bytes) -> list[bytes]:
    """Return the end of an object, in parts: the property that carries *content*, as ``codec.content_property``."""
    try:
        if len(content) <= _PIECE_BYTES:
            return [b',"mime":', orjson.dumps(content.decode()), b"}"]
        decode = codecs.getincrementaldecoder("utf-8")().decode
        parts = [b',"mime":"']
        for start in range(0, len(content), _PIECE_BYTES):
            piece = decode(content[start : start + _PIECE_BYTES], final=start + _PIECE_BYTES >= len(content))
            parts.append(orjson.dumps(piece)[1:-1])
        return [*parts, b'"}']
    except UnicodeDecodeError:
        return [b',"mime-base64":"', base64.b64encode(content), b'"}']
