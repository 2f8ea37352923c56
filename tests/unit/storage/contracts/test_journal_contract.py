"""The delivery journal, on a single host and in a cluster."""

import pytest

from tests.support.delivery import DeliveryHarness, options, outbox_json
from tests.support.fake_mx import FakeMx


@pytest.fixture
async def mx():
    async with FakeMx() as server:
        yield server


@pytest.fixture
def run_worker(new_process, mx):
    """Start a process, have it deliver copies of one message with the given AMQP properties, and stop it."""

    async def run(*copies):
        process = new_process()
        journal = (await process.start_delivery()).journal
        async with DeliveryHarness(options=options(delivery_port=mx.port), shared_journal=journal) as harness:
            harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
            for properties in copies:
                assert await harness.deliver(outbox_json(), **properties) == "ack"
        await process.stack.aclose()
        return harness

    return run


async def test_delivered_message_is_not_sent_again_by_another_process(run_worker, mx):
    await run_worker({"publish_id": "a"})
    harness = await run_worker({"publish_id": "a", "redelivered": True})
    assert len(mx.mail) == 1
    assert not harness.queues.stored  # its results were already confirmed


async def test_redelivered_message_that_was_never_attempted_is_sent(run_worker, mx):
    await run_worker({"publish_id": "a"})
    await run_worker({"publish_id": "b", "redelivered": True})
    assert len(mx.mail) == 2


async def test_identical_messages_without_id_are_each_sent_once(run_worker, mx):
    await run_worker({"publish_id": ""}, {"publish_id": ""})
    await run_worker({"publish_id": "", "redelivered": True})
    assert len(mx.mail) == 2
