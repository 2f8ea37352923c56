"""Releasing parked mail when pauses and limits change."""

from __future__ import annotations

import random
from datetime import timedelta
from typing import Any

import pytest

from mtaq.deliver.delays.release import ReleasePolicy
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.rules import DeliveryRules
from mtaq.deliver.scheduler.limiter import PathLimiter
from mtaq.model.outbox import decode_outbox
from mtaq.model.parking import build_parking_headers
from mtaq.rules.scopes import DeliveryPath, Scope
from mtaq.rules.types.pause import Pause
from mtaq.rules.types.throttle import Limits, Throttle, compute_limits
from mtaq.telemetry.events import EventLog
from tests.support.counters import new_counters
from tests.support.delivery import START, Clock, Lines, live_rules, options, set_rules
from tests.unit.broker.test_requeue import DelayedMessage

pytestmark = pytest.mark.compiled

OUT = Scope(domain="example.com")


def about(**changes: Any) -> dict[str, Any]:
    usual = {"reason": "", "expires_at": None, "automatic": False, "created_at": START}
    return usual | changes


def pause(**changes: Any) -> Any:
    return Pause(scope=OUT, **about(**changes))


def throttle(amount: float, **changes: Any) -> Any:
    return Throttle(scope=OUT, limits=Limits(messages_per_minute=amount), **about(**changes))


class Harness:
    """Delivery rules and the watcher of their changes."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.control = live_rules(self.clock)
        self.meters = new_counters(lambda: 0.0)
        events = EventLog(Lines(), node="test", clock=self.clock)
        delivery_rules = DeliveryRules(self.control, events=events, rng=random.Random(1), on_flood=lambda: None)
        self.freed = ReleasePolicy(
            LiveOptions(options()),
            rules=self.control,
            delivery_rules=delivery_rules,
            counters=self.meters,
            clock=self.clock,
        )

    def set(self, kind: str, *entries: Any) -> bool:
        set_rules(self.control, kind, *entries)
        return self.freed.poll_changes()

    def is_released(self, reason: str, **headers: str) -> bool:
        message = {"recipient": "bob@example.com", "envelope": "a@example.org", "mime": "x"}
        delayed = DelayedMessage(message, {"parked-reason": reason, "parked-site": "mx.example.net", **headers})
        return self.freed.select(delayed) is not None

    def line(self) -> str:
        limits = compute_limits(self.control, DeliveryPath("example.com", "mx.example.net"))
        return PathLimiter(limits, None, self.meters).reservation_key.hex()


@pytest.fixture
def harness() -> Harness:
    return Harness()


def test_shortening_or_removing_a_delivery_pause_releases_postponed_mail(harness: Harness) -> None:
    late, later = (START + timedelta(hours=hours) for hours in (1, 2))
    assert not harness.set("pauses", pause(expires_at=late))
    assert not harness.set("pauses", pause(expires_at=later))
    assert not harness.is_released("pause")
    assert harness.set("pauses", pause(expires_at=late))
    assert harness.set("pauses")
    assert harness.is_released("pause")
    assert not harness.set("pauses")


def test_raising_or_removing_a_rate_limit_releases_postponed_mail(harness: Harness) -> None:
    harness.set("throttles", throttle(10))
    line = harness.line()
    assert not harness.is_released("throttle", **{"parked-line": line})
    assert not harness.set("throttles", throttle(5))
    assert harness.set("throttles", throttle(50))
    assert harness.is_released("throttle", **{"parked-line": line})
    assert not harness.is_released("throttle", **{"parked-line": harness.line()})
    assert harness.set("throttles")
    assert harness.is_released("throttle", **{"parked-line": line})


def test_expiry_of_a_rate_limit_releases_postponed_mail(harness: Harness) -> None:
    end = START + timedelta(hours=1)
    harness.set("throttles", throttle(10, expires_at=end, automatic=True))
    line = harness.line()
    assert harness.freed.next_expiry() == end
    harness.clock.forward(3601)
    assert harness.freed.poll_changes()
    assert harness.is_released("throttle", **{"parked-line": line})
    assert harness.freed.next_expiry() is None


def test_adding_a_throttle_releases_no_postponed_mail(harness: Harness) -> None:
    assert not harness.set("throttles", throttle(10, automatic=True))
    assert harness.set("throttles", throttle(10, automatic=True), throttle(7))


@pytest.mark.parametrize("reason", ["full", "retry", "nonsense"])
def test_mail_parked_for_other_reasons_is_not_released(harness: Harness, reason: str) -> None:
    assert not harness.is_released(reason)


@pytest.mark.parametrize("body", [b"", b"[]", b'{"recipient": 5}', b'{"recipient": "nobody", "mime": ""}'])
def test_malformed_message_is_not_released(harness: Harness, body: bytes) -> None:
    assert harness.freed.select(DelayedMessage(body, {"parked-reason": "pause"})) is None


def test_mail_on_a_paused_route_is_not_released_until_pause_is_removed(harness: Harness) -> None:
    """The route is saved with the postponed message, because it cannot be selected again on release."""
    harness.set("pauses", Pause(scope=Scope(), route="ses", **about()))
    rules = DeliveryRules(
        harness.control,
        events=EventLog(Lines(), node="test", clock=harness.clock),
        rng=random.Random(1),
        on_flood=print,
    )
    message = decode_outbox(b'{"recipient": "bob@example.com", "mime": "x"}')
    postponed = rules.check_pause(DeliveryPath("example.com", "mx.example.net", route="ses"), "", message, START)
    assert postponed is not None
    headers = {name: str(value) for name, value in build_parking_headers(postponed, START, START, None).items()}
    assert not harness.is_released("pause", **headers)
    harness.set("pauses")
    assert harness.is_released("pause", **headers)
