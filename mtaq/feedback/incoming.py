"""Verify the tokens in incoming reports, and pass late bounces on to the original sender.

A token identifies the copy; the addresses in a report never do. Whoever has a token can therefore affect only the
recipient that it was sent to.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from itertools import islice
from typing import Any

import orjson

from mtaq.feedback.classify import classify_report, list_reported_recipients
from mtaq.feedback.records import SentMail
from mtaq.feedback.service import FeedbackService
from mtaq.feedback.tokens import HEADER_NAME, TOKEN_PATTERN, UnsubscribeLink, mask_return_paths, mask_token
from mtaq.model.address import Address
from mtaq.model.amqp_headers import REDELIVERED_HEADER
from mtaq.model.codec import encode_content
from mtaq.model.copies import FOLLOW_UP_STEP, compute_checksum, derive_copy_id, format_amqp_id
from mtaq.model.queue_message import DSN_TYPE, QueueMessage
from mtaq.protocols.mime.headers import body_start
from mtaq.protocols.reports import Report
from mtaq.protocols.reports.categories import RECIPIENT_CATEGORIES
from mtaq.protocols.reports.original import RETURNED_TYPES
from mtaq.protocols.reports.parts import walk_parts
from mtaq.protocols.reports.report import NotAReport
from mtaq.protocols.smtp.grammar import to_a_label_domain

#: A longer bounce is passed on without the end of the message that it returns.
MAX_FORWARDED_BYTES = 256 * 1024
_MAX_CANDIDATES = 20
#: The NOTIFY condition under which the original sender gets each type of message.
_NOTIFY_CONDITIONS = {"bounce": "FAILURE", "other": "FAILURE", "delay": "DELAY", "success": "SUCCESS"}


class IncomingFeedback:
    """Handles mail to ``feedback-address``, and reports that quote a token."""

    def __init__(self, service: FeedbackService, address: str) -> None:
        self._service = service
        self._local_part, _, self._domain = address.partition("@")
        prefixes = rf"(?:{HEADER_NAME.lower()}:\s*|{re.escape(self._local_part)}\+)"
        self._find_tokens = re.compile(f"{prefixes}({TOKEN_PATTERN})".encode()).finditer

    def is_feedback_address(self, address: Address) -> bool:
        """Return whether *address* is ``feedback-address``, with or without a token."""
        is_local_part = address.local_part.lower().partition("+")[0] == self._local_part
        return is_local_part and bool(address.domain) and to_a_label_domain(address.domain) == self._domain

    def is_forged(self, address: Address) -> bool:
        """Return whether a feedback address has an invalid token."""
        return "+" in address.local_part and not self._service.tokens.is_valid(_get_token(address))

    async def handle(self, content: bytes, report: Report | None, recipient: Address) -> dict[str, Any] | None:
        """Act on a message to *recipient*; return ``report.linked``, or ``None`` if it has no valid token.

        Raises:
            BrokerError, StateUnavailable: The client must try again.
        """
        token = _get_token(recipient) if self.is_feedback_address(recipient) else ""
        is_returned = bool(token)
        if not token and report is not None and report.type in ("dsn", "arf"):
            token = await asyncio.to_thread(self._find_quoted_token, content)
        mail = await self._service.find(token) if token else None
        if mail is None:
            return None
        # The header stays in mail that the recipient sends on, so a DSN that only quotes it may be about someone else.
        if report and report.type == "dsn" and not is_returned and mail.address not in list_reported_recipients(report):
            return None
        feedback = classify_report(report, mail.address, content)
        feedback = feedback._replace(description=mask_return_paths(feedback.description))
        if feedback.category in RECIPIENT_CATEGORIES and not mail.is_trusted:  # scripts suppress for these categories
            feedback = feedback._replace(category="other")
        is_for_sender = is_returned and (report is None or report.type != "arf")
        if is_for_sender and mail.dsn_queue is not None and _NOTIFY_CONDITIONS[feedback.type] in mail.notify:
            message = await asyncio.to_thread(self._build_forward, content, mail, token)
            await self._service.pass_on(token, mail.dsn_queue, message)
        is_new = await self._service.handle(token, mail, feedback)
        details = {"properties": mail.properties, "verified": True, "feedback": feedback.type, "duplicate": not is_new}
        return mail.describe() | details

    def _find_quoted_token(self, content: bytes) -> str:
        """Return the first valid token in a report, even if the returned message is encoded; empty if there is none."""
        texts = [content]
        with contextlib.suppress(NotAReport):
            texts[:0] = [part.decode_body() for part in walk_parts(content) if part.media_type in RETURNED_TYPES][:1]
        tokens = (match[1].decode() for text in texts for match in self._find_tokens(text.lower()))
        return next(filter(self._service.tokens.is_valid, islice(tokens, _MAX_CANDIDATES)), "")

    def _build_forward(self, content: bytes, mail: SentMail, token: str) -> QueueMessage:
        """Return the message that passes a bounce or automatic reply on to the original sender.

        The sender must learn neither the token, with which it could forge a bounce that suppresses the recipient for
        everyone, nor the unsubscribe link, because it may be anyone who posted to a list.
        """
        if len(content) > MAX_FORWARDED_BYTES:
            content = content[: content.rfind(b"\n", 0, MAX_FORWARDED_BYTES) + 1]
        content = mask_token(content, token)
        if mail.list_name:
            link = UnsubscribeLink(mail.address, mail.list_name, mail.message_id, mail.copy_id)
            content = mask_token(content, self._service.tokens.create_link(link))
        header_bytes = body_start(content)
        header, body = content[:header_bytes], content[header_bytes:]
        if re.search(rb"(?im)^dkim-signature:", header):  # masking breaks it, so the author's domain would fail DMARC
            author = "X-Original-From" if re.search(rb"(?im)^reply-to:", header) else "Reply-To"
            header = re.sub(rb"(?im)^from:", f"From: MAILER-DAEMON@{self._domain}\r\n{author}:".encode(), header)
        name, text = encode_content(header + body)
        copy_id = derive_copy_id(mail.copy_id, body)  # the same for a repeated message, whose trace headers differ
        properties = {
            "message-id": copy_id,
            "envelope": "",
            "recipient": mail.envelope,
            "dsn": {"notify": "NEVER"},
            "connection": {"trusted": False},  # or it could be signed with our DKIM keys
            name: text,
        }
        return QueueMessage(
            body=orjson.dumps(properties),
            type=DSN_TYPE,
            correlation_id=copy_id,
            publish_id=format_amqp_id(copy_id, compute_checksum(properties), mail.copy_id, FOLLOW_UP_STEP),
            headers=REDELIVERED_HEADER.write(),
        )


def _get_token(address: Address) -> str:
    return address.local_part.lower().partition("+")[2]
