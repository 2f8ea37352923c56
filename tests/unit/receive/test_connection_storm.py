"""Randomized clients, hooks, backends and broker replies must not leak resources.

Each round is generated from a seed.
"""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any

import pytest

from mtaq.model.decision import Decision, accept, defer, drop, reject
from mtaq.model.login import AuthVerdict
from mtaq.model.message import TlsInfo
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.scram import ScramKeys
from mtaq.receive import connection as connections
from mtaq.receive.connection import SmtpConnection
from mtaq.receive.policy import PortPolicy
from tests.unit.receive.fakes import policy
from tests.unit.receive.harness import Client, Harness

pytestmark = pytest.mark.compiled

ROUNDS = 40
ENVELOPE = b"EHLO client.test\r\nMAIL FROM:<a@example.org>\r\nRCPT TO:<b@example.com>\r\n"
WORDS = (
    b"EHLO client.test\r\n", b"HELO client.test\r\n", b"MAIL FROM:<a@example.org> SIZE=900\r\n", b"RSET\r\n",
    b"RCPT TO:<b@example.com>\r\n", b"RCPT TO:<c@example.com>\r\n", b"DATA\r\n", b"\r\n.\r\n", b"NOOP\r\n", b"*\r\n",
    b"STARTTLS\r\n", b"QUIT\r\n", b"AUTH PLAIN AGEAYg==\r\n", b"AUTH SCRAM-SHA-256 biwsbj11c2VyLHI9YWJjZGVm\r\n",
    b"a bare\nline end\r\n.\r\n", b"x" * 700 + b"\r\n", b"BDAT 300\r\n" + b"y" * 300, b"BDAT 10 LAST\r\n0123456789",
    ENVELOPE, ENVELOPE + b"DATA\r\n" + b"z" * 900 + b"\r\n.\r\n", ENVELOPE + b"BDAT 900\r\n" + b"z" * 300,
)  # fmt: skip


class RandomHook:
    """A hook and authentication backend that gives random answers after random delays."""

    supports_scram = True
    commands = frozenset((b"RSET",))

    def __init__(self, rng: Random) -> None:
        self._chance = rng

    async def _decide(self) -> Decision:
        for _ in range(self._chance.randrange(6)):
            await asyncio.sleep(0)
        return self._chance.choice((accept(), accept(), accept(), reject(), defer()))

    async def sender(self, session: dict[str, Any]) -> Decision:
        """Return a random decision."""
        return await self._decide()

    async def recipient(self, session: dict[str, Any]) -> Decision:
        """Return a random decision."""
        return await self._decide()

    async def command(self, verb: bytes, session: dict[str, Any]) -> Decision:
        """Return a random decision."""
        return await self._decide()

    def for_session(self) -> RandomHook:
        """Return this stateless hook."""
        return self

    async def message(self, message: dict[str, Any]) -> Decision:
        """Return a random decision, or drop the message."""
        return self._chance.choice((await self._decide(), drop()))

    async def check(self, user: str, password: str, *, client_ip: str) -> AuthVerdict:
        """Return a random verdict."""
        await self._decide()
        return self._chance.choice(tuple(AuthVerdict))

    async def scram_keys(self, user: str) -> ScramKeys | None:
        """Return no keys."""
        await self._decide()
        return None


class NoCertificate:
    """A TLS layer without a client certificate. Handshakes fail, because there is no network."""

    def session_info(self, session: object) -> TlsInfo:
        """Return typical session details."""
        return TlsInfo(version="TLSv1.3", cipher="TLS_AES_256_GCM_SHA384")

    def peer_user(self, session: object) -> str | None:
        """Return no user."""
        return None


class Storm:
    """Some clients of one service."""

    def __init__(self, rng: Random, port_policy: PortPolicy) -> None:
        self._chance = rng
        self.harness = Harness(memory_bytes=rng.choice((500, 5_000, 1_000_000))).prepare()
        self.harness.service.configure({}, {25: NoCertificate()})
        self.harness.service.services.logins._failure_delay_s = 0
        port_policy.hook = rng.choice((None, RandomHook(rng)))
        port_policy.authenticator = RandomHook(rng)
        self.clients: list[tuple[SmtpConnection, Client]] = []
        for _ in range(rng.randrange(1, 4)):
            self.harness.connect(port_policy, tls=rng.random() < 0.5)
            self.clients.append((self.harness.connection, self.harness.client))

    async def step(self) -> None:
        """Perform one random action."""
        rng = self._chance
        connection, client = rng.choice(self.clients)
        if rng.random() < 0.25:
            self.settle(None if rng.random() < 0.8 else OSError("surprise"))
        if rng.random() < 0.25:
            await asyncio.sleep(rng.choice((0, 0, 0.003)))
        if connection.transport is None:
            return
        if not client.closed and rng.random() < 0.75:
            words = rng.choice(WORDS)
            cut = rng.randrange(1, len(words))
            for piece in (words[:cut], words[cut:]) if rng.random() < 0.3 else (words,):
                if not client.closed:
                    connection.data_received(piece)
            return
        rng.choice((
            lambda: connection.connection_lost(None), connection.pause_writing, connection.resume_writing,
            lambda: connection.eof_received() or client.close(), lambda: connection.finish(codes.SHUTTING_DOWN),
            lambda: connection.check_deadlines(asyncio.get_running_loop().time() + rng.choice((0, 400, 4000))),
        ))()  # fmt: skip

    def settle(self, error: Exception | None) -> None:
        """Have the broker answer the oldest publish."""
        number = next((n for n, (_, _, future) in enumerate(self.harness.broker.waiting) if not future.done()), None)
        if number is not None:
            self.harness.broker.settle(number, error)

    async def end(self) -> None:
        """Stop the service and disconnect all clients."""
        stopping = asyncio.create_task(self.harness.service.stop(5))
        while not stopping.done():
            self.settle(None)
            await asyncio.sleep(0)
            for connection, client in self.clients:
                if client.closed and connection.transport is not None:
                    connection.connection_lost(None)
        await stopping
        for connection, _ in self.clients:
            if connection.transport is not None:
                connection.connection_lost(None)


@pytest.mark.parametrize("seed", range(ROUNDS))
@pytest.mark.plain
async def test_random_smtp_clients_leak_no_memory_connection_slots_or_tasks(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "MEMORY_WAIT_S", 0.002)
    unseen: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unseen.append(context))
    rng = Random(seed)
    storm = Storm(rng, policy(smtp_range="127.0.0.0/8", smtp_hostname="relay.test", starttls=True))
    for _ in range(rng.randrange(20, 120)):
        await storm.step()
    for connection, _ in storm.clients:  # shutdown would wait for unfinished content
        if connection.transport is not None and connection.session.state == "content":
            connection.connection_lost(None)
    await storm.end()
    service = storm.harness.service
    assert (service.services.memory.used_bytes, service.services.memory.is_full) == (0, False)
    assert len(storm.harness.slots.released) == len(storm.clients)
    assert not service.services.tasks
    assert unseen == []
