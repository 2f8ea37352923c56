"""Cancellations in the rule database, on SQLite and PostgreSQL."""

from __future__ import annotations

import contextlib
from collections import Counter
from datetime import timedelta
from pathlib import Path

import pytest

from mtaq.broker.connect import connection
from mtaq.config import load
from mtaq.deliver import cancellation
from mtaq.model.outbox import decode_outbox
from mtaq.model.queue_message import QueueSpec
from mtaq.model.times import utc_now
from mtaq.state.cancellations import ANY_RECIPIENT, CancellationSync, Progress, add_cancellations
from mtaq.state.database import Database
from mtaq.state.rule_set import build_live_rules


@pytest.mark.parametrize("engine", ["sqlite", pytest.param("postgresql", marks=pytest.mark.peers)])
def test_a_cancellation_lasts_until_its_messages_have_failed(
    engine: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """Identical messages are counted, and a script's further copies are still cancelled."""
    address = f"sqlite:///{tmp_path}/state.db"
    if engine == "postgresql":
        address = request.getfixturevalue("postgresql").create_database()
    once, twice, copied, now = ("a", "ann@example.com"), ("b", "bob@example.com"), ("c", ANY_RECIPIENT), utc_now()
    sync = CancellationSync(build_live_rules({}, utc_now))
    with contextlib.closing(Database(address)) as database:
        database.open()
        add_cancellations(database, [once, twice, twice, copied], bounce=True, now=now)
        assert sync.exchange(database, Progress(Counter([once, twice, copied])), now).bounces == {
            twice: True,
            copied: True,
        }
        assert sync.exchange(database, Progress(Counter([twice])), now).bounces == {copied: True}


async def test_a_stale_cancellation_spares_later_mail(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its message was delivered first. A message that was already being retried would still be cancelled."""
    monkeypatch.setattr(cancellation, "SHORT_DELAY_S", 0)
    monkeypatch.setattr(cancellation, "DRAIN_POLL_S", 0)
    message = decode_outbox(b'{"recipient": "ann@example.com", "message-id": "order-1", "mime": "Subject: x"}')
    settings = load(path=None, environ={}, overrides=[f"--rabbitmq-address=embedded://{tmp_path}/queue"])
    rules, now = build_live_rules({}, utc_now), utc_now()
    sync = CancellationSync(rules)
    with contextlib.closing(Database(f"sqlite:///{tmp_path}/state.db")) as database:
        database.open()
        add_cancellations(database, [("order-1", "ann@example.com")], bounce=False, now=now)
        table = sync.exchange(database, Progress(), now)
        sync.install(table, Progress())
        assert cancellation.check_cancelled(rules, message) is not None
        async with connection(settings) as broker:
            await broker.declare([QueueSpec(name="outbox")])
            await cancellation.close_when_drained(table, rules, broker, "outbox")
        progress = sync.unsaved()
        sync.install(sync.exchange(database, progress, now), progress)
    assert not sync.unsaved()
    assert cancellation.check_cancelled(rules, message) is None
    assert cancellation.check_cancelled(rules, message, now - timedelta(minutes=1)) is not None
