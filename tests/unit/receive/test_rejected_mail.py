"""Evidence of refusals: kept beside everything else, and never without bound."""

from __future__ import annotations

import asyncio

import orjson
import pytest

from mtaq.model.address import Address
from mtaq.receive import rejected_mail as module
from mtaq.receive.message import MessageRejected
from mtaq.receive.rejected_mail import JSON_OVERHEAD_BYTES, RejectedMailSaver
from mtaq.smtp import codes
from tests.unit.receive.fakes import NOW, ManualBroker, facts, policy

REFUSAL = MessageRejected(codes.RELAY_DENIED, stage="rcpt")


def evidence(broker: ManualBroker, tasks: set[asyncio.Task[None]]) -> RejectedMailSaver:
    """Return what keeps evidence in the queue ``refused``."""
    return RejectedMailSaver("refused", broker=broker, track_task=tasks.add, server_id="test", clock=lambda: NOW)


async def test_a_flood_of_refused_envelopes_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Refused recipients have no content, and still cannot pile up behind a broker that does not confirm."""
    monkeypatch.setattr(module, "MAX_IN_FLIGHT_BYTES", 10 * JSON_OVERHEAD_BYTES)
    broker, tasks = ManualBroker(), set[asyncio.Task[None]]()
    kept, most, session = evidence(broker, tasks), 10, facts(policy())
    for number in range(most + 100):
        kept.save_envelope(REFUSAL, session, None, Address(f"x{number}", "example.com"))
    assert len(tasks) == most
    await asyncio.sleep(0)
    for number in range(most):
        broker.settle(number)
    await asyncio.gather(*tasks)
    tasks.clear()
    kept.save_envelope(REFUSAL, session, None, None)
    assert len(tasks) == 1


async def test_a_refused_sender_is_kept_without_a_recipient() -> None:
    """At MAIL there is none yet: the property is there, and empty."""
    broker, tasks = ManualBroker(), set[asyncio.Task[None]]()
    evidence(broker, tasks).save_envelope(
        MessageRejected(codes.BAD_SENDER_DOMAIN, stage="mail"), facts(policy()), None, None
    )
    await asyncio.sleep(0)
    broker.settle(0)
    await asyncio.gather(*tasks)
    message = orjson.loads(broker.waiting[0][1].body)
    assert (message["recipient"], message["mime"], message["refused"]["stage"]) == ("", "", "mail")
