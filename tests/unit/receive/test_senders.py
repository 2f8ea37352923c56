"""Quotas when the broker or the disk fails."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from mtaq.model.address import Address
from mtaq.model.errors import BrokerUnavailable
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive.intake import Intake, IntakeOptions
from mtaq.receive.senders import SenderGuard
from mtaq.rules.rule_set import build_live_rules
from mtaq.rules.types.sender import SenderPermission
from mtaq.storage.quotas.local import QuotaStore
from tests.unit.receive.fakes import NOW, ManualBroker, State, event_log, facts, no_evidence, policy

pytestmark = pytest.mark.compiled

ADA = Address("ada", "example.com")


async def submit(quotas: QuotaStore, error: Exception | None = None) -> int:
    """Submit a message as a user with a quota of one, let any publish end with *error*, and return the reply code."""
    rules = {"sender_permissions": [SenderPermission(user="ada", per_day=1, created_at=NOW)]}
    broker, context = ManualBroker(), facts(policy())
    intake = Intake(
        IntakeOptions(inbox="inbox", server_id="test", broker_max_bytes=None), broker=broker, state=State(),
        rejected_mail=no_evidence(broker), senders=SenderGuard(build_live_rules(rules, lambda: NOW), quotas),
        events=event_log()[0], clock=lambda: NOW,
    )  # fmt: skip
    context = replace(context, connection=replace(context.connection, user="ada"))
    task = asyncio.create_task(intake.accept(MailTransaction(ADA, forward_paths=[ADA]), b"A: b\r\n\r\n", context))
    while not (broker.waiting or task.done()):
        await asyncio.sleep(0.001)
    if broker.waiting:
        broker.settle(0, error)
    return (await task).code


async def test_retries_during_broker_outage_do_not_consume_quota(tmp_path: Path) -> None:
    """Only accepted mail is charged."""
    quotas = QuotaStore(tmp_path)
    assert [await submit(quotas, BrokerUnavailable("down")) for _ in range(3)] == [451] * 3
    assert [await submit(quotas) for _ in range(2)] == [250, 450]
    await quotas.close()


async def test_mail_is_deferred_if_quota_usage_cannot_be_saved(tmp_path: Path) -> None:
    """A disk error does not lift the quota."""
    (tmp_path / "quotas").touch()
    quotas = QuotaStore(tmp_path)
    assert await submit(quotas) == 451
    await quotas.close()
