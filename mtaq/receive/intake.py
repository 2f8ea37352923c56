# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The life of a message in reception: one accepted transaction becomes JSON in the queues, and a reply.

250 is said only here, and only after the broker has confirmed every copy. Whatever goes wrong is a transient refusal,
except what the client must change.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from mtaq.broker.port import Broker
from mtaq.mime.headers import body_start, noted_names
from mtaq.mime.tidy import HIDDEN, without_hidden
from mtaq.model.codec import STORED_PROPERTIES
from mtaq.model.errors import BrokerError, QueueFull, StoreError, TooLarge
from mtaq.model.identity import RANDOM_BYTES, TRACE_RANDOM_BYTES, trace_parent, transaction_id
from mtaq.model.parcel import INBOX_TYPE, REPORT_TYPE, TRACE_HEADER, Parcel
from mtaq.model.reply import Reply
from mtaq.model.stored_key import StoredKey
from mtaq.receive.decisions import decide_message
from mtaq.receive.evidence import Evidence
from mtaq.receive.incoming import not_kept
from mtaq.receive.message import Dropped, InboxRecipient, ReceivedMessage, Refusal, SessionFacts, encode_inbox
from mtaq.receive.publish import publish_all
from mtaq.receive.reports import Reports
from mtaq.receive.steps import add_missing_fields, check, describe, drop_forged_results, take_mq_fields, trace_fields
from mtaq.smtp import codes
from mtaq.smtp.grammar import a_label_domain
from mtaq.smtp.server_events import MailTransaction
from mtaq.state.state import State
from mtaq.store.content import MessageStore
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.history import Detail
from mtaq.telemetry.metrics import counter
from mtaq.telemetry.turn_counter import TurnCounter
from mtaq.telemetry.vocabulary import MESSAGE_ACCEPTED, MESSAGE_DROPPED, MESSAGE_REFUSED, STORE_LOST, Fields

#: The final reply lists the ids while it stays under this many bytes, and each of its lines within the limit of
#: RFC 5321 §4.5.3.1.5.
LISTED_IDS_BYTES: Final = 2000
LINE_BYTES: Final = 512

#: ``250-2.6.0 `` and the line end.
REPLY_AROUND_BYTES: Final = 12

#: AMQP has one octet for it.
MOST_PRIORITY: Final = 255

ACCEPTED: Final = counter("mtaq_messages_accepted", "Messages answered 250, one per recipient.")
REFUSED: Final = counter("mtaq_messages_refused", "Transactions whose content was refused.", ("code",))
DROPPED: Final = counter("mtaq_messages_dropped", "Transactions answered 250 that a hook or a step dropped.")


Headers = dict[str, str | int | bool]


@dataclass(frozen=True, slots=True, kw_only=True)
class IntakeOptions:
    """What intake needs to know.

    Attributes:
        inbox: Queue for what is received; ``None`` discards it.
        local: Queue for mail to local addresses; ``None`` for the inbox.
        reports: Queue for the reports among it; ``None`` for where the rest of it goes.
        refused: Queue for what was refused; ``None`` keeps nothing of it.
        server_id: First part of every message-id.
        broker_max_bytes: Largest JSON the broker takes; ``None`` for no limit.
        store_above: Content of more octets goes to the message store.
        traced: Of 256 messages, so many are to be traced by whoever sees them.
    """

    inbox: str | None
    local: str | None = None
    reports: str | None = None
    refused: str | None = None
    server_id: str
    broker_max_bytes: int | None
    store_above: float = math.inf
    traced: int = 0


@dataclass(slots=True)
class QueueRoute:
    """Where some of the recipients' copies go.

    Attributes:
        queue: Name of the queue.
        recipients: Theirs.
        is_final: Mail that is delivered here, so it gets a Return-Path (RFC 5321 §4.4).
        report: What it says, when it is a report.
        type: AMQP type.
    """

    queue: str
    recipients: Sequence[InboxRecipient]
    is_final: bool = False
    report: dict[str, Any] | None = None
    type: str = INBOX_TYPE


