"""SMTP AUTH attempts: replies, failure counts and logging."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from mtaq.limits.clients import client_key
from mtaq.model.login import AuthVerdict
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.scram import ScramKeys, make_fake_keys
from mtaq.protocols.smtp.server_events import PasswordLogin, ScramFinished, ScramKeysRequest
from mtaq.receive.clients import AbuseTracker
from mtaq.receive.logins import AuthHandler
from mtaq.receive.message import SessionContext
from mtaq.storage.logins.local import LoginFailureStore
from tests.unit.receive.fakes import Counts, Lines, State, event_log, facts, policy

pytestmark = pytest.mark.compiled

LOGIN = PasswordLogin("PLAIN", "ada", "hunter2")
WANTED = ScramKeysRequest("SCRAM-SHA-256", "ada")


class FixedBackend:
    """A backend that always returns *verdict* and records its calls in ``asked``."""

    supports_scram = True

    def __init__(self, verdict: AuthVerdict) -> None:
        self.verdict = verdict
        self.asked: list[tuple[str, ...]] = []

    async def check(self, user: str, password: str, *, client_ip: str) -> AuthVerdict:
        """Record the call and return the verdict."""
        self.asked.append((user, password, client_ip))
        return self.verdict

    async def scram_keys(self, user: str) -> ScramKeys | None:
        """Return keys for any user."""
        self.asked.append((user,))
        return make_fake_keys(user, secret=b"")


class Harness:
    """The login handler and its fakes."""

    def __init__(
        self, verdict: AuthVerdict = AuthVerdict.REFUSED, *, failure_delay_s: float = 0.0, **options: str
    ) -> None:
        events, self.lines = event_log()
        self.state, self.counts, self.back_ends = State(), Counts(), FixedBackend(verdict)
        abuse_tracker = AbuseTracker(
            counts=self.counts, state=self.state, now=lambda: 0.0, failures=LoginFailureStore()
        )
        self.handler = AuthHandler(abuse_tracker=abuse_tracker, events=events, failure_delay_s=failure_delay_s)
        self.facts: SessionContext = facts(policy(**({"smtp_auth_failures": "2"} | options)))

    async def handle(self, event: PasswordLogin | ScramKeysRequest | ScramFinished) -> Any:
        """Return the handler's reply to an event."""
        return await self.handler.respond(event, self.back_ends, self.facts)


def logged(lines: Lines) -> list[dict[str, Any]]:
    """Return the log records without their common fields."""
    return [{k: v for k, v in record.items() if k not in ("at", "level", "node")} for record in lines.records]


@pytest.mark.parametrize(
    ("verdict", "answer", "event"),
    [
        (AuthVerdict.ACCEPTED, codes.AUTH_SUCCEEDED, "login.accepted"),
        (AuthVerdict.REFUSED, codes.LOGIN_FAILED, "login.refused"),
        (AuthVerdict.UNAVAILABLE, codes.AUTH_TEMPORARY_FAILURE, "login.unavailable"),
    ],
)
async def test_backend_verdict_determines_reply_and_log_event(verdict: AuthVerdict, answer: object, event: str) -> None:
    """The user is logged only on success, and the password never."""
    harness = Harness(verdict)
    assert await harness.handle(LOGIN) == answer
    assert harness.back_ends.asked == [("ada", "hunter2", "198.51.100.7")]
    line = {"event": event, "session_id": "s-1", "peer_ip": "198.51.100.7", "mechanism": "PLAIN"}
    assert logged(harness.lines) == [line | ({"user": "ada"} if verdict is AuthVerdict.ACCEPTED else {})]


async def test_backend_outage_does_not_count_as_failed_login() -> None:
    harness = Harness(AuthVerdict.UNAVAILABLE)
    assert [await harness.handle(LOGIN) for _ in range(5)] == [codes.AUTH_TEMPORARY_FAILURE] * 5
    assert harness.counts.counts == {}


async def test_too_many_failures_lock_out_and_block_client() -> None:
    harness = Harness()
    guesses = (LOGIN, PasswordLogin("PLAIN", "ada", "hunter3"))
    assert [await harness.handle(guess) for guess in guesses] == [codes.LOGIN_FAILED, codes.TOO_MANY_LOGINS]
    assert harness.state.added == [("198.51.100.7", "2 failed logins")]
    harness.back_ends.verdict = AuthVerdict.ACCEPTED
    asked = len(harness.back_ends.asked)
    assert await harness.handle(LOGIN) == codes.TOO_MANY_LOGINS
    assert await harness.handle(WANTED) == codes.TOO_MANY_LOGINS
    assert len(harness.back_ends.asked) == asked


async def test_lockout_applies_without_block_when_protection_is_off() -> None:
    harness = Harness(smtp_protection="false")
    assert [await harness.handle(LOGIN) for _ in range(2)] == [codes.LOGIN_FAILED, codes.TOO_MANY_LOGINS]
    assert harness.state.added == []


async def test_scram_results_are_counted_like_password_logins() -> None:
    harness = Harness()
    assert await harness.handle(WANTED) == make_fake_keys("ada", secret=b"")
    assert await harness.handle(ScramFinished("SCRAM-SHA-256", "ada", ok=True)) == codes.AUTH_SUCCEEDED
    assert await harness.handle(ScramFinished("SCRAM-SHA-256", "ada", ok=False)) == codes.LOGIN_FAILED
    assert await harness.handle(ScramFinished("SCRAM-SHA-256", "ada", ok=False)) == codes.TOO_MANY_LOGINS
    assert [line.get("user") for line in logged(harness.lines)] == ["ada", None, None]


async def test_failure_is_counted_before_delayed_reply() -> None:
    """Disconnecting early does not avoid the count."""
    harness = Harness(failure_delay_s=600.0)
    login_task = asyncio.create_task(harness.handle(LOGIN))
    for _ in range(5):
        await asyncio.sleep(0)
    assert not login_task.done()
    assert harness.counts.counts[b"login " + client_key("198.51.100.7")] == 1
    login_task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await login_task
