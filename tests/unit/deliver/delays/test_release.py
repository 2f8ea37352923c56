"""Releasing parked mail when pauses and limits change."""

from __future__ import annotations

import random
from datetime import timedelta
from typing import Any

import pytest

from mtaq.deliver.delays.parking import build_parking_headers
from mtaq.deliver.delays.release import ReleasePolicy
from mtaq.deliver.rules import DeliveryRules
from mtaq.deliver.scheduler.limiter import PathLimiter
from mtaq.model.outbox import decode_outbox
from mtaq.state.rules.pause import Pause
from mtaq.state.rules.throttle import Limits, Throttle, compute_limits
from mtaq.state.scopes import DeliveryPath, Scope
from mtaq.telemetry.events import EventLog
from tests.support.counters import new_meters
from tests.support.delivery import START, Clock, Lines, live_control, options, set_entries
from tests.unit.deliver.delays.test_requeue import Waits

pytestmark = pytest.mark.compiled

OUT = Scope(domain="example.com")


def about(**changes: Any) -> dict[str, Any]:
    usual = {"reason": "", "expires_at": None, "automatic": False, "created_at": START}
    return usual | changes


def pause(**changes: Any) -> Any:
    return Pause(scope=OUT, **about(**changes))


def throttle(amount: float, **changes: Any) -> Any:
    return Throttle(scope=OUT, limits=Limits(messages_per_minute=amount), **about(**changes))


class World:
    """Delivery rules and the watcher of their changes."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.control = live_control(self.clock)
        self.meters = new_meters(lambda: 0.0)
        events = EventLog(Lines(), node="test", clock=self.clock)
        orders = DeliveryRules(self.control, events=events, rng=random.Random(1), on_flood=lambda: None)
        self.freed = ReleasePolicy(
            options(), rules=self.control, delivery_rules=orders, counters=self.meters, clock=self.clock
        )

    def set(self, kind: str, *entries: Any) -> bool:
        set_entries(self.control, kind, *entries)
        return self.freed.poll_changes()

    def comes(self, reason: str, **headers: str) -> bool:
        message = {"recipient": "bob@example.com", "envelope": "a@example.org", "mime": "x"}
        waits = Waits(message, {"parked-reason": reason, "parked-site": "mx.example.net", **headers})
        return self.freed.select(waits) is not None

    def line(self) -> str:
        limits = compute_limits(self.control, DeliveryPath("example.com", "mx.example.net"))
        return PathLimiter(limits, None, self.meters).reservation_key.hex()


@pytest.fixture
def world() -> World:
    return World()


def test_shortening_or_removing_a_pause_releases_mail(world: World) -> None:
    late, later = (START + timedelta(hours=hours) for hours in (1, 2))
    assert not world.set("pauses", pause(expires_at=late))
    assert not world.set("pauses", pause(expires_at=later))
    assert not world.comes("pause")
    assert world.set("pauses", pause(expires_at=late))
    assert world.set("pauses")
    assert world.comes("pause")
    assert not world.set("pauses")


def test_raising_or_removing_a_limit_releases_mail(world: World) -> None:
    world.set("throttles", throttle(10))
    line = world.line()
    assert not world.comes("throttle", **{"parked-line": line})
    assert not world.set("throttles", throttle(5))
    assert world.set("throttles", throttle(50))
    assert world.comes("throttle", **{"parked-line": line})
    assert not world.comes("throttle", **{"parked-line": world.line()})
    assert world.set("throttles")
    assert world.comes("throttle", **{"parked-line": line})


def test_expiry_of_a_limit_releases_mail(world: World) -> None:
    end = START + timedelta(hours=1)
    world.set("throttles", throttle(10, expires_at=end, automatic=True))
    line = world.line()
    assert world.freed.next_expiry() == end
    world.clock.forward(3601)
    assert world.freed.poll_changes()
    assert world.comes("throttle", **{"parked-line": line})
    assert world.freed.next_expiry() is None


def test_adding_automatic_limit_releases_nothing(world: World) -> None:
    assert not world.set("throttles", throttle(10, automatic=True))
    assert world.set("throttles", throttle(10, automatic=True), throttle(7))


@pytest.mark.parametrize("reason", ["full", "retry", "nonsense"])
def test_mail_parked_for_other_reasons_is_not_released(world: World, reason: str) -> None:
    assert not world.comes(reason)


@pytest.mark.parametrize("body", [b"", b"[]", b'{"recipient": 5}', b'{"recipient": "nobody", "mime": ""}'])
def test_malformed_message_is_not_released(world: World, body: bytes) -> None:
    assert world.freed.select(Waits(body, {"parked-reason": "pause"})) is None


def test_mail_on_a_paused_route_stays_parked(world: World) -> None:
    """The sweep cannot select the route again, so parking saves it."""
    world.set("pauses", Pause(scope=Scope(), route="ses", **about()))
    rules = DeliveryRules(
        world.control, events=EventLog(Lines(), node="test", clock=world.clock), rng=random.Random(1), on_flood=print
    )
    message = decode_outbox(b'{"recipient": "bob@example.com", "mime": "x"}')
    postponed = rules.check_pause(DeliveryPath("example.com", "mx.example.net", route="ses"), "", message, START)
    assert postponed is not None
    headers = {name: str(value) for name, value in build_parking_headers(postponed, START, START, None).items()}
    assert not world.comes("pause", **headers)
    world.set("pauses")
    assert world.comes("pause", **headers)
