"""Automatic backoff after rate and concurrency replies, against a real server on loopback."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest

from mtaq.deliver.attempt_result import AttemptResult, PeerInfo, result_from_reply
from mtaq.deliver.scheduler import backoff
from mtaq.deliver.scheduler.backoff import RECOVERY_INTERVAL_S, classify_overload, early_retry_s
from mtaq.model.message import OutboxMessage
from mtaq.protocols.smtp.client_reply import ReplyParser
from mtaq.rules.scopes import Scope
from mtaq.rules.types.throttle import Limits, Throttle
from tests.support.counters import new_counters
from tests.support.delivery import START, DeliveryHarness, options, outbox_json, set_rules
from tests.support.fake_mx import FakeMx, Script
from tests.support.waiting import until

CONCURRENCY = "432 4.3.2 Concurrent connections limit exceeded"
RATE = "454 Throttling failure: Maximum sending rate exceeded."


def parse_result(line: str) -> AttemptResult:
    [reply] = ReplyParser().feed(f"{line}\r\n".encode())
    return result_from_reply("rcptto", reply, PeerInfo("mx.test"))


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (CONCURRENCY, "concurrency"),
        ("432 4.3.2 STOREDRV.ClientSubmit; sender thread limit exceeded", "concurrency"),
        ("421 4.7.0 mx.test Error: too many connections from 192.0.2.1", "concurrency"),
        ("421 Too many concurrent SMTP connections; please try again later.", "concurrency"),
        (RATE, "rate"),
        ("451 4.7.500 Server busy. Please try again later", "rate"),
        ("421 4.7.28 Our system has detected an unusual rate of unsolicited mail", "rate"),
        ("450 4.7.1 Error: too much mail from 192.0.2.1", "rate"),
        ("450 4.2.1 The user you are trying to contact is receiving mail at a rate that prevents delivery", None),
        ("450 4.7.1 <news@example.org>: Sender address rejected: rate limit reached", None),
        ("451 4.7.1 Rate limit exceeded for this sender", None),
        ("452 4.5.3 Too many recipients", None),
        ("421 4.7.0 too many errors", None),
        ("421 too many messages in this connection", None),
        ("454 Throttling failure: Daily message quota exceeded", None),
        ("550 5.4.5 Daily user sending limit exceeded", None),
        ("432 4.7.12 A password transition is needed", None),
        ("451 4.2.0 greylisted", None),
    ],
)
def test_smtp_replies_are_classified_as_rate_or_concurrency_limits(line: str, expected: str | None):
    assert classify_overload(parse_result(line)) == expected


def test_rate_limited_mail_is_retried_after_short_doubling_delays_then_on_normal_schedule():
    """A message's own retry schedule, or a matching response pattern, disables early retries."""
    message = OutboxMessage(properties={}, envelope="", recipient="bob@example.com", content=b"")

    def delay_s(result: AttemptResult, **changes: Any) -> int | None:
        return early_retry_s(result, replace(message, **changes), options(retry_interval=(30,)))

    rate = parse_result(RATE)
    assert [delay_s(rate, attempts=attempts) for attempts in range(4)] == [5, 10, 20, None]
    assert [delay_s(rate, attempts=attempts, max_attempts=3) for attempts in range(2)] == [5, None]
    assert delay_s(rate, retries_s=(900,)) is None
    assert delay_s(replace(rate, changes={})) is None  # a response pattern matched


@asynccontextmanager
async def relay(*scripts: Script, **changes: Any) -> AsyncIterator[tuple[DeliveryHarness, FakeMx]]:
    """A delivery service with a smarthost that has answered enough messages for any number of connections."""
    async with FakeMx(*scripts) as mx:
        settings = options(smarthost="127.0.0.1", smarthost_port=mx.port, delivery_max_recipients=1, **changes)
        async with DeliveryHarness(options=settings, meters=new_counters(lambda: 1000.0)) as harness:
            for _ in range(5):
                await harness.deliver(outbox_json())
            yield harness, mx


async def send_concurrently(harness: DeliveryHarness, mx: FakeMx, *, count: int, connections: int) -> None:
    """Deliver *count* messages, holding back the replies until that many connections have sent their content."""
    mx.gate.clear()
    deliveries = asyncio.gather(*(harness.deliver(outbox_json()) for _ in range(count)))
    await until(lambda: sum(dialog[-1:] == ["DATA"] for dialog in mx.dialogs) >= connections)
    mx.gate.set()
    await deliveries