class Intake:
    """Takes complete messages, of sessions and of files; one for a process."""

    def __init__(
        self,
        options: IntakeOptions,
        *,
        broker: Broker,
        addresses: State,
        evidence: Evidence,
        store: MessageStore | None = None,
        events: EventLog,
        clock: Callable[[], datetime],
    ) -> None:
        self._options = options
        self._broker = broker
        self._addresses = addresses
        self._evidence = evidence
        self._store = store
        self._events = events
        self._clock = clock
        self._accepted = TurnCounter(ACCEPTED)
        self._reports = Reports(events=events, broker_max_bytes=options.broker_max_bytes)

    async def take(
        self, transaction: MailTransaction, content: bytes, facts: SessionFacts, key: StoredKey | None = None
    ) -> Reply:
        """The life of a message in reception, from its last octet to its reply: 250 once every copy is confirmed.

        With *key* its content is safe in the message store, and *content* the header section.
        """
        now, policy, options = self._clock(), facts.policy, facts.policy.options
        chance = os.urandom(RANDOM_BYTES + TRACE_RANDOM_BYTES)
        identity = transaction_id(self._options.server_id, now=now, random=chance[:RANDOM_BYTES])
        message = ReceivedMessage.of(transaction, content, facts, transaction_id=identity, now=now)
        content = b""  # a large one must not be held here while its JSON is published
        if key is not None:
            self._stored(message, key)
        reply = accepted_reply(message, smtputf8=transaction.smtputf8)
        try:
            names = noted_names(message.content)  # they say which steps have something to do
            if names.count(b"received") > options.smtp_max_hops:
                raise Refusal(codes.MAIL_LOOP, stage="content", reason="too many Received fields")
            if policy.checks is not None and options.smtp_check:
                await check(message, facts, policy.checks)  # the content as it came
            if b"x-mq-" in names:
                take_mq_fields(message, facts)
            if b"authentication-results" in names:
                await drop_forged_results(message, facts)
            if "bcc" in options.smtp_repair and not HIDDEN.isdisjoint(names):
                message.content = without_hidden(message.content)
                message.repaired += ("bcc",)
            await describe(message, options.smtp_parse)
            if (facts.hook is not None or policy.pipeline is not None) and await decide_message(message, facts):
                await describe(message, options.smtp_parse)
                names = noted_names(message.content)
            if b"date" not in names or b"message-id" not in names:
                add_missing_fields(message, facts, names)
            if key is not None and message.key is None:  # it has other content now
                await self._discard(key)
            destinations = await self._destinations(message, facts)
            if message.key is not None or len(message.content) > self._options.store_above:
                await self._store_for(message, destinations)
            headers: Headers = {TRACE_HEADER: trace_parent(chance[RANDOM_BYTES:], share=self._options.traced)}
            await publish_all(self._broker, self._copies(message, destinations, facts, headers))
            self._log_accepted(message, destinations, facts, headers)
            return reply
        except BrokerError as error:  # some copy may have been published all the same, and needs its content
            return self._refuse(error, message, facts)
        except Refusal as refusal:
            reply = self._refuse(refusal, message, facts)
        except Dropped as drop:
            self._log_dropped(drop, message, facts)
        await self._discard(key)
        return reply

    def _stored(self, message: ReceivedMessage, key: StoredKey) -> None:
        """Note that *message* has its content in the store."""
        assert self._store is not None
        assert key.size_bytes is not None
        message.key, message.stored = key, self._store.body(key)
        message.properties["size"] = key.size_bytes

    async def _store_for(self, message: ReceivedMessage, destinations: Sequence[QueueRoute]) -> None:
        """See to it that the content is in the store before it is published, and the key says for how many copies."""
        copies = sum(len(destination.recipients) for destination in destinations)
        if not copies:  # the operator wants it nowhere
            await self._discard(message.key)
            return
        if message.key is None:
            assert self._store is not None
            content = message.content
            try:
                message.key = await self._store.put(content, header_bytes=body_start(content))
            except StoreError as error:
                self._events.write(STORE_LOST, message_id=message.transaction_id, reason=str(error))
                raise Refusal(not_kept(error), stage="content", reason=str(error)) from error
            message.content = content[: message.key.header_bytes]
            for name in STORED_PROPERTIES:  # of a hook's own; there can be one key only
                message.properties.pop(name, None)
        message.key = message.key._replace(copies=copies)

    async def _discard(self, key: StoredKey | None) -> None:
        if key is not None and self._store is not None:
            await self._store.discard(key)

    async def _destinations(self, message: ReceivedMessage, facts: SessionFacts) -> list[QueueRoute]:
        """Split the recipients by queue. Where there is no queue, mail is discarded, as the operator wants it."""
        options, archive = self._options, facts.policy.options.smtp_archive
        recipients = message.recipients if archive is None else message.with_copy_to(archive.address)
        local: list[InboxRecipient] = []
        others: list[InboxRecipient] = []
        for recipient in recipients:
            (local if self._addresses.is_local(recipient.address) else others).append(recipient)
        destinations = []
        if local:
            destinations += await self._local_destinations(local, message, facts)
        if others and options.inbox:
            destinations.append(QueueRoute(options.inbox, others))
        if archive is not None and archive.queue and message.recipients:
            destinations.append(QueueRoute(archive.queue, message.recipients))
        return destinations

    async def _local_destinations(
        self, recipients: Sequence[InboxRecipient], message: ReceivedMessage, facts: SessionFacts
    ) -> list[QueueRoute]:
        """Say where local mail goes; a copy for the archive is not a report to us, wherever that is."""
        local, reports = self._options.local or self._options.inbox or "", self._options.reports
        meant = [recipient for recipient in recipients if recipient in message.recipients]
        report = await self._reports.read(message, meant, facts)
        if report is None or not reports:
            found = [QueueRoute(local, recipients, True, report)]
        else:
            copies = [recipient for recipient in recipients if recipient not in meant]
            found = [QueueRoute(reports, meant, True, report, REPORT_TYPE), QueueRoute(local, copies, True)]
        return [destination for destination in found if destination.queue and destination.recipients]

    def _copies(
        self,
        message: ReceivedMessage,
        destinations: Sequence[QueueRoute],
        facts: SessionFacts,
        headers: Headers,
    ) -> Iterator[tuple[str, Parcel]]:
        """Yield queue and JSON of each copy, made when it is asked for."""
        priority, most = min(message.properties.get("priority") or 0, MOST_PRIORITY), self._options.broker_max_bytes
        for destination in destinations:
            report, kind = destination.report, destination.type
            content = trace_fields(message, facts, is_final=destination.is_final) + message.content
            message.published_bytes = len(content) + (0 if message.key is None else message.key.body_bytes)
            if destination is destinations[-1]:
                message.content = b""  # a large content must not be held here while its JSON is published
            properties = message.properties if report is None else message.properties | {"report": report}
            encoded = encode_inbox(properties, destination.recipients, content, message.key)
            del content
            for recipient, body in encoded:
                if most is not None and len(body) > most:
                    raise TooLarge(f"{len(body)} bytes of JSON, the broker takes {most}")
                parcel = Parcel(
                    body=body, type=kind, correlation_id=recipient.message_id, priority=priority, headers=headers
                )
                yield destination.queue, parcel
                del body, parcel

    def _log_accepted(
        self,
        message: ReceivedMessage,
        destinations: Sequence[QueueRoute],
        facts: SessionFacts,
        headers: Headers,
    ) -> None:
        self._accepted.inc(len(message.recipients))
        fields = logged(message, facts)
        fields["message_id"] = message.transaction_id
        fields["queue"] = " ".join([destination.queue for destination in destinations]) or None
        fields["repaired"] = " ".join(message.repaired) or None
        fields["duration_ms"] = int((self._clock() - message.received_at).total_seconds() * 10_000 + 0.5) / 10
        detail = Detail(headers, message.properties, message.published_bytes)
        if isinstance(extracted := message.properties.pop("extracted", None), dict):  # too much to wait for the history
            names = extracted.get("headers")
            detail.fields, detail.subject = list(names) if isinstance(names, dict) else None, extracted.get("subject")
        self._events.write(MESSAGE_ACCEPTED, detail, **fields)

    def _log_dropped(self, drop: Dropped, message: ReceivedMessage, facts: SessionFacts) -> None:
        DROPPED.inc()
        fields = logged(message, facts)
        fields |= {"message_id": message.transaction_id, "hook": drop.hook, "point": drop.point}
        self._events.write(MESSAGE_DROPPED, **fields)

    def _refuse(self, error: Refusal | BrokerError, message: ReceivedMessage, facts: SessionFacts) -> Reply:
        """Return what the client is told, and keep the message as evidence where the operator wants it."""
        if isinstance(error, TooLarge):
            message.content = b""  # with it the evidence would be too large as well
        refusal = error if isinstance(error, Refusal) else not_stored(error)
        reply = refusal.reply
        REFUSED.labels(str(reply.code)).inc()
        fields = logged(message, facts)
        fields |= {"reply_code": reply.code, "enhanced_code": reply.status, "reason": refusal.reason}
        self._events.write(MESSAGE_REFUSED, **fields)
        self._evidence.keep(message, refusal)
        return reply


