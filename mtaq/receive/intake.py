# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The inbound flow: turn a complete transaction into one queue message per recipient, and reply.

Only this module answers content with 250, and only after the broker has confirmed every copy. Failures are transient
unless the client has to change the message.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from mtaq.broker.port import Broker
from mtaq.feedback.incoming import IncomingFeedback
from mtaq.feedback.unverified import UnverifiedLinker
from mtaq.model.amqp_headers import TRACE_HEADER, Headers
from mtaq.model.codec import STORED_PROPERTIES, stored_properties
from mtaq.model.copies import (
    DIGESTED_PROPERTIES,
    RECEIVED_STEP,
    add_envelope,
    compute_digest,
    derive_copy_id,
    fingerprint_content,
    format_amqp_id,
)
from mtaq.model.errors import BrokerError, QueueFull, StoreError, TooLarge
from mtaq.model.identity import RANDOM_BYTES, TRACE_RANDOM_BYTES, make_traceparent, transaction_id
from mtaq.model.queue_message import INBOX_TYPE, REPORT_TYPE, QueueMessage
from mtaq.model.reply import Reply
from mtaq.model.stored_key import StoredKey
from mtaq.protocols.mailauth.from_field import list_authors
from mtaq.protocols.mime.extract import extract_shared_fields
from mtaq.protocols.mime.headers import body_start, find_special_headers
from mtaq.protocols.mime.tidy import HIDDEN_HEADERS, remove_hidden_headers
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.grammar import to_a_label_domain
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive.decisions import call_message_hooks
from mtaq.receive.incoming import store_error_reply
from mtaq.receive.message import (
    InboxRecipient,
    MessageDropped,
    MessageRejected,
    ReceivedMessage,
    SessionContext,
    encode_inbox,
)
from mtaq.receive.publish import publish_all
from mtaq.receive.rejected_mail import RejectedMailSaver
from mtaq.receive.repairs import add_missing_headers, build_missing_from, insert_blank_line, merge_repeated_recipients
from mtaq.receive.reports import ReportReader
from mtaq.receive.senders import SenderGuard
from mtaq.receive.steps import (
    apply_mq_headers,
    build_trace_headers,
    drop_forged_results,
    run_checks,
    update_extracted,
)
from mtaq.rules.state import State
from mtaq.storage.content.store import MessageStore
from mtaq.storage.history.writer import EventDetail
from mtaq.storage.quotas.local import QuotaCharge
from mtaq.telemetry.batched_counter import BatchedCounter
from mtaq.telemetry.event_types import MESSAGE_ACCEPTED, MESSAGE_DROPPED, MESSAGE_REFUSED, STORE_LOST, Fields
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter

#: The final reply lists each message ID only if it fits this size and the line limit of RFC 5321 §4.5.3.1.5.
MAX_ID_LIST_BYTES: Final = 2000
MAX_REPLY_LINE_BYTES: Final = 512

#: ``250-2.6.0 `` and the line end.
REPLY_LINE_OVERHEAD_BYTES: Final = 12

#: The AMQP priority is a single byte.
MAX_PRIORITY: Final = 255

_NO_PROPERTIES: Final[dict[str, Any]] = {}