@pytest.mark.parametrize(("reply", "rejecting", "limit"), [(CONCURRENCY, 3, 3), (RATE, 1, 3)])
async def test_connection_limit_drops_after_overload_reply_and_recovers_gradually(
    reply: str, rejecting: int, limit: int
):
    overloaded = Script(replies={"content": f"{reply}\r\n".encode()})
    scripts = [*[Script()] * (6 - rejecting), *[overloaded] * rejecting, Script()]
    async with relay(*scripts, delivery_idle=3600) as (harness, mx):
        await send_concurrently(harness, mx, count=6, connections=6)
        assert [stored.delay_s <= 5 for stored in harness.queues.stored["outbox"]] == [True] * rejecting
        assert harness.lines.of("delivery.backoff")[-1]["connections"] == limit
        assert [row["backoff"] for row in harness.pipeline.show("sites")] == [limit]

        await asyncio.gather(*(harness.deliver(outbox_json()) for _ in range(20)))
        await until(lambda: mx.open == limit)
        opened = len(mx.dialogs)
        await asyncio.gather(*(harness.deliver(outbox_json()) for _ in range(20)))
        assert len(mx.dialogs) == opened

        harness.meters.now = lambda: 1000.0 + RECOVERY_INTERVAL_S
        await until(lambda: harness.pipeline.show("sites")[0]["backoff"] == limit + 1)
        await asyncio.gather(*(harness.deliver(outbox_json()) for _ in range(20)))
        assert len(mx.dialogs) == opened + 1


@pytest.mark.parametrize("shared_limit", [False, True])
async def test_connection_backoff_counts_other_processes_unless_limit_is_shared_by_several_sites(shared_limit: bool):
    async with relay() as (harness, mx):
        mx.scripts = [Script(replies={"MAIL": f"{CONCURRENCY}\r\n".encode()})]
        throttle = Throttle(scope=Scope(), limits=Limits(connections=20), one_for_sites=shared_limit, created_at=START)
        set_rules(harness.control, "throttles", throttle)
        harness.slots.count_claimed = lambda counter: 8
        await harness.deliver(outbox_json())
        assert harness.lines.of("delivery.backoff")[-1]["connections"] == (1 if shared_limit else 7)


async def test_too_many_connections_greeting_triggers_backoff_and_early_retry():
    async with (
        FakeMx(Script(replies={"banner": b"421 4.7.0 too many connections\r\n"})) as mx,
        DeliveryHarness(options=options(smarthost="127.0.0.1", smarthost_port=mx.port)) as harness,
    ):
        await harness.deliver(outbox_json())
    assert harness.queues.stored["outbox"][0].delay_s == backoff.EARLY_RETRY_S["concurrency"]
    assert harness.lines.of("delivery.backoff")[0]["connections"] == 1


async def test_rate_limit_reply_that_names_the_sender_does_not_slow_the_whole_site():
    async with relay(Script(replies={"MAIL": b"450 4.7.1 rate limit reached: Ada@example.org\r\n"})) as (harness, _):
        assert not harness.lines.of("delivery.backoff")
        await harness.deliver(outbox_json(envelope="other@example.org"))
        assert harness.lines.of("delivery.backoff")


async def test_other_senders_overtake_a_sender_whose_mail_is_rate_limited():
    async with FakeMx(Script(replies={"content": b"450 4.7.1 rate limit reached\r\n"})) as mx:
        settings = options(smarthost="127.0.0.1", smarthost_port=mx.port, delivery_connections_per_site=1)
        async with DeliveryHarness(options=settings) as harness:
            mx.gate.clear()
            for _ in range(20):
                harness.queues.dispatch(outbox_json(envelope="news@example.org"))
            reset = harness.queues.dispatch(outbox_json(envelope="accounts@example.org"))
            await until(lambda: mx.dialogs and "DATA" in mx.dialogs[0])
            mx.gate.set()
            await reset.outcome()
    senders = [command for dialog in mx.dialogs for command in dialog if command.startswith("MAIL")]
    assert "accounts@" in senders[1]