def logged(message: ReceivedMessage, facts: SessionFacts) -> Fields:
    """Return what the log says of any message. It names every recipient, so that a search for one finds it."""
    client, recipients, properties = facts.connection, message.recipients, message.properties
    fields: Fields = {
        "session_id": facts.session_id,
        "peer_ip": client.remote_ip,
        "helo": client.helo,
        "user": client.user,
        "reverse_path": message.envelope,
        "forward_path": " ".join([str(recipient.address) for recipient in recipients]),
        "recipients": len(recipients),
        "size_bytes": properties["size"],
    }
    if isinstance(tags := properties.get("tags"), list):
        fields["tags"] = ",".join(map(str, tags))
    return fields if message.checks is None else {**fields, **message.checks.by_check()}


def not_stored(error: BrokerError) -> Refusal:
    """Return the refusal of a message that is not safe in the queues: the client is to keep it."""
    reply = codes.TOO_BIG if isinstance(error, TooLarge) else codes.TRY_LATER
    if isinstance(error, QueueFull):
        reply = codes.NO_STORAGE
    return Refusal(reply, stage="content", reason=str(error))


def accepted_reply(message: ReceivedMessage, *, smtputf8: bool) -> Reply:
    """Return the final reply: the id of each recipient's copy, or their range where the list is too long.

    Nothing but ASCII is said to a client that did not ask for SMTPUTF8 (RFC 6531 §3.7.4.2), also of an address whose
    A-labels the JSON has as U-labels.
    """
    lines = ["accepted"]
    length = 0
    for recipient in message.recipients:
        address = recipient.address
        if not smtputf8 and not address.domain.isascii():
            address = address._replace(domain=a_label_domain(address.domain))
        line = f"{recipient.message_id} for {address}"
        line_bytes = len(line.encode()) + REPLY_AROUND_BYTES
        length += line_bytes
        if length > LISTED_IDS_BYTES - 24 or line_bytes > LINE_BYTES:
            return Reply(250, "2.6.0", (f"{message.transaction_id}.1-{len(message.recipients)} accepted",))
        lines.append(line)
    return Reply(250, "2.6.0", tuple(lines))
