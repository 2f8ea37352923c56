"""Enforce sender permissions and quotas (``mtaq sender``) for authenticated SMTP clients.

MAIL and RCPT are checked so that a client learns of a problem early. The final checks run after the content has been
received, because ``x-mq-envelope`` can replace the sender and concurrent sessions share a quota. Hooks run later and
are not restricted.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from mtaq.model.address import Address, address_parts
from mtaq.model.errors import BrokerError, ConfigError
from mtaq.model.reply import reply
from mtaq.protocols.mime.headers import header_end
from mtaq.protocols.smtp import codes
from mtaq.receive.message import MessageRejected, ReceivedMessage, Stage
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.types.sender import Account, Permissions, Violation, find_permissions
from mtaq.storage.quotas.local import Quota, QuotaCharge, QuotaExceeded, QuotaStore


class SenderGuard:
    """Checks the mail of authenticated users for all sessions of a process."""

    def __init__(self, rules: LiveRules, quotas: QuotaStore) -> None:
        self._rules = rules
        self._quotas = quotas

    def permissions(self, user: str | None) -> Permissions | None:
        """Return the restrictions on *user*, or ``None`` if there are none."""
        if user is None or "sender_permissions" not in self._rules.tables:
            return None
        return find_permissions(self._rules, Account.for_user(user))

    def check_sender(self, user: str | None, sender: Address | None) -> MessageRejected | None:
        """Return a rejection if *user* may not use the sender in MAIL."""
        permissions = self.permissions(user)
        violation = None if permissions is None else permissions.check_envelope(sender)
        return None if violation is None else _make_violation_rejection(violation, "mail")

    def quota(self, user: str | None) -> Quota | None:
        """Return the quota of *user*, or ``None`` if there is none."""
        permissions = self.permissions(user)
        return None if permissions is None else permissions.quota

    async def check_recipient(
        self, quota: Quota, accepted_recipients: Sequence[Address], recipient: Address
    ) -> MessageRejected | None:
        """Return a rejection if adding this recipient to the transaction would exceed the user's quota."""
        try:
            usage = await self._quotas.usage(quota)
        except (BrokerError, ConfigError) as error:
            return MessageRejected(codes.TRY_LATER, stage="rcpt", reason=str(error))
        if usage.exceeded_limit(quota, len(accepted_recipients) + 1) is None:
            return None
        distinct_recipients = {
            (address.local_part.lower(), address.domain) for address in (*accepted_recipients, recipient)
        }
        limit = usage.exceeded_limit(quota, len(distinct_recipients))  # duplicates are merged later
        return None if limit is None else _make_quota_rejection(limit, "rcpt")

    def check_message(
        self, user: str | None, message: ReceivedMessage, header_properties: Mapping[str, Any], added_from: bytes = b""
    ) -> None:
        """Check the final sender, the From header, and the properties that ``x-mq-*`` headers have set.

        Args:
            added_from: The From header that will be added to a message that has none.

        Raises:
            MessageRejected: *user* may not send this message.
        """
        permissions = self.permissions(user)
        if permissions is None:
            return
        parts = address_parts(message.envelope)
        violation = (
            permissions.check_envelope(Address(parts["local"], parts["domain"]) if message.envelope else None)
            or permissions.check_properties(header_properties)
            or permissions.check_from_header(added_from + message.content)
        )
        if violation is None and permissions.rule.allowed_senders and _has_unread_headers(message):
            violation = Violation("from", "the header section is too long")
        if violation is not None:
            raise _make_violation_rejection(violation, "content")

    async def charge(self, user: str | None, recipients: int) -> QuotaCharge | None:
        """Count *recipients* against the quota of *user*; return ``None`` if there is no quota.

        Raises:
            MessageRejected: The recipients exceed the quota, or cannot be counted.
        """
        quota = self.quota(user)
        if quota is None:
            return None
        try:
            return await self._quotas.charge(quota, recipients)
        except QuotaExceeded as error:
            raise _make_quota_rejection(str(error), "content") from error
        except (BrokerError, ConfigError) as error:
            raise MessageRejected(codes.TRY_LATER, stage="content", reason=str(error)) from error

    def refund(self, charge: QuotaCharge) -> None:
        """Give back the quota that was used by a message that was not accepted."""
        self._quotas.refund(charge)


def _has_unread_headers(message: ReceivedMessage) -> bool:
    """Return whether some of the message's headers are only in the message store, not in memory."""
    is_streamed = message.key is not None and message.key.body_bytes > 0
    return is_streamed and header_end(message.content) == len(message.content)


def _make_violation_rejection(violation: Violation, stage: Stage) -> MessageRejected:
    """Build the rejection for a sender permission violation.

    At MAIL the code is 553, as in Postfix. After the content, 553 is not valid (RFC 5321 §4.3.2), so 550 is used.
    """
    return MessageRejected(
        reply(553 if stage == "mail" else 550, "5.7.1", violation.text), stage=stage, reason=str(violation)
    )


def _make_quota_rejection(limit: str, stage: Stage) -> MessageRejected:
    return MessageRejected(reply(450, "4.7.1", f"sending quota of {limit} exceeded, try again later"), stage=stage)
