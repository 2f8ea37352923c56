"""Add the signed return path, the token header and the unsubscribe link to outgoing mail."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from mtaq.feedback.records import (
    MAX_LIST_NAME_BYTES,
    Feedback,
    SentMail,
    extract_domain,
    find_addresses,
    normalize_recipient,
    read_list_name,
    select_custom_properties,
)
from mtaq.feedback.service import FeedbackService
from mtaq.feedback.tokens import HEADER_NAME, TOKEN_LENGTH, UnsubscribeLink
from mtaq.model.errors import BadMessage
from mtaq.model.message import OutboxMessage
from mtaq.protocols.mime.edit import edit_headers
from mtaq.protocols.mime.headers import header_end
from mtaq.protocols.reports.categories import MAX_MATCH_CHARS
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.protocols.smtp.grammar import parse_mailbox
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.types.rewrite import RewriteResult, rewrite
from mtaq.telemetry.event_types import FEEDBACK_INVALID_LIST
from mtaq.templating.render import add_link_variable

_UNSUBSCRIBE_HEADER = re.compile(rb"^list-unsubscribe[ \t]*:(.*(?:\n[ \t].*)*)", re.IGNORECASE | re.MULTILINE)
_MAILTO_URI = re.compile(rb"<mailto:[!-;=?-~]{1,900}>", re.IGNORECASE)

PropertyTest = Callable[[Mapping[str, Any]], bool]


class OutgoingFeedback:
    """Prepares mail for feedback, in a delivery worker.

    Args:
        may_bounce: See ``DeliveryNames``.
        is_trusted: See ``DeliveryNames``.
    """

    def __init__(
        self, service: FeedbackService, rules: LiveRules, *, may_bounce: PropertyTest, is_trusted: PropertyTest
    ) -> None:
        self._service = service
        self._options = service.settings.feedback
        self._rules = rules
        self._may_bounce = may_bounce
        self._is_trusted = is_trusted

    @property
    def domain(self) -> str:
        """The domain of the signed return paths; empty without ``feedback-address``."""
        return (self._options.feedback_address or "").rpartition("@")[2]

    def add_template_variable(self, message: OutboxMessage, default_message_id: str) -> OutboxMessage:
        """Return a templated message with its unsubscribe link among the variables, if it has a list."""
        link = self._build_link(message, message.message_id or default_message_id)
        return message if link is None else add_link_variable(message, link)

    async def prepare(
        self, message: OutboxMessage, transaction: Transaction, *, keeps_sender: bool, is_lmtp: bool = False
    ) -> Transaction:
        """Return the transaction with its feedback headers and return path. Call this before DKIM signing.

        If the copy cannot be recorded, it keeps its own return path, so that its sender gets any late bounce.

        Args:
            message: The outbox message, before any rewrite rule.
            keeps_sender: Whether the route dictates the envelope sender.
            is_lmtp: Whether the route leads to our own mailboxes.
        """
        link, feedback_address = self._build_link(message, message.message_id), self._options.feedback_address
        if link is not None:
            transaction = replace(transaction, content=_add_unsubscribe_headers(transaction.content, link), copies=1)
        elif self._options.unsubscribe_url and self._find_property(message, "list") is not None:
            self._service.events.write(FEEDBACK_INVALID_LIST, message_id=message.message_id, copy_id=message.copy_id)
        if not message.envelope or _is_false(self._find_property(message, "feedback")):
            feedback_address = None
        if link is None and feedback_address is None:
            return transaction
        mail = self._describe(message, self._rewrite(message), is_lmtp=is_lmtp)
        token = self._service.tokens.create(mail.copy_id, mail.address)
        if not await self._service.record(token, mail) or feedback_address is None:
            return transaction
        sender = transaction.reverse_path
        if sender is not None and not keeps_sender and self._rewrite(message).envelope == message.envelope:
            sender = parse_mailbox(feedback_address.replace("@", f"+{token}@"), strict=False, smtputf8=False)
        content = f"{HEADER_NAME}: {token}\r\n".encode() + transaction.content
        return replace(transaction, reverse_path=sender, content=content, copies=1)

    def handle_rejection(
        self, message: OutboxMessage, sent: OutboxMessage, rejection: Feedback, *, is_lmtp: bool, is_from_mx: bool
    ) -> None:
        """Suppress the recipient of a permanently rejected message, if ``decide_suppression`` says so.

        Args:
            sent: The *message* after the rewrite rules of the attempt, which may have changed since.
        """
        rejection = rejection._replace(addresses=tuple(find_addresses(rejection.description[:MAX_MATCH_CHARS])))
        mail = self._describe(message, sent, is_lmtp=is_lmtp)
        self._service.suppress_in_background(mail, rejection, is_from_mx=is_from_mx)

    def find_link_start(self, message: OutboxMessage) -> str | None:
        """Return what ``mask_token`` needs to mask a message's unsubscribe link, if its template had one."""
        link = None if message.template is None else self._build_link(message, message.message_id)
        return None if link is None else link.rpartition("/")[2][:TOKEN_LENGTH]

    def _describe(self, message: OutboxMessage, sent: RewriteResult | OutboxMessage, *, is_lmtp: bool) -> SentMail:
        settings, properties = self._service.settings, message.properties
        return SentMail(
            message_id=message.message_id,
            copy_id=message.copy_id,
            recipient=message.recipient,
            address=normalize_recipient(sent.recipient),
            envelope=message.envelope,
            attempt=message.attempts + 1,
            tags=list(message.tags),
            properties=select_custom_properties(properties),
            queues=dict(message.queues),
            dsn_queue=message.queues.get("dsn", settings.dsn_queue if self._may_bounce(properties) else None),
            notify=list(message.dsn.notify or settings.deliver.dsn_notify),
            is_trusted=self._is_trusted(properties),
            is_local=is_lmtp,
            has_own_smarthost=message.smarthost is not None,
            sender_domain=extract_domain(sent.envelope),
            list_name=read_list_name(self._find_property(message, "list")),
        )

    def _find_property(self, message: OutboxMessage, name: str) -> Any:
        """Return a property as the rewrite rules leave it, which is what the suppression list is checked for."""
        return self._rewrite(message).properties.get(name, message.properties.get(name))

    def _rewrite(self, message: OutboxMessage) -> RewriteResult | OutboxMessage:
        return rewrite(self._rules, message.envelope, message.recipient, tags=message.tags) or message

    def _build_link(self, message: OutboxMessage, message_id: str) -> str | None:
        url, list_name = self._options.unsubscribe_url, read_list_name(self._find_property(message, "list"))
        if url is None or not list_name:
            return None
        address = normalize_recipient(self._rewrite(message).recipient)
        link = UnsubscribeLink(address, list_name, message_id, message.copy_id)
        return f"{url}/{self._service.tokens.create_link(link)}"


def check_list_name(name: object) -> None:
    """Raise ``BadMessage`` if the ``list`` property is a string but not a valid name. Other types are custom data."""
    if isinstance(name, str) and not read_list_name(name):
        raise BadMessage(f"list: expected a name of 1 to {MAX_LIST_NAME_BYTES} bytes without control characters")


def _is_false(value: object) -> bool:
    """Return whether a property is false. An ``x-mq-*`` header sets it to a string."""
    return str(value).lower() in ("false", "no", "off", "0")


def _add_unsubscribe_headers(content: bytes, link: str) -> bytes:
    """Replace any unsubscribe headers with those of RFC 8058, keeping a ``mailto:`` URI as the alternative."""
    match = _UNSUBSCRIBE_HEADER.search(content, 0, header_end(content))
    uris = [f"<{link}>".encode(), *(_MAILTO_URI.findall(match[1])[:1] if match else ())]
    content = edit_headers(content, {"remove": ["List-Unsubscribe", "List-Unsubscribe-Post"]}, smtputf8=False)
    fields = b"List-Unsubscribe: %b\r\nList-Unsubscribe-Post: List-Unsubscribe=One-Click\r\n" % b",\r\n ".join(uris)
    return fields + content
