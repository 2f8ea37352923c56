"""The effect of runtime rules on delivery: suppressions, rewrites, pauses, throttles, patterns and pools."""

from __future__ import annotations

import gc
from datetime import date, timedelta
from typing import Any

import pytest

from mtaq.model.times import format_time
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.rules.replies import ReplyPattern
from mtaq.rules.scopes import Scope
from mtaq.rules.suppressions import Suppression, Suppressions
from mtaq.rules.types.flood import FloodPattern
from mtaq.rules.types.force_error import ForcedError
from mtaq.rules.types.pause import Pause
from mtaq.rules.types.pool import Pool, PoolMember
from mtaq.rules.types.response import ResponsePattern
from mtaq.rules.types.rewrite import RewriteRule
from mtaq.rules.types.throttle import Limits, Throttle
from mtaq.rules.types.warm_up import WarmUp
from tests.support.delivery import START, DeliveryHarness, options, outbox_json, set_rules
from tests.support.fake_mx import FakeMx, Script

pytestmark = pytest.mark.compiled

RULE_DEFAULTS: Any = {"created_at": START}


class SinkRelay:
    """A delivery service that sends all mail to one fake MX host."""

    def __init__(self, *scripts: Script, **changes: Any) -> None:
        self.mx = FakeMx(*scripts)
        self._changes = changes

    async def __aenter__(self) -> tuple[DeliveryHarness, FakeMx]:
        await self.mx.__aenter__()
        sink = {"smtp_sink_address": "127.0.0.1", "smtp_sink_port": self.mx.port}
        self.delivery = DeliveryHarness(options=options(**sink, **self._changes))
        await self.delivery.__aenter__()
        return self.delivery, self.mx

    async def __aexit__(self, *_: object) -> None:
        await self.delivery.__aexit__()
        await self.mx.__aexit__()


def delayed_message(delivery: DeliveryHarness) -> Any:
    """Return the only message in the delay queues, and its headers."""
    [stored] = delivery.queues.stored["outbox"]
    return stored, stored.queue_message.headers


async def test_suppressed_recipient_fails_with_reason_and_is_not_contacted():
    async with SinkRelay() as (delivery, mx):
        entry = Suppression(pattern="bob@example.com", reason="asked to be left alone", created_at=START)
        delivery.control.tables["suppressions"] = Suppressions()
        delivery.control.tables["suppressions"].update([entry], [])
        await delivery.deliver(outbox_json())
        item = delivery.result("failure")
        assert (item["state"], item["result"], item["code"]) == ("suppression", "error", 550)
        assert item["description"] == "asked to be left alone"
        assert mx.dialogs == []


@pytest.mark.parametrize(("code", "queue"), [(550, "failure"), (450, "retry")])
async def test_forced_error_rule_defers_or_fails_without_connecting(code, queue):
    async with SinkRelay() as (delivery, mx):
        entry = ForcedError(**RULE_DEFAULTS, pattern="example.com", code=code, status=f"{code // 100}.2.1", text="full")
        set_rules(delivery.control, "forced_errors", entry)
        await delivery.deliver(outbox_json())
        item = delivery.result(queue)
        assert (item["state"], item["result"], item["code"], item["description"]) == ("process", "error", code, "full")
        assert mx.dialogs == []


async def test_rewrite_rule_changes_smtp_recipient_but_result_keeps_original():
    async with SinkRelay() as (delivery, mx):
        rule = RewriteRule(
            **RULE_DEFAULTS, position=1, kind="wildcard", recipient="*@example.com", new_recipient="\\1@example.net"
        )
        set_rules(delivery.control, "rewrite_rules", rule)
        await delivery.deliver(outbox_json())
        assert mx.mail[0].commands[1] == "RCPT TO:<bob@example.net>"
        [success] = delivery.queues.stored["success"]
        assert success.json["recipient"] == "bob@example.com"


@pytest.mark.parametrize(
    "rule", [{"new_recipient": "no address"}, {"properties": {"retries": "soon"}}, {"properties": {"ips": [1]}}]
)
async def test_rewrite_rule_with_invalid_output_defers_instead_of_bouncing(rule):
    async with SinkRelay() as (delivery, mx):
        entry = RewriteRule(**RULE_DEFAULTS, position=1, kind="wildcard", recipient="*", **rule)
        set_rules(delivery.control, "rewrite_rules", entry)
        await delivery.deliver(outbox_json())
        assert delivery.result("retry")["state"] == "rewrite"
        assert mx.dialogs == []


