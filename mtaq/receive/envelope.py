# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Accept or reject MAIL and RCPT commands.

Checks run in a documented order: authentication, rate limit, domain syntax, domain existence, then the hook. Replies
are returned synchronously where possible, to avoid creating a task; DNS lookups and hooks return a coroutine.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from mtaq.config.reception import DomainDemand
from mtaq.limits.clients import client_key
from mtaq.model.address import Address, address_text
from mtaq.model.reply import Reply
from mtaq.net.counters import CountTable
from mtaq.receive.decisions import recipient_decision, sender_decision
from mtaq.receive.domains import DomainCheck
from mtaq.receive.evidence import Evidence
from mtaq.receive.message import Refusal, SessionFacts, Stage
from mtaq.receive.probes import is_probe
from mtaq.smtp import codes
from mtaq.smtp.server_events import Mail, MailTransaction, Rcpt
from mtaq.state.state import State
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import MESSAGE_REFUSED

Answer = Reply | Coroutine[Any, Any, Reply]


class EnvelopeDesk:
    """Answers MAIL and RCPT for all sessions of a process."""

    def __init__(
        self,
        *,
        addresses: State,
        rates: CountTable,
        domains: DomainCheck,
        evidence: Evidence,
        events: EventLog,
        now: Callable[[], float],
    ) -> None:
        """Create a handler; *now* is the clock for *rates*, in seconds."""
        self._addresses = addresses
        self._rates = rates
        self._domains = domains
        self._evidence = evidence
        self._events = events
        self._now = now

    def sender(self, mail: Mail, facts: SessionFacts) -> Answer:
        """Return the reply to MAIL, or a coroutine that produces it."""
        policy = facts.policy
        if policy.options.smtp_auth_required and facts.connection.user is None:
            return self._refused(codes.AUTH_REQUIRED, facts, mail.reverse_path)
        limit = policy.options.smtp_rate_per_ip
        if limit is not None and self._exceeds(limit, facts.connection.remote_ip):
            return self._refused(codes.RATE_EXCEEDED, facts, mail.reverse_path)
        if policy.hook is None and _is_unquestioned(mail.reverse_path, policy.options.smtp_sender_domain):
            return codes.SENDER_OK
        return self._sender_later(mail, facts)

    def recipient(self, rcpt: Rcpt, transaction: MailTransaction, facts: SessionFacts) -> Answer:
        """Return the reply to RCPT, or a coroutine that produces it."""
        policy, path = facts.policy, rcpt.forward_path
        is_local = self._addresses.is_local(path)
        refusal = policy.refuse_recipient(is_local=is_local, logged_in=facts.connection.user is not None)
        if refusal is not None:
            return self._refused(refusal, facts, transaction.reverse_path, path)
        if policy.options.smtp_probe_senders and is_probe(transaction.reverse_path, policy.options):
            transaction.refusal = codes.PROBES_ONLY
        if policy.hook is None and (is_local or _is_unquestioned(path, policy.options.smtp_recipient_domain)):
            return codes.RECIPIENT_OK
        return self._recipient_later(rcpt, transaction, facts, is_local=is_local)

    def _exceeds(self, limit: int, ip: str) -> bool:
        return self._rates.take(b"rate " + client_key(ip), limit=limit, now=self._now()) > 0

    async def _sender_later(self, mail: Mail, facts: SessionFacts) -> Reply:
        refusal = await self._domains.refuse_sender(mail.reverse_path, facts.policy.options)
        refusal = refusal or await sender_decision(mail, facts)
        return codes.SENDER_OK if refusal is None else self._refused(refusal, facts, mail.reverse_path)

    async def _recipient_later(
        self, rcpt: Rcpt, transaction: MailTransaction, facts: SessionFacts, *, is_local: bool
    ) -> Reply:
        refusal = None
        if not is_local:
            refusal = await self._domains.refuse_recipient(rcpt.forward_path, facts.policy.options)
        refusal = refusal or await recipient_decision(rcpt, transaction, facts)
        if refusal is None:
            return codes.RECIPIENT_OK
        return self._refused(refusal, facts, transaction.reverse_path, rcpt.forward_path)

    def _refused(
        self, reply: Reply, facts: SessionFacts, reverse_path: Address | None, forward_path: Address | None = None
    ) -> Reply:
        self._events.write(
            MESSAGE_REFUSED,
            session_id=facts.session_id,
            peer_ip=facts.connection.remote_ip,
            helo=facts.connection.helo,
            user=facts.connection.user,
            reverse_path=address_text(reverse_path),
            forward_path=address_text(forward_path) if forward_path else None,
            reply_code=reply.code,
            enhanced_code=reply.status,
            reason=reply.text,
        )
        stage: Stage = "mail" if forward_path is None else "rcpt"
        self._evidence.keep_envelope(Refusal(reply, stage=stage), facts, reverse_path, forward_path)
        return reply


def _is_unquestioned(path: Address | None, demand: DomainDemand) -> bool:
    """Return whether *address* is certain to pass ``DomainCheck``."""
    return path is None or (bool(path.domain) and demand != "resolvable")
