# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The inbound flow: turn a complete transaction into one queue message per recipient, and reply.

Only this module answers content with 250, and only after the broker has confirmed every copy. Failures are transient
unless the client has to change the message.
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

#: The final reply lists each message ID only if it fits this size and the line limit of RFC 5321 §4.5.3.1.5.
LISTED_IDS_BYTES: Final = 2000
LINE_BYTES: Final = 512

#: ``250-2.6.0 `` and the line end.
REPLY_AROUND_BYTES: Final = 12

#: The AMQP priority is a single byte.
MOST_PRIORITY: Final = 255

ACCEPTED: Final = counter("mtaq_messages_accepted", "Messages accepted with 250, counted per recipient.")
REFUSED: Final = counter("mtaq_messages_refused", "Transactions rejected after their content was received.", ("code",))
DROPPED: Final = counter(
    "mtaq_messages_dropped", "Transactions accepted with 250 but dropped by a hook or pipeline step."
)


Headers = dict[str, str | int | bool]


@dataclass(frozen=True, slots=True, kw_only=True)
class IntakeOptions:
    """Queues and limits for inbound mail.

    Attributes:
        inbox: Queue for received mail; ``None`` discards it.
        local: Queue for mail to local addresses; defaults to the inbox.
        reports: Queue for reports to local addresses; defaults to the queue for local mail.
        refused: Queue for rejected mail, if any.
        server_id: Prefix of message IDs.
        broker_max_bytes: The broker's message size limit, if any.
        store_threshold: Content larger than this many bytes goes to the message store.
        trace_share: How many of every 256 messages are sampled for tracing.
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
    """A destination queue and the recipients routed to it.

    Attributes:
        is_final: Whether this is final delivery, which adds a Return-Path (RFC 5321 §4.4).
        report: The parsed report, if the message is one.
        type: The AMQP message type.
    """

    queue: str
    recipients: Sequence[InboxRecipient]
    is_final: bool = False
    report: dict[str, Any] | None = None
    type: str = INBOX_TYPE


class Intake:
    """Accepts complete messages from all SMTP sessions and spool files of a process."""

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
        """Check, process and publish a message; reply 250 only once every copy is confirmed.

        If *key* is given, the content is already in the message store and *content* holds only the headers.
        """
        now, policy, options = self._clock(), facts.policy, facts.policy.options
        chance = os.urandom(RANDOM_BYTES + TRACE_RANDOM_BYTES)
        identity = transaction_id(self._options.server_id, now=now, random=chance[:RANDOM_BYTES])
        message = ReceivedMessage.of(transaction, content, facts, transaction_id=identity, now=now)
        content = b""  # drop the reference so that large content can be freed early
        if key is not None:
            self._stored(message, key)
        reply = accepted_reply(message, smtputf8=transaction.smtputf8)
        try:
            names = noted_names(message.content)  # used to skip steps that have nothing to do
            if names.count(b"received") > options.smtp_max_hops:
                raise Refusal(codes.MAIL_LOOP, stage="content", reason="too many Received headers")
            if policy.checks is not None and options.smtp_check:
                await check(message, facts, policy.checks)  # before the content is modified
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
            if key is not None and message.key is None:  # a hook replaced the content
                await self._discard(key)
            destinations = await self._destinations(message, facts)
            if message.key is not None or len(message.content) > self._options.store_above:
                await self._store_for(message, destinations)
            headers: Headers = {TRACE_HEADER: trace_parent(chance[RANDOM_BYTES:], share=self._options.traced)}
            await publish_all(self._broker, self._copies(message, destinations, facts, headers))
            self._log_accepted(message, destinations, facts, headers)
            return reply
        except BrokerError as error:  # keep the stored content: some copies may have been published
            return self._refuse(error, message, facts)
        except Refusal as refusal:
            reply = self._refuse(refusal, message, facts)
        except Dropped as drop:
            self._log_dropped(drop, message, facts)
        await self._discard(key)
        return reply

    def _stored(self, message: ReceivedMessage, key: StoredKey) -> None:
        """Link *message* to its content in the store."""
        assert self._store is not None
        assert key.size_bytes is not None
        message.key, message.stored = key, self._store.body(key)
        message.properties["size"] = key.size_bytes

    async def _store_for(self, message: ReceivedMessage, destinations: Sequence[QueueRoute]) -> None:
        """Store the content before publishing, and record the number of copies in its key."""
        copies = sum(len(destination.recipients) for destination in destinations)
        if not copies:  # no queue is configured for this message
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
            for name in STORED_PROPERTIES:  # discard any key that a hook set
                message.properties.pop(name, None)
        message.key = message.key._replace(copies=copies)

    async def _discard(self, key: StoredKey | None) -> None:
        if key is not None and self._store is not None:
            await self._store.discard(key)

    async def _destinations(self, message: ReceivedMessage, facts: SessionFacts) -> list[QueueRoute]:
        """Group the recipients by queue. Recipients whose queue is disabled are discarded."""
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
        """Route mail for local recipients. An archive copy is never treated as a report."""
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
        """Lazily yield the queue name and message for each recipient."""
        priority, most = min(message.properties.get("priority") or 0, MOST_PRIORITY), self._options.broker_max_bytes
        for destination in destinations:
            report, kind = destination.report, destination.type
            content = trace_fields(message, facts, is_final=destination.is_final) + message.content
            message.published_bytes = len(content) + (0 if message.key is None else message.key.body_bytes)
            if destination is destinations[-1]:
                message.content = b""  # free large content before publishing
            properties = message.properties if report is None else message.properties | {"report": report}
            encoded = encode_inbox(properties, destination.recipients, content, message.key)
            del content
            for recipient, body in encoded:
                if most is not None and len(body) > most:
                    raise TooLarge(f"the message JSON is {len(body)} bytes; the broker's limit is {most}")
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
        if isinstance(extracted := message.properties.pop("extracted", None), dict):  # too large for the history buffer
            names = extracted.get("headers")
            detail.fields, detail.subject = list(names) if isinstance(names, dict) else None, extracted.get("subject")
        self._events.write(MESSAGE_ACCEPTED, detail, **fields)

    def _log_dropped(self, drop: Dropped, message: ReceivedMessage, facts: SessionFacts) -> None:
        DROPPED.inc()
        fields = logged(message, facts)
        fields |= {"message_id": message.transaction_id, "hook": drop.hook, "point": drop.point}
        self._events.write(MESSAGE_DROPPED, **fields)

    def _refuse(self, error: Refusal | BrokerError, message: ReceivedMessage, facts: SessionFacts) -> Reply:
        """Log a rejection, save the message to ``rabbitmq-refused`` if configured, and return the reply."""
        if isinstance(error, TooLarge):
            message.content = b""  # otherwise the saved copy would be too large as well
        refusal = error if isinstance(error, Refusal) else not_stored(error)
        reply = refusal.reply
        REFUSED.labels(str(reply.code)).inc()
        fields = logged(message, facts)
        fields |= {"reply_code": reply.code, "enhanced_code": reply.status, "reason": refusal.reason}
        self._events.write(MESSAGE_REFUSED, **fields)
        self._evidence.keep(message, refusal)
        return reply


def logged(message: ReceivedMessage, facts: SessionFacts) -> Fields:
    """Return a message's common log fields, listing every recipient so that each is searchable."""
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
    """Return the rejection for a message that the broker did not confirm."""
    reply = codes.TOO_BIG if isinstance(error, TooLarge) else codes.TRY_LATER
    if isinstance(error, QueueFull):
        reply = codes.NO_STORAGE
    return Refusal(reply, stage="content", reason=str(error))


def accepted_reply(message: ReceivedMessage, *, smtputf8: bool) -> Reply:
    """Build the 250 reply, listing each recipient's message ID or, if there are too many, their range.

    Without SMTPUTF8 the reply must be ASCII (RFC 6531 §3.7.4.2), so domains are converted to A-labels.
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
