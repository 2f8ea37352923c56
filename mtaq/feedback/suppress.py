"""Decide whether a rejection, a late bounce or a complaint suppresses its recipient.

A suppression stops other mail, so it needs unambiguous evidence. Without that, only the result reports the feedback.
"""

from __future__ import annotations

import re
from datetime import datetime, timedelta

from mtaq.feedback.records import Feedback, SentMail
from mtaq.protocols.reports.categories import ADDRESS
from mtaq.rules.suppressions import Suppression, format_list_tag

#: Servers make mistakes, and a mailbox may be created later.
BOUNCE_SUPPRESSION_TTL = timedelta(days=30)

#: RFC 3463 §3.2, and Exchange's "RecipientNotFound".
_UNKNOWN_RECIPIENT_STATUSES = ("5.1.1", "5.1.10")
_UNKNOWN_RECIPIENT = re.compile(
    r"(?:no such|unknown) (?:user|recipient|mailbox)"
    r"|(?:user|recipient|mailbox) (?:is )?(?:unknown|not found|does ?n[o']t exist)",
    re.IGNORECASE,
)
_ACCOUNT_STATE = re.compile(
    r"disabled|suspend|\bb?locked|inactive|deactivat|closed|expired|\bsend(?:er|ing)\b|log ?in|authenticat"
    r"|\byour (?:account|user|mailbox|address)",
    re.IGNORECASE,
)


def decide_suppression(
    mail: SentMail, feedback: Feedback, now: datetime, *, is_from_mx: bool = False
) -> Suppression | None:
    """Return the suppression that *feedback* on *mail* justifies, without its reason, or ``None``.

    Args:
        is_from_mx: Whether the recipient's MX host gave the reply to mtaq, so that it cannot concern our own account.
    """
    # An outsider can send any mail to any local address, and a message's own smarthost can give any answer.
    if not mail.is_trusted or mail.is_local or mail.has_own_smarthost:
        return None
    if feedback.names_other_address(mail.address):  # an alias has other members
        return None
    if feedback.type == "complaint":
        if mail.list_name:
            return Suppression(pattern=mail.address, tag=format_list_tag(mail.list_name))
        return Suppression(pattern=mail.address, sender_domain=mail.sender_domain)
    # Backscatter filters reject the null sender for mailboxes that exist.
    if feedback.category == "bad-mailbox" and mail.envelope and (is_from_mx or _says_recipient_is_unknown(feedback)):
        return Suppression(pattern=mail.address, expires_at=now + BOUNCE_SUPPRESSION_TTL)
    return None


def _says_recipient_is_unknown(feedback: Feedback) -> bool:
    """Return whether a reply could not be a smarthost's verdict on our account, as "Account disabled" could."""
    status, text = feedback.status or "", ADDRESS.sub("", feedback.description)
    if status.startswith("5.7.") or _ACCOUNT_STATE.search(text):
        return False
    return status in _UNKNOWN_RECIPIENT_STATUSES or _UNKNOWN_RECIPIENT.search(text) is not None
