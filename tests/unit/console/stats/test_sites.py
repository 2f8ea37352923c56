"""The site list and the site details page."""

from __future__ import annotations

import random
import time
from pathlib import Path

import pytest

from mtaq.config import load
from mtaq.console.console import Console
from mtaq.console.problems import FieldError
from mtaq.console.snapshot import ConsoleState
from mtaq.console.stats.sites import build_site_details, list_sites
from mtaq.rules.database import StateUnavailable
from mtaq.telemetry.event_types import DELIVERY_DELIVERED
from mtaq.telemetry.tally import Tally
from tests.unit.receive.fakes import event_log


@pytest.fixture
def console(tmp_path: Path) -> Console:
    directories = [f"--{name}-directory={tmp_path}" for name in ("data", "run")]
    settings = load(path=None, environ={}, overrides=[*directories, f"--rabbitmq-address=embedded://{tmp_path}/queue"])
    return Console(settings, event_log()[0])


@pytest.fixture
def known(console: Console) -> ConsoleState:
    return console._state


def delivered(known: ConsoleState, now: int) -> None:
    """Report one delivery to mx.test."""
    log = event_log()[0]
    log.tally = Tally()
    log.write(DELIVERY_DELIVERED, site="mx.test", attempt=1)
    known.traffic.add_frame(
        {"node": "n", "process": "deliver 1", "pid": 1, "at": now, "broker": "up"} | log.tally.drain()
    )


def test_site_list_pagination_terminates_while_sort_order_changes(known: ConsoleState) -> None:
    names = [f"mx{number}.test" for number in range(120)]
    now, pages, cursor, rng = int(time.time()), 0, None, random.Random(1)
    while pages == 0 or cursor is not None:
        rng.shuffle(names)
        known.site_ranking = now, names
        cursor, pages = list_sites(known, now, cursor).next, pages + 1
        assert pages <= 3
    with pytest.raises(FieldError):
        list_sites(known, now, "mx1.test")


def test_site_shows_traffic_within_its_first_minute(known: ConsoleState) -> None:
    now = int(time.time())
    delivered(known, now)
    answer = build_site_details(known, "mx.test", [], {}, now)
    assert answer is not None
    assert answer.hour["delivered"] == 1
    assert answer.headline.tone == "gone"


async def test_site_page_works_while_rule_database_is_unavailable(
    console: Console, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*kinds: str) -> None:
        raise StateUnavailable("away")

    monkeypatch.setattr(console._rules, "read", fail)
    delivered(console._state, int(time.time()))
    answer = await console.site("mx.test")
    assert answer is not None
    assert answer.hour["delivered"] == 1
    assert answer.pauses == []
