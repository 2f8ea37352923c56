"""Clients that talk before the greeting, on a relay configured as in docs/guide/access-control.md."""

from __future__ import annotations

import os
import select
import signal
import smtplib
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.inbound_relay import InboundRelay
from tests.support.instance import wait_until
from tests.support.raw_smtp import RawSmtpClient
from tests.support.received import example
from tests.support.waiting import MAX_WAIT_S

EARLY_COMMAND = b"EHLO client.test\r\n"

#: The greeting delay in the guide.
DELAY_S = 2


@pytest.fixture
def relay(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[InboundRelay]:
    """A relay with a greeting delay on its MX port but not on its submission port."""
    relay = InboundRelay(tmp_path)
    ports = {"25,587": f"{relay.mx},{relay.submission}", "@25": f"@{relay.mx}"}
    relay.options |= example("access-control.md", "smtp-greeting-delay", ports)
    if hasattr(request, "param"):
        relay.options[f"smtp-greeting-delay@{relay.mx}"] = request.param
    relay.start()
    try:
        relay.wait_ready()
        yield relay
    finally:
        relay.cleanup()


class NonReadingClient(RawSmtpClient):
    """A client that does not read the greeting when it connects."""

    def __init__(self, port: int, begin: bytes = b"") -> None:
        self._is_reading = False
        super().__init__(port, begin=begin)
        self._is_reading = True

    def reply(self) -> str:
        """Read one reply; the call from the constructor reads nothing."""
        return super().reply() if self._is_reading else ""

    def is_greeted(self) -> bool:
        """Return whether the server has sent anything."""
        poll = select.poll()
        poll.register(self._sock, select.POLLIN)
        return bool(poll.poll(0))


def test_greeting_is_sent_only_after_configured_delay(relay: InboundRelay) -> None:
    begin = time.monotonic()
    with RawSmtpClient(relay.mx) as client:
        assert time.monotonic() - begin >= DELAY_S
        assert client.greeting.startswith("220")
        assert client.say("EHLO client.test").startswith("250")


@pytest.mark.parametrize("relay", ["100"], indirect=True)
def test_clients_waiting_for_delayed_greeting_do_not_block_other_clients(relay: InboundRelay) -> None:
    waiting = [NonReadingClient(relay.mx) for _ in range(20)]
    with RawSmtpClient(relay.submission) as other:
        assert other.say("EHLO client.test").startswith("250")
    with smtplib.SMTP_SSL("127.0.0.1", relay.secure, timeout=MAX_WAIT_S, context=relay.trust) as secure:
        assert secure.ehlo()[0] == 250
    with RawSmtpClient(relay.mx, begin=EARLY_COMMAND) as early:
        assert early.greeting.startswith("554 5.5.1")
    assert not any(client.is_greeted() for client in waiting)
    for client in waiting:
        client.close()


@pytest.mark.parametrize("relay", ["100"], indirect=True)
def test_shutdown_sends_421_to_client_waiting_for_delayed_greeting(relay: InboundRelay) -> None:
    with NonReadingClient(relay.mx) as waiting:
        with RawSmtpClient(relay.submission):
            assert relay.stop() == 0
        assert waiting.reply().startswith("421 4.3.2")


def test_early_talker_gets_554_but_loopback_is_never_auto_blocked(relay: InboundRelay) -> None:
    for number in range(1, 21):
        with RawSmtpClient(relay.mx, begin=EARLY_COMMAND) as client:
            assert client.greeting.startswith("554 5.5.1")
            assert client.reply() == ""
        wait_until(lambda count=number: len(relay.events("session.closed")) == count, "the session to close")
    rejections = relay.events("session.refused")
    assert {(event["reply_code"], event["enhanced_code"]) for event in rejections} == {(554, "5.5.1")}
    with RawSmtpClient(relay.mx) as client:
        assert client.greeting.startswith("220")
    assert relay.events("block.added") == []


def test_early_talker_is_rejected_even_without_greeting_delay(relay: InboundRelay) -> None:
    [pid] = relay.worker_pids("receive")
    os.kill(pid, signal.SIGSTOP)  # the kernel accepts the connection and the data, but no greeting is sent
    try:
        client = NonReadingClient(relay.submission, EARLY_COMMAND)
    finally:
        os.kill(pid, signal.SIGCONT)
    with client:
        assert client.reply().startswith("554 5.5.1")
