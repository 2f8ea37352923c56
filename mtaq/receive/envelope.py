# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Accept or reject MAIL and RCPT commands.

Checks run in a documented order: authentication, sender permissions, rate limit or quota, domain syntax, domain
existence, then the hook. Replies are returned synchronously where possible, to avoid creating a task; quotas, DNS
lookups and hooks return a coroutine.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from mtaq.config.inbound import DomainRequirement
from mtaq.feedback.incoming import IncomingFeedback
from mtaq.limits.clients import client_key
from mtaq.limits.counters import CountTable
from mtaq.model.address import Address, format_address
from mtaq.model.reply import Reply
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.server_events import Mail, MailTransaction, Rcpt
from mtaq.receive.decisions import call_recipient_hook, call_sender_hook
from mtaq.receive.domains import DomainCheck
from mtaq.receive.message import MessageRejected, SessionContext, Stage
from mtaq.receive.probes import is_probe
from mtaq.receive.rejected_mail import RejectedMailSaver
from mtaq.receive.senders import SenderGuard
from mtaq.rules.state import State
from mtaq.storage.quotas.local import Quota
from mtaq.telemetry.event_types import MESSAGE_REFUSED
from mtaq.telemetry.events import EventLog

ReplyOrCoroutine = Reply | Coroutine[Any, Any, Reply]


class EnvelopeHandler:
    """Answers MAIL and RCPT for all sessions of a process."""

    def __init__(
        self,
        *,
        state: State,
        rates: CountTable,
        domains: DomainCheck,
        rejected_mail: RejectedMailSaver,
        senders: SenderGuard | None = None,
        feedback: IncomingFeedback | None = None,
        events: EventLog,
        now: Callable[[], float],
    ) -> None:
        """Create a handler. *now* returns the current time in seconds, for rate limiting."""
        self._state = state
        self._rates = rates
        self._domain_check = domains
        self._rejected_mail_saver = rejected_mail
        self._sender_guard = senders
        self._feedback = feedback
        self._events = events
        self._now = now

    def handle_mail(self, mail_command: Mail, context: SessionContext) -> ReplyOrCoroutine:
        """Return the reply to MAIL, or a coroutine that produces it."""
        policy, user = context.policy, context.connection.user
        if policy.options.smtp_auth_required and user is None:
            return self._reject(codes.AUTH_REQUIRED, context, mail_command.reverse_path)
        # A probe can never send content, so it is exempt from the checks on the sender's address.
        is_exempt = bool(policy.options.smtp_probe_senders) and is_probe(mail_command.reverse_path, policy.options)
        if user is not None and self._sender_guard is not None and not is_exempt:
            sender_rejection = self._sender_guard.check_sender(user, mail_command.reverse_path)
            if sender_rejection is not None:
                return self._reject(sender_rejection.reply, context, mail_command.reverse_path)
        limit = policy.options.smtp_rate_per_ip
        if limit is not None and self._is_rate_limited(limit, context.connection.remote_ip):
            return self._reject(codes.RATE_EXCEEDED, context, mail_command.reverse_path)
        if is_exempt or (
            policy.hook is None and _passes_without_lookup(mail_command.reverse_path, policy.options.smtp_sender_domain)
        ):
            return codes.SENDER_OK
        return self._check_sender(mail_command, context)

    def handle_rcpt(self, rcpt: Rcpt, transaction: MailTransaction, context: SessionContext) -> ReplyOrCoroutine:
        """Return the reply to RCPT, or a coroutine that produces it."""
        policy, address, user = context.policy, rcpt.forward_path, context.connection.user
        is_local = self._state.is_local(address, policy.options.smtp_recipient_delimiter)
        if self._feedback is not None and self._feedback.is_feedback_address(address):
            if self._feedback.is_forged(address):
                return self._reject(codes.UNKNOWN_MAILBOX, context, transaction.reverse_path, address)
            is_local = True
        rejection = policy.check_relay(is_local=is_local, authenticated=user is not None)
        if rejection is not None:
            reply = codes.UNKNOWN_MAILBOX if self._state.is_local_domain(address.domain) else rejection
            return self._reject(reply, context, transaction.reverse_path, address)
        if policy.options.smtp_probe_senders and is_probe(transaction.reverse_path, policy.options):
            transaction.rejection = codes.PROBES_ONLY
        quota = None if user is None or self._sender_guard is None else self._sender_guard.quota(user)
        if quota is not None:
            return self._check_quota(quota, rcpt, transaction, context, is_local=is_local)
        if policy.hook is None and (is_local or _passes_without_lookup(address, policy.options.smtp_recipient_domain)):
            return codes.RECIPIENT_OK
        return self._check_recipient(rcpt, transaction, context, is_local=is_local)

    def _is_rate_limited(self, limit: int, ip: str) -> bool:
        return self._rates.acquire(b"rate " + client_key(ip), limit=limit, now=self._now()) > 0

    async def _check_sender(self, mail_command: Mail, context: SessionContext) -> Reply:
        rejection = await self._domain_check.check_sender(mail_command.reverse_path, context.policy.options)
        rejection = rejection or await call_sender_hook(mail_command, context)
        return codes.SENDER_OK if rejection is None else self._reject(rejection, context, mail_command.reverse_path)

    async def _check_quota(
        self, quota: Quota, rcpt: Rcpt, transaction: MailTransaction, context: SessionContext, *, is_local: bool
    ) -> Reply:
        assert self._sender_guard is not None
        rejection = await self._sender_guard.check_recipient(quota, transaction.forward_paths, rcpt.forward_path)
        if rejection is None:
            return await self._check_recipient(rcpt, transaction, context, is_local=is_local)
        return self._reject(rejection.reply, context, transaction.reverse_path, rcpt.forward_path, rejection.reason)

    async def _check_recipient(
        self, rcpt: Rcpt, transaction: MailTransaction, context: SessionContext, *, is_local: bool
    ) -> Reply:
        rejection = None
        if not is_local:
            rejection = await self._domain_check.check_recipient(rcpt.forward_path, context.policy.options)
        rejection = rejection or await call_recipient_hook(rcpt, transaction, context)
        if rejection is None:
            return codes.RECIPIENT_OK
        return self._reject(rejection, context, transaction.reverse_path, rcpt.forward_path)

    def _reject(
        self,
        reply: Reply,
        context: SessionContext,
        sender: Address | None,
        recipient: Address | None = None,
        reason: str = "",
    ) -> Reply:
        self._events.write(
            MESSAGE_REFUSED,
            session_id=context.session_id,
            peer_ip=context.connection.remote_ip,
            helo=context.connection.helo,
            user=context.connection.user,
            reverse_path=format_address(sender),
            forward_path=format_address(recipient) if recipient else None,
            reply_code=reply.code,
            enhanced_code=reply.status,
            reason=reason or reply.text,
        )
        stage: Stage = "mail" if recipient is None else "rcpt"
        self._rejected_mail_saver.save_envelope(MessageRejected(reply, stage=stage), context, sender, recipient)
        return reply


def _passes_without_lookup(address: Address | None, requirement: DomainRequirement) -> bool:
    """Return whether *address* is certain to pass ``DomainCheck``."""
    return address is None or (bool(address.domain) and requirement != "resolvable")