ACCEPTED: Final = counter("mtaq_messages_accepted", "Messages accepted with 250, counted per recipient.")
REJECTED: Final = counter("mtaq_messages_refused", "Transactions rejected after their content was received.", ("code",))
DROPPED: Final = counter(
    "mtaq_messages_dropped", "Transactions accepted with 250 but dropped by a hook or pipeline step."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class IntakeOptions:
    """Queues and limits for inbound mail.

    Attributes:
        inbox: Queue for received mail; ``None`` discards it.
        local: Queue for mail to local addresses; defaults to the inbox.
        reports: Queue for reports to local addresses; defaults to the queue for local mail.
        refused: Queue for rejected mail, if any.
        has_feedback_queue: Whether ``rabbitmq-feedback`` is set, which keeps verified feedback out of local mail.
        server_id: Prefix of message IDs.
        broker_max_bytes: The broker's message size limit, if any.
        store_threshold: Content larger than this many bytes goes to the message store.
        store_total_threshold: So does content whose copies together are larger than this, if the store is available.
        trace_share: The trace sampling rate, as a number of messages out of 256.
    """

    inbox: str | None
    local: str | None = None
    reports: str | None = None
    refused: str | None = None
    has_feedback_queue: bool = False
    server_id: str
    broker_max_bytes: int | None
    store_threshold: float = math.inf
    store_total_threshold: float = math.inf
    trace_share: int = 0


@dataclass(slots=True)
class QueueRoute:
    """A destination queue and the recipients routed to it.

    Attributes:
        is_final: Whether this is final delivery, which adds a Return-Path (RFC 5321 §4.4).
        report: The parsed report, if the message is one.
        type: The AMQP message type.
        is_archive: Whether these are additional copies, which need their own IDs.
    """

    queue: str
    recipients: Sequence[InboxRecipient]
    is_final: bool = False
    report: dict[str, Any] | None = None
    type: str = INBOX_TYPE
    is_archive: bool = False


class Intake:
    """Accepts complete messages from all SMTP sessions and spool files of a process."""

    def __init__(
        self,
        options: IntakeOptions,
        *,
        broker: Broker,
        state: State,
        rejected_mail: RejectedMailSaver,
        store: MessageStore | None = None,
        senders: SenderGuard | None = None,
        feedback: IncomingFeedback | None = None,
        linker: UnverifiedLinker | None = None,
        events: EventLog,
        clock: Callable[[], datetime],
    ) -> None:
        self._options = options
        self._broker = broker
        self._state = state
        self._rejected_mail_saver = rejected_mail
        self._store = store
        self._sender_guard = senders
        self._events = events
        self._clock = clock
        self._accepted_counter = BatchedCounter(ACCEPTED)
        self._feedback = feedback
        self._report_reader = ReportReader(
            events=events, broker_max_bytes=options.broker_max_bytes, feedback=feedback, linker=linker
        )

    async def accept(
        self, transaction: MailTransaction, content: bytes, context: SessionContext, key: StoredKey | None = None
    ) -> Reply:
        """Check, process and publish a message; reply 250 only once every copy is confirmed.

        If *key* is given, the content is already in the message store and *content* holds only the headers.
        """
        now, policy, options = self._clock(), context.policy, context.policy.options
        entropy = os.urandom(RANDOM_BYTES + TRACE_RANDOM_BYTES)
        message_id = transaction_id(self._options.server_id, now=now, random_bytes=entropy[:RANDOM_BYTES])
        message = ReceivedMessage.from_transaction(transaction, content, context, transaction_id=message_id, now=now)
        content = b""  # drop the reference so that large content can be freed early
        if key is not None:
            self._attach_stored_body(message, key)
        reply = build_accepted_reply(message, smtputf8=transaction.smtputf8)
        user, recipient_count = context.connection.user, len(message.recipients)
        senders = None if user is None else self._sender_guard
        charge: QuotaCharge | None = None
        try:
            header_names = find_special_headers(message.content)  # used to skip steps that have nothing to do
            if header_names.count(b"received") > options.smtp_max_hops:
                raise MessageRejected(codes.MAIL_LOOP, stage="content", reason="too many Received headers")
            if policy.checks is not None and options.smtp_check:
                await run_checks(message, context, policy.checks)  # before the content is modified
            connection = message.properties.get("connection")
            if connection is not None and not connection["trusted"]:  # see ``mtaq.deliver.forwarding``
                connection["authors"] = list_authors(message.content)
            header_names = self._repair_structure(message, context, header_names)
            header_properties = apply_mq_headers(message, context) if b"x-mq-" in header_names else _NO_PROPERTIES
            if b"authentication-results" in header_names:
                await drop_forged_results(message, context)
            if "bcc" in options.smtp_repair and not HIDDEN_HEADERS.isdisjoint(header_names):
                message.content = remove_hidden_headers(message.content)
                message.repaired += ("bcc",)
            if senders is not None:
                senders.check_message(
                    user, message, header_properties, build_missing_from(message, context, header_names)
                )
            await update_extracted(message, options.smtp_parse)
            if (context.hook is not None or policy.pipeline is not None) and await call_message_hooks(message, context):
                await update_extracted(message, options.smtp_parse)
                header_names = find_special_headers(message.content)
            if b"date" not in header_names or b"message-id" not in header_names or b"from" not in header_names:
                add_missing_headers(message, context, header_names)
            if key is not None and message.key is None:  # a hook replaced the content
                await self._discard_stored(key)
            destinations = await self._route(message, context)
            if senders is not None:
                charge = await senders.charge(user, recipient_count)
            copy_count = sum([len(destination.recipients) for destination in destinations])
            if self._must_store(message) or len(message.content) * copy_count > self._options.store_total_threshold:
                await self._store_content(message, copy_count)
            traceparent = make_traceparent(entropy[RANDOM_BYTES:], sample_threshold=self._options.trace_share)
            headers = TRACE_HEADER.write(traceparent)
            await publish_all(self._broker, self._build_copies(message, destinations, context, headers))
            self._log_accepted(message, destinations, context, headers)
            return reply
        except BrokerError as error:  # keep the stored content: some copies may have been published
            self._refund_quota(charge)
            return self._reject(error, message, context)
        except MessageRejected as rejection:
            self._refund_quota(charge)
            reply = self._reject(rejection, message, context)
        except MessageDropped as drop:
            self._log_dropped(drop, message, context)
        await self._discard_stored(key)
        return reply

    def _repair_structure(self, message: ReceivedMessage, context: SessionContext, names: list[bytes]) -> list[bytes]:
        """Repair the header section, given the *names* from ``find_special_headers``, and return the new names."""
        if (b"" in names or b"from" not in names) and insert_blank_line(message, context, names):
            names = find_special_headers(message.content)
            if message.key is not None:
                self._attach_stored_body(message, message.key)
        if names.count(b"to") > 1 or names.count(b"cc") > 1:
            merge_repeated_recipients(message, context, names)
        return names

    def _refund_quota(self, charge: QuotaCharge | None) -> None:
        """Give back the quota for a rejected message, so that retries during an outage do not use it up."""
        if charge is not None and self._sender_guard is not None:
            self._sender_guard.refund(charge)

    def _attach_stored_body(self, message: ReceivedMessage, key: StoredKey) -> None:
        """Link *message* to its content in the store."""
        assert self._store is not None
        assert key.size_bytes is not None
        message.key, message.stored = key, self._store.body(key)
        message.properties["size"] = key.size_bytes

    def _must_store(self, message: ReceivedMessage) -> bool:
        return message.key is not None or len(message.content) > self._options.store_threshold

    async def _store_content(self, message: ReceivedMessage, copy_count: int) -> None:
        """Write the content to the message store, and record in its key how many queue messages will refer to it."""
        if not copy_count:  # no queue is configured for this message
            await self._discard_stored(message.key)
            return
        if message.key is None:
            assert self._store is not None
            content = message.content
            try:
                message.key = await self._store.put(content, header_bytes=body_start(content))
            except StoreError as error:
                self._events.write(STORE_LOST, message_id=message.transaction_id, reason=str(error))
                if not self._must_store(message):
                    return
                raise MessageRejected(store_error_reply(error), stage="content", reason=str(error)) from error
            message.content = content[: message.key.header_bytes]
            for name in STORED_PROPERTIES:  # discard any key that a hook set
                message.properties.pop(name, None)
        message.key = message.key._replace(copies=copy_count)

    async def _discard_stored(self, key: StoredKey | None) -> None:
        if key is not None and self._store is not None:
            await self._store.discard(key)

    async def _route(self, message: ReceivedMessage, context: SessionContext) -> list[QueueRoute]:
        """Group the recipients by queue. Recipients whose queue is disabled are discarded."""
        options, archive = self._options, context.policy.options.smtp_archive
        recipients = message.recipients if archive is None else message.recipients_with_bcc(archive.address)
        local_recipients: list[InboxRecipient] = []
        nonlocal_recipients: list[InboxRecipient] = []
        for recipient in recipients:
            is_local = self._state.is_local(recipient.address, context.policy.options.smtp_recipient_delimiter)
            is_local = is_local or (
                self._feedback is not None and self._feedback.is_feedback_address(recipient.address)
            )
            (local_recipients if is_local else nonlocal_recipients).append(recipient)
        destinations = []
        if local_recipients:
            destinations += await self._route_local(local_recipients, message, context)
        if nonlocal_recipients and options.inbox:
            destinations.append(QueueRoute(options.inbox, nonlocal_recipients))
        if archive is not None and archive.queue and message.recipients:
            destinations.append(QueueRoute(archive.queue, message.recipients, is_archive=True))
        return destinations

    async def _route_local(
        self, recipients: Sequence[InboxRecipient], message: ReceivedMessage, context: SessionContext
    ) -> list[QueueRoute]:
        """Route mail for local recipients. An archive copy is never treated as a report."""
        local_queue, reports = self._options.local or self._options.inbox or "", self._options.reports
        original_recipients = [recipient for recipient in recipients if recipient in message.recipients]
        read_result = await self._report_reader.read(message, original_recipients, context)
        report = read_result.report
        if read_result.is_handled:  # a script that forwards the inbox would send it back here
            local_queue = self._options.local or ""
            if self._options.has_feedback_queue:  # and so would one that forwards local mail; keep only archive copies
                recipients = [recipient for recipient in recipients if recipient not in original_recipients]
        if report is None or not reports:
            routes = [QueueRoute(local_queue, recipients, True, report)]
        else:
            archive_recipients = [recipient for recipient in recipients if recipient not in original_recipients]
            routes = [
                QueueRoute(reports, original_recipients, True, report, REPORT_TYPE),
                QueueRoute(local_queue, archive_recipients, True),
            ]
        return [destination for destination in routes if destination.queue and destination.recipients]

    def _build_copies(
        self,
        message: ReceivedMessage,
        destinations: Sequence[QueueRoute],
        context: SessionContext,
        headers: Headers,
    ) -> Iterator[tuple[str, QueueMessage]]:
        """Lazily yield the queue name and message for each recipient."""
        priority, max_bytes = min(message.properties.get("priority") or 0, MAX_PRIORITY), self._options.broker_max_bytes
        for destination in destinations:
            report, message_type = destination.report, destination.type
            content = build_trace_headers(message, context, is_final=destination.is_final) + message.content
            message.published_bytes = len(content) + (0 if message.key is None else message.key.body_bytes)
            if destination is destinations[-1]:
                message.content = b""  # free large content before publishing
            properties = message.properties if report is None else message.properties | {"report": report}
            has_first = len(destinations) == 1 or destination is _find_first(destination.queue, destinations, message)
            encoded_copies = encode_inbox(properties, destination.recipients, content, message.key, has_first=has_first)
            fingerprint, step = _fingerprint(properties, content, message.key)
            del content
            for recipient, body in encoded_copies:
                if max_bytes is not None and len(body) > max_bytes:
                    raise TooLarge(f"the message JSON is {len(body)} bytes; the broker's limit is {max_bytes}")
                checksum = add_envelope(fingerprint, message.envelope, str(recipient.address))
                copy_id, parent_id = recipient.message_id, ""
                if destination.is_archive:
                    copy_id, parent_id = derive_copy_id(copy_id, b"archive"), copy_id
                queue_message = QueueMessage(
                    body=body,
                    type=message_type,
                    correlation_id=recipient.message_id,
                    publish_id=format_amqp_id(copy_id, checksum, parent_id, step),
                    priority=priority,
                    headers=headers,
                )
                yield destination.queue, queue_message
                del body, queue_message

    def _log_accepted(
        self,
        message: ReceivedMessage,
        destinations: Sequence[QueueRoute],
        context: SessionContext,
        headers: Headers,
    ) -> None:
        self._accepted_counter.inc(len(message.recipients))
        fields = message_log_fields(message, context)
        fields["message_id"] = message.transaction_id
        fields["queue"] = " ".join([destination.queue for destination in destinations]) or None
        fields["repaired"] = " ".join(message.repaired) or None
        fields["duration_ms"] = int((self._clock() - message.received_at).total_seconds() * 10_000 + 0.5) / 10
        detail = EventDetail(headers, message.properties, message.published_bytes)
        if isinstance(extracted := message.properties.pop("extracted", None), dict):  # too large for the history buffer
            extracted_headers = extracted.get("headers")
            detail.fields, detail.subject = (
                list(extracted_headers) if isinstance(extracted_headers, dict) else None,
                extracted.get("subject"),
            )
            detail.header_id = extracted.get("message-id")
        self._events.write(MESSAGE_ACCEPTED, detail, **fields)

    def _log_dropped(self, drop_error: MessageDropped, message: ReceivedMessage, context: SessionContext) -> None:
        DROPPED.inc()
        fields = message_log_fields(message, context)
        fields |= {"message_id": message.transaction_id, "hook": drop_error.hook, "point": drop_error.point}
        self._events.write(MESSAGE_DROPPED, **fields)

    def _reject(self, error: MessageRejected | BrokerError, message: ReceivedMessage, context: SessionContext) -> Reply:
        """Log a rejection, save the message to ``rabbitmq-refused`` if configured, and return the reply."""
        if isinstance(error, TooLarge):
            message.content = b""  # otherwise the saved copy would be too large as well
        rejection = error if isinstance(error, MessageRejected) else broker_error_rejection(error)
        reply = rejection.reply
        REJECTED.labels(str(reply.code)).inc()
        fields = message_log_fields(message, context)
        fields |= {"reply_code": reply.code, "enhanced_code": reply.status, "reason": rejection.reason}
        is_parsed = context.policy.options.smtp_parse != "none"
        headers = extract_shared_fields(message.content, "") if is_parsed else {}
        self._events.write(MESSAGE_REFUSED, EventDetail(subject=headers.get("subject")), **fields)
        self._rejected_mail_saver.save(message, rejection)
        return reply


def _find_first(queue: str, destinations: Sequence[QueueRoute], message: ReceivedMessage) -> QueueRoute:
    """Return the route that has the first copy in *queue*. The archive address counts only if it is alone there."""
    routes = [route for route in destinations if route.queue == queue]
    return next((route for route in routes if route.recipients[0] in message.recipients), routes[0])


def message_log_fields(message: ReceivedMessage, context: SessionContext) -> Fields:
    """Return a message's common log fields, listing every recipient so that each is searchable."""
    client, recipients, properties = context.connection, message.recipients, message.properties
    fields: Fields = {
        "session_id": context.session_id,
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
    return fields if message.checks is None else {**fields, **message.checks.log_fields()}


def broker_error_rejection(error: BrokerError) -> MessageRejected:
    """Return the rejection for a message that the broker did not confirm."""
    reply = codes.TOO_BIG if isinstance(error, TooLarge) else codes.TRY_LATER
    if isinstance(error, QueueFull):
        reply = codes.NO_STORAGE
    return MessageRejected(reply, stage="content", reason=str(error))


def build_accepted_reply(message: ReceivedMessage, *, smtputf8: bool) -> Reply:
    """Build the 250 reply, listing each recipient's message ID or, if there are too many, their range.

    Without SMTPUTF8 the reply must be ASCII (RFC 6531 §3.7.4.2), so domains are converted to A-labels.
    """
    lines = ["accepted"]
    total_bytes = 0
    for recipient in message.recipients:
        address = recipient.address
        if not smtputf8 and not address.domain.isascii():
            address = address._replace(domain=to_a_label_domain(address.domain))
        line = f"{recipient.message_id} for {address}"
        line_bytes = len(line.encode()) + REPLY_LINE_OVERHEAD_BYTES
        total_bytes += line_bytes
        if total_bytes > MAX_ID_LIST_BYTES - 24 or line_bytes > MAX_REPLY_LINE_BYTES:
            return Reply(250, "2.6.0", (f"{message.transaction_id}.1-{len(message.recipients)} accepted",))
        lines.append(line)
    return Reply(250, "2.6.0", tuple(lines))


def _fingerprint(properties: Mapping[str, Any], content: bytes, key: StoredKey | None) -> tuple[str, str]:
    """Return the content fingerprint that the JSON of each recipient has, and the step for its AMQP ID."""
    content_properties: Mapping[str, Any] = {"mime": content} if key is None else stored_properties(content, str(key))
    mail = {name: properties[name] for name in DIGESTED_PROPERTIES if name in properties}
    mail.update(content_properties)
    return fingerprint_content(mail), RECEIVED_STEP + compute_digest(mail)
