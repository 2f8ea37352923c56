"""One SMTP connection with clients that disconnect, talk early or stop reading."""

from __future__ import annotations

import asyncio
import ssl
from dataclasses import replace

import pytest

from mtaq.model.login import AuthVerdict
from mtaq.model.message import TlsInfo
from mtaq.protocols.smtp.scram import ScramKeys
from mtaq.receive.policy import PortPolicy
from mtaq.receive.proxy import ProxyHeader
from tests.unit.receive.fakes import policy
from tests.unit.receive.harness import TRANSACTION, Harness

pytestmark = pytest.mark.compiled


async def test_pipelined_commands_are_ignored_after_client_disconnects() -> None:
    harness = Harness().open()
    harness.connection.data_received(b"EHLO client.test\r\n" + TRANSACTION + TRANSACTION)
    await harness.until_published(1)
    harness.connection.connection_lost(None)
    harness.broker.settle(0)
    await harness.until_published(2)
    assert len(harness.broker.waiting) == 1
    assert harness.slots.released == [7]
    assert len(harness.closed_lines()) == 1


async def test_disconnected_client_holds_connection_slot_until_message_is_stored() -> None:
    """Otherwise a reconnecting client could exceed the limit on messages in memory."""
    harness = Harness().open()
    harness.connection.data_received(b"EHLO client.test\r\n" + TRANSACTION)
    await harness.until_published(1)
    [task] = harness.service.services.tasks
    harness.connection.connection_lost(None)
    assert harness.slots.released == []
    harness.broker.settle(0)
    await task
    assert harness.slots.released == [7]


async def test_starttls_pipelined_by_disconnected_client_does_not_raise() -> None:
    harness = Harness().open(policy(smtp_range="127.0.0.0/8", starttls=True))
    harness.connection.data_received(b"EHLO client.test\r\n" + TRANSACTION + b"STARTTLS\r\n")
    await harness.until_published(1)
    [task] = harness.service.services.tasks
    harness.connection.connection_lost(None)
    harness.broker.settle(0)
    await task


async def test_disconnect_before_tls_handshake_releases_slot() -> None:
    harness = Harness().open(policy(smtp_range="127.0.0.0/8", starttls=True))
    harness.connection.data_received(b"EHLO client.test\r\nSTARTTLS\r\n")
    [task] = harness.service.services.tasks
    harness.connection.connection_lost(None)
    await task
    assert harness.slots.released == [7]


async def test_slot_is_released_once_if_connection_is_lost_twice() -> None:
    harness = Harness().open()
    harness.connection.connection_lost(None)
    harness.connection.connection_lost(None)
    assert harness.slots.released == [7]
    assert len(harness.closed_lines()) == 1


async def test_half_closed_client_gets_all_pending_replies() -> None:
    harness = Harness().open()
    harness.connection.pause_writing()
    harness.connection.data_received(b"EHLO client.test\r\nNOOP\r\n")
    assert harness.connection.eof_received()
    harness.connection.resume_writing()
    assert harness.client.received.endswith(b"250 2.0.0 ok\r\n")
    assert harness.client.closed


async def test_rejected_messages_are_not_counted_in_session_log() -> None:
    harness = Harness().open()
    harness.connection.data_received(b"EHLO client.test\r\n" + TRANSACTION)
    await harness.until_published(1)
    harness.broker.settle(0, OSError("surprise"))
    await asyncio.gather(*harness.service.services.tasks)
    assert b"451 4.3.0" in harness.client.received
    harness.connection.connection_lost(None)
    [line] = harness.closed_lines()
    assert line["session_messages"] == 0


async def test_processing_pauses_while_client_does_not_read_replies() -> None:
    harness = Harness().open()
    write = harness.client.write

    def write_and_stall(data: bytes | bytearray | memoryview) -> None:
        write(data)
        harness.connection.pause_writing()

    harness.client.write = write_and_stall  # type: ignore[method-assign]  # a peer whose window is full
    harness.connection.data_received(b"EHLO client.test\r\n" * 5_000 + b"QUIT\r\n")
    assert len(harness.client.received) < 100_000
    while not harness.client.closed:
        harness.connection.resume_writing()
    assert harness.client.received.count(b"250-ENHANCEDSTATUSCODES\r\n") == 5_000
    assert harness.client.received.endswith(b"221 2.0.0 goodbye\r\n")


GREETING_DELAY = {"smtp_range": "127.0.0.0/8", "smtp_greeting_delay": "100"}
SOON_S = 0.01


def short_delay_policy() -> PortPolicy:
    """Return the policy of a port with a short greeting delay."""
    port = policy(**GREETING_DELAY)
    port.options = replace(port.options, smtp_greeting_delay=SOON_S)
    return port


async def test_early_talker_gets_554_and_is_disconnected() -> None:
    harness = Harness().prepare().connect(spoke_early=True)
    assert harness.client.received.startswith(b"554 5.5.1 ")
    assert harness.client.closed
    [line] = [record for record in harness.lines.records if record["event"] == "session.refused"]
    assert (line["reply_code"], line["enhanced_code"]) == (554, "5.5.1")


