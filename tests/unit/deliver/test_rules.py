"""Delivery rules that react to SMTP replies."""

from __future__ import annotations

import random
from datetime import timedelta

import pytest

from mtaq.deliver.attempt_result import AttemptResult, PeerInfo
from mtaq.deliver.rules import DeliveryPath, DeliveryRules
from mtaq.model.outbox import decode_outbox
from mtaq.rules.replies import ReplyPattern
from mtaq.rules.types.flood import FloodPattern
from mtaq.rules.types.throttle import Limits
from mtaq.telemetry.events import EventLog
from tests.support.delivery import START, Lines, live_rules, set_rules

pytestmark = pytest.mark.compiled

BUSY = AttemptResult(state="mailfrom", result="error", code=421, description="too many", peer=PeerInfo(host="mx"))


def test_repeated_rate_limit_replies_recheck_waiting_mail_only_once():
    lines = Lines()
    took_effect: list[None] = []
    control = live_rules(lambda: START)
    delivery_rules = DeliveryRules(
        control,
        events=EventLog(lines, node="test", clock=lambda: START + timedelta(seconds=1)),
        rng=random.Random(1),
        on_flood=lambda: took_effect.append(None),
    )
    pattern = FloodPattern(
        created_at=START, position=1, reply=ReplyPattern(code="421"),
        limits=Limits(messages_per_minute=60), limits_s=600,
    )  # fmt: skip
    set_rules(control, "flood_patterns", pattern)
    message = decode_outbox(b'{"recipient": "bob@example.com", "mime": "Subject: x\\r\\n\\r\\n"}')
    for _ in range(10):
        delivery_rules.apply_to_reply(BUSY, DeliveryPath(domain="example.com", site="mx"), message)
    assert len(took_effect) == 1
    assert len(lines.of("delivery.flood")) == 10
