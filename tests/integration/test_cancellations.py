"""Cancellations in the rule database, on SQLite and PostgreSQL."""

from __future__ import annotations

import contextlib
from collections import Counter
from pathlib import Path

import pytest

from mtaq.model.times import utc_now
from mtaq.state.cancellations import ANY_RECIPIENT, CancellationSync, add_cancellations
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
        assert sync.exchange(database, Counter([once, twice, copied]), now).bounces == {twice: True, copied: True}
        assert sync.exchange(database, Counter([twice]), now).bounces == {copied: True}
