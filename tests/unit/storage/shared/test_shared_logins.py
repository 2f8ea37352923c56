"""Failed SMTP logins on three hosts, against a real PostgreSQL."""

import itertools
import secrets

import pytest

from mtaq.model.login import AuthVerdict
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.server_events import PasswordLogin
from mtaq.receive.clients import AbuseTracker
from mtaq.receive.logins import AuthHandler
from mtaq.storage.logins.shared import SharedLoginFailures
from tests.support.database_link import database_links
from tests.unit.receive.fakes import Counts, State, event_log, facts, policy
from tests.unit.receive.test_logins import FixedBackend

FIFTH_LOCKS_OUT = [codes.LOGIN_FAILED] * 4 + [codes.TOO_MANY_LOGINS]


@pytest.fixture
async def links(postgresql, monkeypatch):
    monkeypatch.setattr("mtaq.storage.postgresql.database.RECONNECT_INTERVAL_S", 0.02)
    monkeypatch.setattr("mtaq.storage.postgresql.expiry.INTERVAL_S", 0.1)
    monkeypatch.setattr("mtaq.storage.logins.shared.TIMEOUT_S", 60.0)
    async with database_links(postgresql.create_database()) as opened:
        yield opened


class Host:
    def __init__(self, link):
        self.state = State()
        shared = SharedLoginFailures(link.database, "smtp", window_s=600)
        tracker = AbuseTracker(counts=Counts(), state=self.state, now=lambda: 0.0, failures=shared)
        self._handler = AuthHandler(abuse_tracker=tracker, events=event_log()[0], failure_delay_s=0)
        self._context = facts(policy(smtp_auth_failures="5"))
        self._context.policy.scram_secret = secrets.token_bytes(32)

    async def log_in(self, user, password):
        backends = FixedBackend(AuthVerdict.ACCEPTED if password == "right" else AuthVerdict.REFUSED)
        return await self._handler.respond(PasswordLogin("PLAIN", user, password), backends, self._context)


async def test_five_failed_logins_across_hosts_block_the_client(links):
    hosts = [Host(link) for link in links]
    assert [await hosts[number % 3].log_in("ada", f"guess {number}") for number in range(5)] == FIFTH_LOCKS_OUT
    assert [len(host.state.added) for host in hosts] == [0, 1, 0]
    assert [await host.log_in("grace", "right") for host in hosts] == [codes.TOO_MANY_LOGINS] * 3


async def test_outdated_password_locks_out_only_its_user(links):
    hosts = [Host(link) for link in itertools.islice(itertools.cycle(links), 5)]
    assert [await host.log_in("ada", "outdated") for host in hosts] == FIFTH_LOCKS_OUT
    assert await hosts[0].log_in("ada", "right") == codes.TOO_MANY_LOGINS
    assert await hosts[0].log_in("grace", "right") == codes.AUTH_SUCCEEDED
    assert not any(host.state.added for host in hosts)
    await links[0].database.query("UPDATE mtaq_login_failures SET expires_at = now()")
    assert await hosts[0].log_in("ada", "right") == codes.AUTH_SUCCEEDED


@pytest.mark.parametrize("fault", ["cut", "freeze"])
async def test_failed_logins_are_limited_per_host_during_database_outage(links, fault, monkeypatch):
    monkeypatch.setattr("mtaq.storage.logins.shared.TIMEOUT_S", 0.02)
    host = Host(links[0])
    getattr(links[0], fault)()
    assert await host.log_in("ada", "right") == codes.AUTH_SUCCEEDED
    assert [await host.log_in("ada", f"guess {number}") for number in range(5)] == FIFTH_LOCKS_OUT
    assert len(host.state.added) == 1
