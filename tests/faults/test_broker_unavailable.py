"""While the broker is unavailable, the SMTP server replies 451 to DATA and 421 to new connections, then recovers."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.instance import Relay, wait_until
from tests.support.rabbitmq import RabbitNode, running_node
from tests.support.raw_smtp import RawSmtpClient

pytestmark = [pytest.mark.faults, pytest.mark.rabbitmq]

CONTENT = b"Subject: hello\r\n\r\nhello\r\n"

#: mtaq guarantees a reply within this time, regardless of the machine's speed.
MAX_REPLY_DELAY_S = 30


@pytest.fixture(scope="module")
def node() -> Iterator[RabbitNode]:
    """A private node that these tests stop and block; each test restores it."""
    with running_node() as node:
        yield node


@pytest.fixture
def relay(node: RabbitNode, tmp_path: Path) -> Iterator[Relay]:
    """A relay that only receives."""
    relay = Relay(tmp_path, node.address, command="receive", rabbitmq_heartbeat=5, smtp_threads=2)
    try:
        relay.start()
        relay.wait_ready()
        yield relay
    finally:
        relay.cleanup()


def send_envelope(wire: RawSmtpClient) -> None:
    assert wire.say("MAIL FROM:<ada@example.org>").startswith("250")
    assert wire.say("RCPT TO:<grace@example.com>").startswith("250")


def assert_deferred_in_time(wire: RawSmtpClient) -> None:
    """Send a message and expect a 451 reply within ``MAX_REPLY_DELAY_S``."""
    send_envelope(wire)
    started_at = time.monotonic()
    assert wire.data(CONTENT).startswith("451 4.3.0")
    assert time.monotonic() - started_at < MAX_REPLY_DELAY_S


def wait_until_accepting(relay: Relay) -> None:
    def accepted() -> bool:
        with RawSmtpClient(relay.port) as wire:
            if not wire.greeting.startswith("220"):
                return False
            wire.say("EHLO client.test")
            send_envelope(wire)
            return wire.data(CONTENT).startswith("250")

    wait_until(accepted, "mail to be accepted again", 90)


def test_smtp_server_defers_mail_while_broker_is_down_and_recovers(
    node: RabbitNode, relay: Relay, tmp_path: Path
) -> None:
    """Clients get 451 after DATA or a 421 greeting, and a relay that starts meanwhile waits. Both then recover."""
    with RawSmtpClient(relay.port) as wire:
        wire.say("EHLO client.test")
        node.kill_9()
        assert_deferred_in_time(wire)
        wait_until(lambda: relay.greeting().startswith("421 4.3.2"), "a 421 greeting")
        assert_deferred_in_time(wire)
    (tmp_path / "late").mkdir()
    late = Relay(tmp_path / "late", node.address, command="receive", smtp_threads=2)
    try:
        late.start()
        wait_until(lambda: late.events("broker.lost"), "the workers to report the outage")
        with pytest.raises(ConnectionRefusedError):
            RawSmtpClient(late.port)
        assert not late.health()
        node.start()
        late.wait_ready()
        wait_until_accepting(late)
    finally:
        late.cleanup()
    wait_until_accepting(relay)
    assert relay.events("broker.lost")
    wait_until(lambda: relay.events("broker.restored"), "the recovery to be logged")
    reasons = [event["reason"] for event in relay.events("library")]
    assert any("Connection refused" in reason or "Connect call failed" in reason for reason in reasons), (
        "the cause must be logged"
    )
    assert len(reasons) <= 4 * len(relay.events("worker.started")), "the cause must not be logged on every reconnect"


def test_smtp_server_defers_mail_during_broker_memory_alarm_and_recovers(node: RabbitNode, relay: Relay) -> None:
    node.set_memory_alarm(True)
    with RawSmtpClient(relay.port) as wire:
        if wire.greeting.startswith("220"):  # the broker reports its alarm only when something is published
            wire.say("EHLO client.test")
            assert_deferred_in_time(wire)
    wait_until(lambda: relay.greeting().startswith("421 4.3.2"), "a 421 greeting")
    node.set_memory_alarm(False)
    wait_until_accepting(relay)


#: Erlang code that stops or starts all quorum queues of the node, leaving them leaderless as after a loss of quorum.
CONTROL_QUEUE_LEADERS = """
[{{ra:{act}(quorum_queues, {{Name, node()}}), ok}}
 || Q <- rabbit_amqqueue:list(), {{Name, _}} <- [amqqueue:get_pid(Q)]], ok.
"""


@pytest.mark.both_brokers
def test_relay_is_not_ready_while_quorum_queues_have_no_leader(node: RabbitNode, relay: Relay) -> None:
    """The AMQP connection stays open, but no publish would be confirmed."""
    node.evaluate(CONTROL_QUEUE_LEADERS.format(act="stop_server"))
    wait_until(lambda: not relay.health(), "the readiness check to fail")
    wait_until(lambda: relay.greeting().startswith("421 4.3.2"), "a 421 greeting")
    node.evaluate(CONTROL_QUEUE_LEADERS.format(act="restart_server"))
    relay.wait_ready()
    wait_until_accepting(relay)


def test_relay_is_not_ready_while_broker_is_frozen(node: RabbitNode, relay: Relay) -> None:
    node.freeze(True)
    wait_until(lambda: not relay.health(), "the readiness check to fail")
    node.freeze(False)
    relay.wait_ready()
    wait_until_accepting(relay)
