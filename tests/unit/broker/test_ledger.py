"""Batching of acknowledgements and requeues."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.broker.rabbitmq.ledger import AckLedger, Settlement

pytestmark = pytest.mark.compiled


class _Channel:
    """A model of a RabbitMQ channel that tracks open, acknowledged and requeued deliveries."""

    def __init__(self, handed_out: int) -> None:
        self.open = set(range(1, handed_out + 1))
        self.acked: set[int] = set()
        self.returned: set[int] = set()

    def receive(self, frame: Settlement) -> None:
        assert frame.delivery_tag in self.open, "RabbitMQ closes the channel: unknown delivery tag"
        tags = {tag for tag in self.open if tag <= frame.delivery_tag} if frame.multiple else {frame.delivery_tag}
        self.open -= tags
        (self.returned if frame.requeue else self.acked).update(tags)


@given(st.data(), st.integers(min_value=1, max_value=30))
def test_broker_state_matches_acks_and_requeues_in_any_order(data: st.DataObject, count: int) -> None:
    order = data.draw(st.permutations(range(1, count + 1)))
    settled = order[: data.draw(st.integers(min_value=0, max_value=count))]
    ledger, channel = AckLedger(), _Channel(count)
    expected: dict[bool, set[int]] = {False: set(), True: set()}
    for tag in settled:
        requeue = data.draw(st.booleans())
        expected[requeue].add(tag)
        assert ledger.settle(tag, requeue=requeue)
        if data.draw(st.booleans()):
            for frame in ledger.drain():
                channel.receive(frame)
    for frame in ledger.drain():
        channel.receive(frame)
    assert (channel.acked, channel.returned) == (expected[False], expected[True])


def test_consecutive_acks_are_sent_as_one_frame() -> None:
    ledger = AckLedger()
    for tag in range(1, 101):
        ledger.settle(tag, requeue=False)
    assert ledger.drain() == [Settlement(100, multiple=True)]
    assert ledger.drain() == []


def test_acks_behind_an_unacknowledged_delivery_are_sent_individually() -> None:
    ledger = AckLedger()
    for tag in (1, 2, 4, 5):
        ledger.settle(tag, requeue=False)
    assert ledger.drain() == [Settlement(2, multiple=True), Settlement(4), Settlement(5)]


def test_requeue_is_sent_before_multiple_ack_that_covers_it() -> None:
    ledger = AckLedger()
    ledger.settle(1, requeue=False)
    ledger.settle(2, requeue=True)
    ledger.settle(3, requeue=False)
    assert ledger.drain() == [Settlement(2, requeue=True), Settlement(3, multiple=True)]


def test_second_ack_or_requeue_of_an_amqp_delivery_is_ignored() -> None:
    ledger = AckLedger()
    assert ledger.settle(1, requeue=False)
    assert not ledger.settle(1, requeue=True)
    assert ledger.drain() == [Settlement(1)]
    assert not ledger.settle(1, requeue=True)
    assert ledger.drain() == []