@pytest.mark.parametrize(
    ("pause", "reason"),
    [
        ({"scope": Scope()}, "everything"),
        ({"scope": Scope(domain="example.com")}, "its domain"),
        ({"scope": Scope(site="example.com")}, "its site"),
        ({"scope": Scope(), "tag": "news"}, "its tag"),
        ({"scope": Scope(), "sender_domain": "example.org"}, "its sender"),
    ],
)
async def test_paused_message_is_delayed_until_pause_ends_without_counting_an_attempt(pause, reason):
    async with SinkRelay() as (delivery, mx):
        set_rules(
            delivery.control, "pauses", Pause(**RULE_DEFAULTS, **pause, expires_at=START + timedelta(seconds=300))
        )
        await delivery.deliver(outbox_json(tags=["news"]))
        stored, headers = delayed_message(delivery)
        assert 300 < stored.delay_s < 332
        assert (headers["parked-reason"], headers["parked-site"]) == ("pause", "example.com")
        assert "results" not in stored.json
        assert mx.dialogs == []
        assert delivery.queues.stored["retry"] == []


async def test_paused_message_expires_at_its_own_deadline():
    message = outbox_json(maxdelivertime=format_time(START + timedelta(seconds=700)))
    async with SinkRelay() as (delivery, _):
        set_rules(delivery.control, "pauses", Pause(**RULE_DEFAULTS, scope=Scope()))
        await delivery.deliver(message)
        stored, headers = delayed_message(delivery)
        assert 540 <= stored.delay_s <= 660
        delivery.clock.forward(stored.delay_s)
        delivery.queues.stored["outbox"].clear()
        await delivery.deliver(message, headers=headers)
        requeued, headers = delayed_message(delivery)
        assert requeued.delay_s == pytest.approx(700 - stored.delay_s, abs=1)
        delivery.clock.forward(requeued.delay_s)
        await delivery.deliver(message, headers=headers)
        assert (delivery.result("failure")["state"], delivery.result("failure")["result"]) == ("process", "timeout")


async def test_new_pause_delays_waiting_message_but_lets_active_delivery_finish():
    async with SinkRelay(delivery_connections_per_site=1) as (delivery, mx):
        mx.gate.clear()
        running = delivery.queues.dispatch(outbox_json("a@example.com"))
        await mx.wait_for(lambda: mx.dialogs and "DATA" in mx.dialogs[0])
        waiting = delivery.queues.dispatch(outbox_json("b@example.com"))
        set_rules(delivery.control, "pauses", Pause(**RULE_DEFAULTS, scope=Scope(domain="example.com")))
        assert await waiting.outcome() == "ack"
        assert delayed_message(delivery)[0].json["recipient"] == "b@example.com"
        mx.gate.set()
        assert await running.outcome() == "ack"
        assert len(mx.mail) == 1


async def test_throttled_messages_are_delayed_one_rate_interval_apart():
    async with SinkRelay() as (delivery, mx):
        scope = Scope(domain="example.com")
        set_rules(
            delivery.control, "throttles", Throttle(**RULE_DEFAULTS, scope=scope, limits=Limits(messages_per_minute=6))
        )
        await delivery.deliver(outbox_json())
        for _ in range(3):
            await delivery.deliver(outbox_json())
        waits = [stored.delay_s for stored in delivery.queues.stored["outbox"]]
        assert [round(wait, 0) for wait in waits] == [10, 20, 30]
        assert len(mx.mail) == 1
        headers = delivery.queues.stored["outbox"][0].queue_message.headers
        assert headers["parked-reason"] == "throttle"
        assert len(delivery.lines.of("delivery.parked")) == 3
        assert len(delivery.lines.of("delivery.throttled")) == 1
        set_rules(delivery.control, "throttles")
        delivery.clock.forward(10)
        await delivery.deliver(outbox_json(), headers=headers)
        assert len(mx.mail) == 2
        assert "parked" not in str(delivery.queues.stored["success"][-1].queue_message.headers)


async def test_throttled_messages_are_freed_without_the_cyclic_garbage_collector():
    def count_transactions():
        return sum(type(item) is Transaction for item in gc.get_objects())

    async with SinkRelay() as (delivery, _):
        limits = Limits(messages_per_minute=1)
        set_rules(
            delivery.control, "throttles", Throttle(**RULE_DEFAULTS, scope=Scope(domain="example.com"), limits=limits)
        )
        gc.disable()
        try:
            before = count_transactions()
            for _ in range(30):
                await delivery.deliver(outbox_json())
            assert count_transactions() - before < 10
        finally:
            gc.enable()


async def test_reply_matching_flood_pattern_pauses_later_deliveries_to_site():
    async with SinkRelay(Script(replies={"MAIL": b"421 4.7.0 too many messages from you\r\n"})) as (delivery, mx):
        pattern = FloodPattern(
            **RULE_DEFAULTS, position=1, reply=ReplyPattern(code="421", text="too many"), pause_s=600
        )
        set_rules(delivery.control, "flood_patterns", pattern)
        await delivery.deliver(outbox_json())
        assert delivery.result("retry")["code"] == 421
        delivery.queues.stored["outbox"].clear()
        await delivery.deliver(outbox_json())
        _, headers = delayed_message(delivery)
        assert headers["parked-reason"] == "pause"
        assert len(mx.dialogs) == 1
        assert [line["pattern"] for line in delivery.lines.of("delivery.flood")] == [pattern.id]


