"""SMTP AUTH handling: failure delays, lockout and logging.

The backends in ``mtaq.receive.auth`` verify credentials. An unavailable backend causes a transient failure. Passwords
are never logged, nor are usernames of failed attempts, since users sometimes swap the two.
"""

from __future__ import annotations

import asyncio
import hmac

from mtaq.model.login import AuthVerdict
from mtaq.model.reply import Reply
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.scram import ScramKeys
from mtaq.protocols.smtp.server_events import PasswordLogin, ScramFinished, ScramKeysRequest
from mtaq.receive.auth.authenticator import Authenticator
from mtaq.receive.clients import AbuseTracker
from mtaq.receive.message import SessionContext
from mtaq.telemetry.event_types import LOGIN_ACCEPTED, LOGIN_REFUSED, LOGIN_UNAVAILABLE, Fields
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter

#: Delay before replying to a failed login.
FAILURE_DELAY_S = 1.0

LOGINS = counter("mtaq_logins", "SMTP AUTH attempts, by outcome.", ("outcome",))


class AuthHandler:
    """Handles SMTP AUTH for all sessions of a process."""

    def __init__(
        self, *, abuse_tracker: AbuseTracker, events: EventLog, failure_delay_s: float = FAILURE_DELAY_S
    ) -> None:
        self._abuse_tracker = abuse_tracker
        self._events = events
        self._failure_delay_s = failure_delay_s

    async def respond(
        self,
        event: PasswordLogin | ScramKeysRequest | ScramFinished,
        authenticator: Authenticator,
        context: SessionContext,
    ) -> Reply | ScramKeys | None:
        """Handle an SMTP AUTH event and return the reply.

        For a SCRAM key request, return the user's keys instead, or ``None`` if the user is unknown.
        """
        if isinstance(event, PasswordLogin):
            return await self.check_password(event, authenticator, context)
        if isinstance(event, ScramFinished):
            return await self.finish_scram(event, context)
        return await self.scram_keys(event, authenticator, context)

    async def check_password(
        self, login: PasswordLogin, authenticator: Authenticator, context: SessionContext
    ) -> Reply:
        """Verify a username and password, and return the reply."""
        if await self._is_locked_out(login.user, context):
            return codes.TOO_MANY_LOGINS
        client_ip = context.connection.remote_ip
        verdict = await authenticator.check(login.user, login.password, client_ip=client_ip)
        return await self._finish_attempt(verdict, login.mechanism, login.user, context, login.password)

    async def scram_keys(
        self, request: ScramKeysRequest, authenticator: Authenticator, context: SessionContext
    ) -> ScramKeys | Reply | None:
        """Return the user's SCRAM keys, or a rejection if the client is locked out."""
        if await self._is_locked_out(request.user, context):
            return codes.TOO_MANY_LOGINS
        return await authenticator.scram_keys(request.user)

    async def finish_scram(self, proof: ScramFinished, context: SessionContext) -> Reply:
        """Return the reply that completes a SCRAM exchange."""
        return await self._finish_attempt(
            AuthVerdict.ACCEPTED if proof.ok else AuthVerdict.REFUSED, proof.mechanism, proof.user, context
        )

    async def _is_locked_out(self, user: str, context: SessionContext) -> bool:
        max_failures = context.policy.options.smtp_auth_failures
        return await self._abuse_tracker.check_lockout(context.connection.remote_ip, user, max_failures=max_failures)

    async def _finish_attempt(
        self, verdict: AuthVerdict, mechanism: str, user: str, context: SessionContext, password: str = ""
    ) -> Reply:
        LOGINS.labels(verdict.value).inc()
        log_fields: Fields = {
            "session_id": context.session_id,
            "peer_ip": context.connection.remote_ip,
            "mechanism": mechanism,
        }
        if verdict is AuthVerdict.ACCEPTED:
            log_fields["user"] = user
            self._events.write(LOGIN_ACCEPTED, **log_fields)
            return codes.AUTH_SUCCEEDED
        if verdict is AuthVerdict.UNAVAILABLE:
            self._events.write(LOGIN_UNAVAILABLE, **log_fields)
            return codes.AUTH_TEMPORARY_FAILURE
        self._events.write(LOGIN_REFUSED, **log_fields)
        options = context.policy.options
        digest = hmac.digest(
            context.policy.scram_secret, b"failed login " + password.encode(errors="replace"), "sha256"
        )
        is_locked_out = await self._abuse_tracker.record_failed_login(
            context.connection.remote_ip,
            user,
            digest,
            max_failures=options.smtp_auth_failures,
            block=options.smtp_protection,
            password=password,
        )
        await asyncio.sleep(self._failure_delay_s)
        return codes.TOO_MANY_LOGINS if is_locked_out else codes.LOGIN_FAILED