async def test_range_rejection_takes_precedence_over_early_talker_rejection() -> None:
    harness = Harness().prepare().connect(policy(smtp_range="192.0.2.1"), spoke_early=True)
    assert harness.client.received.startswith(b"554 5.7.1 ")


async def test_health_probes_do_not_block_this_host() -> None:
    """Talking early from loopback is not counted; sessions full of errors are."""
    harness = Harness().prepare()
    for _ in range(10):
        harness.connect(spoke_early=True)
        harness.connection.connection_lost(None)
        await asyncio.gather(*harness.service.services.tasks)
    for _ in range(10):
        assert harness.state.added == []
        harness.connect()
        harness.connection.data_received(b"NONSENSE\r\n" * 25)
        harness.connection.connection_lost(None)
        await asyncio.gather(*harness.service.services.tasks)
    assert harness.state.added == [("127.0.0.1", "10 sessions with protocol abuse")]


async def test_talking_during_greeting_delay_gets_554() -> None:
    harness = Harness().open(policy(**GREETING_DELAY))
    assert harness.client.received == b""
    harness.connection.data_received(b"EHLO client.test\r\n")
    assert harness.client.received.startswith(b"554 5.5.1 ")
    assert harness.client.received.count(b"\r\n") == 1
    assert harness.client.closed


async def test_disconnect_during_greeting_delay_releases_slot() -> None:
    harness = Harness().open(short_delay_policy())
    harness.connection.connection_lost(None)
    assert harness.slots.released == [7]
    await asyncio.sleep(2 * SOON_S)
    assert harness.client.received == b""


async def test_shutdown_during_greeting_delay_sends_421() -> None:
    harness = Harness().open(policy(**GREETING_DELAY))
    await harness.service.stop(0)
    assert harness.client.received.startswith(b"421 4.3.2 ")


@pytest.mark.parametrize("source", [None, ("127.0.0.9", 40112)], ids=["for itself", "for a client"])
async def test_greeting_delay_is_skipped_behind_proxy(source: tuple[str, int] | None) -> None:
    header = ProxyHeader(source=source, destination=source, is_local=source is None)
    harness = Harness().prepare().connect(policy(**GREETING_DELAY), header)
    assert harness.client.received.startswith(b"220 ")


async def test_greeting_is_sent_after_delay() -> None:
    harness = Harness().open(short_delay_policy())
    assert harness.client.received == b""
    async with asyncio.timeout(300):
        while not harness.client.received:
            await asyncio.sleep(SOON_S)
    assert harness.client.received.startswith(b"220 ")
    harness.connection.data_received(b"EHLO client.test\r\n")
    assert b"250-" in harness.client.received


class CertificateTls:
    """A TLS layer whose client presented a certificate for ada."""

    context: ssl.SSLContext

    def session_info(self, session: ssl.SSLObject) -> TlsInfo:
        """Return typical session details."""
        return TlsInfo(version="TLSv1.3", cipher="TLS_AES_256_GCM_SHA384")

    def peer_user(self, session: ssl.SSLObject) -> str | None:
        """Return the certificate's user."""
        return "ada"


class AnyLogin:
    """A backend that accepts any password, and raises when asked for SCRAM keys."""

    supports_scram = True

    async def check(self, user: str, password: str, *, client_ip: str) -> AuthVerdict:
        """Accept."""
        return AuthVerdict.ACCEPTED

    async def scram_keys(self, user: str) -> ScramKeys | None:
        """Fail."""
        raise RuntimeError("surprise")


def inside_tls() -> Harness:
    """Return a harness whose client has presented a certificate and sent EHLO."""
    harness = Harness().prepare()
    harness.service.configure({}, {25: CertificateTls()})
    harness.connect(policy(smtp_range="127.0.0.0/8", logins=AnyLogin()), tls=True)
    harness.connection.data_received(b"EHLO client.test\r\n")
    return harness


async def test_client_with_certificate_can_also_use_auth() -> None:
    harness = inside_tls()
    assert harness.connection.info().user == "ada"
    harness.connection.data_received(b"AUTH PLAIN AGdyYWNlAHNlY3JldA==\r\n")
    await asyncio.gather(*harness.service.services.tasks)
    assert harness.client.received.endswith(b"235 2.7.0 authentication successful\r\n")
    assert harness.connection.info().user == "grace"


async def test_exception_in_auth_backend_gets_451_and_is_logged() -> None:
    harness = inside_tls()
    harness.connection.data_received(b"AUTH SCRAM-SHA-256 biwsbj11c2VyLHI9YWJjZGVm\r\n")
    await asyncio.gather(*harness.service.services.tasks)
    assert harness.client.received.endswith(b"451 4.3.0 temporary local error, try again later\r\n")
    assert [record["event"] for record in harness.lines.records if record["event"] == "bug"] == ["bug"]