async def test_response_pattern_turns_5xx_into_retry_with_own_delay_and_properties():
    async with SinkRelay(Script(replies={"RCPT": b"550 5.7.1 greylisted, come back\r\n"})) as (delivery, _):
        pattern = ResponsePattern(
            **RULE_DEFAULTS, position=1, reply=ReplyPattern(code="5", text="greylisted"), action="retry", delay_s=77,
            add_tags=("grey",), properties={"maxattempts": 9, "order": None},
        )  # fmt: skip
        set_rules(delivery.control, "response_patterns", pattern)
        await delivery.deliver(outbox_json(tags=["news"], order="A-1"))
        [requeued], [copy] = delivery.queues.stored["outbox"], delivery.queues.stored["retry"]
        assert requeued.delay_s == 77
        for message in (requeued.json, copy.json):
            assert (message["tags"], message["maxattempts"]) == (["news", "grey"], 9)
            assert "order" not in message
        assert delivery.result("retry")["code"] == 550


@pytest.mark.parametrize(
    "properties", [{"retries": "soon"}, {"queues": {"results": "outbox"}}], ids=["form", "its own outbox"]
)
async def test_response_pattern_ignores_and_logs_invalid_property_changes(properties):
    async with SinkRelay(Script(replies={"RCPT": b"450 4.7.1 later\r\n"})) as (delivery, _):
        pattern = ResponsePattern(
            **RULE_DEFAULTS, position=1, reply=ReplyPattern(code="4"), action="fail", properties=properties
        )
        set_rules(delivery.control, "response_patterns", pattern)
        await delivery.deliver(outbox_json())
        [failure] = delivery.queues.stored["failure"]
        assert next(iter(properties)) not in failure.json
        assert len(delivery.lines.of("delivery.unchanged")) == 1


async def test_response_pattern_can_retry_rejected_mail_from_another_source_ip_in_same_attempt():
    rejecting = Script(replies={"RCPT": b"550 5.7.1 your address is listed\r\n"})
    async with SinkRelay(rejecting, Script()) as (delivery, mx):
        pattern = ResponsePattern(**RULE_DEFAULTS, position=1, reply=ReplyPattern(text="listed"), action="other-source")
        set_rules(delivery.control, "response_patterns", pattern)
        await delivery.deliver(outbox_json(ips=["127.0.0.2", "127.0.0.3"]))
        assert len(mx.dialogs) == 2
        assert delivery.result("success")["from"] == mx.mail[-1].client_ip
        assert delivery.result("success")["attempt"] == 1


async def test_message_uses_source_ips_of_its_pool_and_unknown_pool_defers():
    async with SinkRelay(smtp_default_ips=("127.0.0.9",)) as (delivery, mx):
        set_rules(delivery.control, "pools", Pool(**RULE_DEFAULTS, name="bulk", members=(PoolMember("127.0.0.2"),)))
        await delivery.deliver(outbox_json(pool="bulk"))
        await delivery.deliver(outbox_json())
        assert [mail.client_ip for mail in mx.mail] == ["127.0.0.2", "127.0.0.9"]
        await delivery.deliver(outbox_json(pool="other"))
        assert (delivery.result("retry")["state"], delivery.result("retry")["code"]) == ("bind", 451)


async def test_ip_warm_up_caps_daily_messages_per_source_and_delays_the_rest():
    async with SinkRelay() as (delivery, mx):
        members = (PoolMember("127.0.0.2"), PoolMember("127.0.0.3"))
        set_rules(delivery.control, "pools", Pool(**RULE_DEFAULTS, name="new", members=members))
        warm_up = WarmUp(**RULE_DEFAULTS, scope=Scope(pool="new"), starts_on=date(2026, 1, 1), steps=(1, 2, 100))
        set_rules(delivery.control, "warm_ups", warm_up)
        for _ in range(5):
            await delivery.deliver(outbox_json(pool="new"))
        assert sorted(mail.client_ip for mail in mx.mail) == ["127.0.0.2"] * 2 + ["127.0.0.3"] * 2
        stored, headers = delayed_message(delivery)
        assert headers["parked-reason"] == "warm-up"
        until_tomorrow_s = 86400 - (3 * 3600 + 4 * 60 + 5)
        assert until_tomorrow_s <= stored.delay_s <= until_tomorrow_s + 8 * 3600


async def test_paused_source_ip_is_skipped_and_message_waits_only_if_all_are_paused():
    async with SinkRelay() as (delivery, mx):
        set_rules(delivery.control, "pauses", Pause(**RULE_DEFAULTS, scope=Scope(source="127.0.0.2")))
        for _ in range(3):
            await delivery.deliver(outbox_json(ips=["127.0.0.2", "127.0.0.3"]))
        assert {mail.client_ip for mail in mx.mail} == {"127.0.0.3"}
        await delivery.deliver(outbox_json(ips=["127.0.0.2"]))
        assert delayed_message(delivery)[1]["parked-source"] == "127.0.0.2"
