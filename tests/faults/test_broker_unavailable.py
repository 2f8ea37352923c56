"""Without a broker nothing is promised: 451 to who is there, 421 to who comes, and mail again by itself."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.instance import Relay, wait_until
from tests.support.rabbitmq import RabbitNode, running_node
from tests.support.raw_smtp import RawSmtpClient

pytestmark = [pytest.mark.faults, pytest.mark.slow, pytest.mark.rabbitmq]

CONTENT = b"Subject: hello\r\n\r\nhello\r\n"

#: The contract's bound; it is part of the promise and no matter of speed.
ANSWER_S = 30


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


def transaction(wire: RawSmtpClient) -> None:
    """Go as far as the content."""
    assert wire.say("MAIL FROM:<ada@example.org>").startswith("250")
    assert wire.say("RCPT TO:<grace@example.com>").startswith("250")


def refused_in_time(wire: RawSmtpClient) -> None:
    """Send a content and see it refused for now, within the bound."""
    transaction(wire)
    started_at = time.monotonic()
    assert wire.data(CONTENT).startswith("451 4.3.0")
    assert time.monotonic() - started_at < ANSWER_S


def accepted_again(relay: Relay) -> None:
    """Wait until a message is answered 250."""

    def accepted() -> bool:
        with RawSmtpClient(relay.port) as wire:
            if not wire.greeting.startswith("220"):
                return False
            wire.say("EHLO client.test")
            transaction(wire)
            return wire.data(CONTENT).startswith("250")

    wait_until(accepted, "mail to be accepted again", 90)


def test_a_broker_that_dies_is_never_covered_up(node: RabbitNode, relay: Relay, tmp_path: Path) -> None:
    """Clients get 451 after DATA or a 421 greeting, and a relay that starts meanwhile waits. Both then recover."""
    with RawSmtpClient(relay.port) as wire:
        wire.say("EHLO client.test")
        node.kill_9()
        refused_in_time(wire)
        wait_until(lambda: relay.greeting().startswith("421 4.3.2"), "newcomers to be told 421")
        refused_in_time(wire)
    (tmp_path / "late").mkdir()
    late = Relay(tmp_path / "late", node.address, command="receive", smtp_threads=2)
    try:
        late.start()
        wait_until(lambda: late.events("broker.lost"), "the workers to miss their broker")
        with pytest.raises(ConnectionRefusedError):
            RawSmtpClient(late.port)
        assert not late.health()
        node.start()
        late.wait_ready()
        accepted_again(late)
    finally:
        late.cleanup()
    accepted_again(relay)
    assert relay.events("broker.lost")
    wait_until(lambda: relay.events("broker.restored"), "the log to say so")
    said = [event["reason"] for event in relay.events("library")]
    assert any("Connection refused" in reason or "Connect call failed" in reason for reason in said), "why it was away"
    assert len(said) <= 4 * len(relay.events("worker.started")), "and not at every attempt"


def test_a_blocked_broker_is_never_covered_up(node: RabbitNode, relay: Relay) -> None:
    """A memory alarm: 451 after DATA within 30 s, 421 to newcomers, 250 again when it is over."""
    node.set_memory_alarm(True)
    with RawSmtpClient(relay.port) as wire:
        if wire.greeting.startswith("220"):  # the broker tells of its alarm only when something is published
            wire.say("EHLO client.test")
            refused_in_time(wire)
    wait_until(lambda: relay.greeting().startswith("421 4.3.2"), "newcomers to be told 421")
    node.set_memory_alarm(False)
    accepted_again(relay)


#: What stops and starts the servers behind all quorum queues of the node: as without a majority, nobody leads them.
LEADERS = """
[{{ra:{act}(quorum_queues, {{Name, node()}}), ok}}
 || Q <- rabbit_amqqueue:list(), {{Name, _}} <- [amqqueue:get_pid(Q)]], ok.
"""


@pytest.mark.both_brokers
def test_queues_without_a_leader_are_noticed(node: RabbitNode, relay: Relay) -> None:
    """The connection stands, and nothing would be confirmed: not ready, 421 to newcomers; ready again by itself."""
    node.evaluate(LEADERS.format(act="stop_server"))
    wait_until(lambda: not relay.health(), "the relay to say that it is not ready")
    wait_until(lambda: relay.greeting().startswith("421 4.3.2"), "every process to say so")
    node.evaluate(LEADERS.format(act="restart_server"))
    relay.wait_ready()
    accepted_again(relay)


def test_a_broker_that_stands_still_is_noticed(node: RabbitNode, relay: Relay) -> None:
    """Likewise when its host stands still."""
    node.freeze(True)
    wait_until(lambda: not relay.health(), "the relay to say that it is not ready")
    node.freeze(False)
    relay.wait_ready()
    accepted_again(relay)
