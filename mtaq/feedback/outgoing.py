"""Add the signed return path, the token header and the unsubscribe link to outgoing mail."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import orjson

from mtaq.feedback.records import Feedback, SentMail, select_custom_properties
from mtaq.feedback.service import FeedbackService
from mtaq.feedback.tokens import HEADER_NAME, UnsubscribeLink
from mtaq.mime.edit import edit_headers
from mtaq.mime.headers import header_end
from mtaq.model.errors import BadMessage
from mtaq.model.message import OutboxMessage
from mtaq.smtp.client_commands import Transaction
from mtaq.smtp.grammar import parse_mailbox
from mtaq.state.rule_set import LiveRules
from mtaq.state.rules.rewrite import RewriteResult, rewrite
from mtaq.state.values import normalize_address
from mtaq.templating.render import add_link_variable

#: With these limits, the link fits in a header line.
MAX_LIST_NAME_BYTES, MAX_LINK_MESSAGE_ID_BYTES = 100, 100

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

    def add_template_variable(self, message: OutboxMessage, default_message_id: str) -> OutboxMessage:
        """Return a templated message with its unsubscribe link among the variables, if it has a list.

        Raises:
            BadMessage: The list's name is invalid.
        """
        link = self._build_link(message, message.message_id or default_message_id)
        return message if link is None else add_link_variable(message, link)

    async def prepare(self, message: OutboxMessage, transaction: Transaction, *, keeps_sender: bool) -> Transaction:
        """Return the transaction with its feedback headers and return path. Call this before DKIM signing.

        If the copy cannot be recorded, it keeps its own return path, so that its sender gets any late bounce.

        Args:
            message: The outbox message, before any rewrite rule.
            keeps_sender: Whether the route dictates the envelope sender.

        Raises:
            BadMessage: The list's name is invalid.
        """
        link, feedback_address = self._build_link(message, message.message_id), self._options.feedback_address
        if link is not None:
            transaction = replace(transaction, content=_add_unsubscribe_headers(transaction.content, link), copies=1)
        if not message.envelope or _is_false(self._find_property(message, "feedback")):
            feedback_address = None
        if link is None and feedback_address is None:
            return transaction
        mail = self._describe(message)
        token = self._service.tokens.create(mail.copy_id, mail.address)
        if not await self._service.record(token, mail) or feedback_address is None:
            return transaction
        sender = transaction.reverse_path
        if sender is not None and not keeps_sender and self._rewrite(message).envelope == message.envelope:
            sender = parse_mailbox(feedback_address.replace("@", f"+{token}@"), strict=False, smtputf8=False)
        content = f"{HEADER_NAME}: {token}\r\n".encode() + transaction.content
        return replace(transaction, reverse_path=sender, content=content, copies=1)

    async def suppress_bad_mailbox(self, message: OutboxMessage, reply: str) -> None:
        """Suppress the recipient of a message that was rejected with *reply*, if ``feedback-suppress`` is on."""
        if self._options.feedback_suppress:
            self._service.suppress_in_background(self._describe(message), Feedback("bounce", reply))

    def _describe(self, message: OutboxMessage) -> SentMail:
        settings, properties = self._service.settings, message.properties
        return SentMail(
            message_id=message.message_id,
            copy_id=message.copy_id,
            recipient=message.recipient,
            address=self._find_address(message),
            envelope=message.envelope,
            attempt=message.attempts + 1,
            tags=list(message.tags),
            properties=select_custom_properties(properties),
            queues=dict(message.queues),
            dsn_queue=message.queues.get("dsn", settings.dsn_queue if self._may_bounce(properties) else None),
            notify=list(message.dsn.notify or settings.deliver.dsn_notify),
            is_trusted=self._is_trusted(properties),
        )

    def _find_address(self, message: OutboxMessage) -> str:
        """Return the address that the suppression list is checked for."""
        recipient = self._rewrite(message).recipient
        try:
            return normalize_address(parse_mailbox(recipient, strict=False, smtputf8=True))
        except ValueError:  # the attempt will fail
            return recipient

    def _find_property(self, message: OutboxMessage, name: str) -> Any:
        """Return a property as the rewrite rules leave it, which is what the suppression list is checked for."""
        return self._rewrite(message).properties.get(name, message.properties.get(name))

    def _rewrite(self, message: OutboxMessage) -> RewriteResult | OutboxMessage:
        return rewrite(self._rules, message.envelope, message.recipient, tags=message.tags) or message

    def _build_link(self, message: OutboxMessage, message_id: str) -> str | None:
        url, list_name = self._options.unsubscribe_url, self._find_property(message, "list")
        if url is None or list_name is None:
            return None
        check_list_name(list_name)
        if len(orjson.dumps(message_id)) > MAX_LINK_MESSAGE_ID_BYTES:
            message_id = ""
        subscription = UnsubscribeLink(self._find_address(message), list_name, message_id, message.copy_id)
        return f"{url}/{self._service.tokens.encrypt('link', [*subscription])}"


def check_list_name(name: object) -> None:
    """Raise ``BadMessage`` unless *name* is valid as the ``list`` property."""
    if not (isinstance(name, str) and name.isprintable() and 0 < len(name.encode()) <= MAX_LIST_NAME_BYTES):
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
