"""SMTP AUTH handling: failure delays, lockout and logging.

The backends in ``mtaq.smtpauth`` verify credentials. An unavailable backend causes a transient failure. Passwords are
never logged, nor are usernames of failed attempts, since users sometimes swap the two.
"""

from __future__ import annotations

import asyncio

from mtaq.model.login import LoginVerdict
from mtaq.model.reply import Reply
from mtaq.receive.clients import Misdeeds
from mtaq.receive.message import SessionFacts
from mtaq.smtp import codes
from mtaq.smtp.scram import ScramKeys
from mtaq.smtp.server_events import LoginProved, PasswordLogin, ScramKeysWanted
from mtaq.smtpauth.authenticator import Authenticator
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter
from mtaq.telemetry.vocabulary import LOGIN_ACCEPTED, LOGIN_REFUSED, LOGIN_UNAVAILABLE, Fields

#: Delay before replying to a failed login.
FAILURE_DELAY_S = 1.0

LOGINS = counter("mtaq_logins", "SMTP AUTH attempts, by outcome.", ("outcome",))


class LoginDesk:
    """Handles SMTP AUTH for all sessions of a process."""

    def __init__(self, *, misdeeds: Misdeeds, events: EventLog, failure_delay_s: float = FAILURE_DELAY_S) -> None:
        self._misdeeds = misdeeds
        self._events = events
        self._failure_delay_s = failure_delay_s

    async def respond(
        self, event: PasswordLogin | ScramKeysWanted | LoginProved, back_ends: Authenticator, facts: SessionFacts
    ) -> Reply | ScramKeys | None:
        """Return the reply to *event*, or the requested SCRAM keys (``None`` for an unknown user)."""
        if isinstance(event, PasswordLogin):
            return await self.check(event, back_ends, facts)
        if isinstance(event, LoginProved):
            return await self.proved(event, facts)
        return await self.scram_keys(event, back_ends, facts)

    async def check(self, login: PasswordLogin, back_ends: Authenticator, facts: SessionFacts) -> Reply:
        """Verify a username and password, and return the reply."""
        if self._is_shut_out(facts):
            return codes.TOO_MANY_LOGINS
        client_ip = facts.connection.remote_ip
        verdict = await back_ends.check(login.user, login.password, client_ip=client_ip)
        return await self._answer(verdict, login.mechanism, login.user, facts)

    async def scram_keys(
        self, wanted: ScramKeysWanted, back_ends: Authenticator, facts: SessionFacts
    ) -> ScramKeys | Reply | None:
        """Return the user's SCRAM keys, or a rejection if the client is locked out."""
        if self._is_shut_out(facts):
            return codes.TOO_MANY_LOGINS
        return await back_ends.scram_keys(wanted.user)

    async def proved(self, proof: LoginProved, facts: SessionFacts) -> Reply:
        """Return the reply that completes a SCRAM exchange."""
        return await self._answer(
            LoginVerdict.ACCEPTED if proof.ok else LoginVerdict.REFUSED, proof.mechanism, proof.user, facts
        )

    def _is_shut_out(self, facts: SessionFacts) -> bool:
        most = facts.policy.options.smtp_auth_failures
        return self._misdeeds.failed_logins(facts.connection.remote_ip) >= most

    async def _answer(self, verdict: LoginVerdict, mechanism: str, user: str, facts: SessionFacts) -> Reply:
        LOGINS.labels(verdict.value).inc()
        client: Fields = {"session_id": facts.session_id, "peer_ip": facts.connection.remote_ip, "mechanism": mechanism}
        if verdict is LoginVerdict.ACCEPTED:
            client["user"] = user
            self._events.write(LOGIN_ACCEPTED, **client)
            return codes.LOGGED_IN
        if verdict is LoginVerdict.UNAVAILABLE:
            self._events.write(LOGIN_UNAVAILABLE, **client)
            return codes.NO_LOGIN_NOW
        self._events.write(LOGIN_REFUSED, **client)
        options = facts.policy.options
        was_last = await self._misdeeds.login_failed(
            facts.connection.remote_ip, most=options.smtp_auth_failures, block=options.smtp_protection
        )
        await asyncio.sleep(self._failure_delay_s)
        return codes.TOO_MANY_LOGINS if was_last else codes.LOGIN_FAILED
