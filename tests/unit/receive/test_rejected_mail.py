"""Saving rejected mail to a queue."""

from __future__ import annotations

import asyncio

import orjson
import pytest

from mtaq.model.address import Address
from mtaq.protocols.smtp import codes
from mtaq.receive import rejected_mail as module
from mtaq.receive.message import MessageRejected
from mtaq.receive.rejected_mail import JSON_OVERHEAD_BYTES, RejectedMailSaver
from tests.unit.receive.fakes import NOW, ManualBroker, facts, policy

pytestmark = pytest.mark.compiled

REFUSAL = MessageRejected(codes.RELAY_DENIED, stage="rcpt")


def make_saver(broker: ManualBroker, tasks: set[asyncio.Task[None]]) -> RejectedMailSaver:
    """Return a saver for the queue ``refused``."""
    return RejectedMailSaver("refused", broker=broker, track_task=tasks.add, server_id="test", clock=lambda: NOW)


async def test_pending_publishes_to_rejected_mail_queue_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_IN_FLIGHT_BYTES", 10 * JSON_OVERHEAD_BYTES)
    broker, tasks = ManualBroker(), set[asyncio.Task[None]]()
    kept, limit, session = make_saver(broker, tasks), 10, facts(policy())
    for number in range(limit + 100):
        kept.save_envelope(REFUSAL, session, None, Address(f"x{number}", "example.com"))
    assert len(tasks) == limit
    await asyncio.sleep(0)
    for number in range(limit):
        broker.settle(number)
    await asyncio.gather(*tasks)
    tasks.clear()
    kept.save_envelope(REFUSAL, session, None, None)
    assert len(tasks) == 1


async def test_rejected_sender_is_saved_with_empty_recipient() -> None:
    broker, tasks = ManualBroker(), set[asyncio.Task[None]]()
    make_saver(broker, tasks).save_envelope(
        MessageRejected(codes.BAD_SENDER_DOMAIN, stage="mail"), facts(policy()), None, None
    )
    await asyncio.sleep(0)
    broker.settle(0)
    await asyncio.gather(*tasks)
    message = orjson.loads(broker.waiting[0][1].body)
    assert (message["recipient"], message["mime"], message["refused"]["stage"]) == ("", "", "mail")
