"""What operators order at run time, as mail hosts and queues see it."""

from __future__ import annotations

from datetime import date, timedelta
from typing import Any

import pytest

from mtaq.model.times import format_time
from mtaq.state.replies import ReplyPattern
from mtaq.state.rules.flood import FloodPattern
from mtaq.state.rules.force_error import ForcedError
from mtaq.state.rules.pause import Pause
from mtaq.state.rules.pool import Pool, PoolMember
from mtaq.state.rules.response import ResponsePattern
from mtaq.state.rules.rewrite import RewriteRule
from mtaq.state.rules.throttle import Limits, Throttle
from mtaq.state.rules.warm_up import WarmUp
from mtaq.state.scopes import Scope
from mtaq.state.suppressions import Suppression, Suppressions
from tests.support.delivery import START, DeliveryHarness, options, outbox_json, set_rules
from tests.support.fake_mx import FakeMx, Script

pytestmark = pytest.mark.compiled

BASICS: Any = {"created_at": START}


class Harness:
    """A relay whose outbox leads to one mail host by the sink."""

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


def parked(delivery: DeliveryHarness) -> Any:
    """The only message that waits in the delay queues, and its headers."""
    [stored] = delivery.queues.stored["outbox"]
    return stored, stored.queue_message.headers


async def test_a_suppressed_recipient_gets_nothing():
    """The result says that it is suppressed, and why."""
    async with Harness() as (delivery, mx):
        entry = Suppression(pattern="bob@example.com", reason="asked to be left alone", created_at=START)
        delivery.control.tables["suppressions"] = Suppressions()
        delivery.control.tables["suppressions"].update([entry], [])
        await delivery.deliver(outbox_json())
        item = delivery.result("failure")
        assert (item["state"], item["result"], item["code"]) == ("suppression", "error", 550)
        assert item["description"] == "asked to be left alone"
        assert mx.dialogs == []


@pytest.mark.parametrize(("code", "queue"), [(550, "failure"), (450, "retry")])
async def test_a_forced_error_stands_for_a_mail_host(code, queue):
    """A 4yz is tried again, a 5yz is not."""
    async with Harness() as (delivery, mx):
        entry = ForcedError(**BASICS, pattern="example.com", code=code, status=f"{code // 100}.2.1", text="full")
        set_rules(delivery.control, "forced_errors", entry)
        await delivery.deliver(outbox_json())
        item = delivery.result(queue)
        assert (item["state"], item["result"], item["code"], item["description"]) == ("process", "error", code, "full")
        assert mx.dialogs == []


async def test_a_rewritten_message_goes_elsewhere_and_its_result_is_about_the_original():
    """The rules hold for one attempt."""
    async with Harness() as (delivery, mx):
        rule = RewriteRule(
            **BASICS, position=1, kind="wildcard", recipient="*@example.com", new_recipient="\\1@example.net"
        )
        set_rules(delivery.control, "rewrite_rules", rule)
        await delivery.deliver(outbox_json())
        assert mx.mail[0].commands[1] == "RCPT TO:<bob@example.net>"
        [success] = delivery.queues.stored["success"]
        assert success.json["recipient"] == "bob@example.com"


@pytest.mark.parametrize(
    "rule", [{"new_recipient": "no address"}, {"properties": {"retries": "soon"}}, {"properties": {"ips": [1]}}]
)
async def test_a_rule_that_makes_nonsense_delays(rule):
    """It is the operator's mistake, and no reason to return mail."""
    async with Harness() as (delivery, mx):
        entry = RewriteRule(**BASICS, position=1, kind="wildcard", recipient="*", **rule)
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
async def test_paused_mail_waits_outside_and_is_no_attempt(pause, reason):
    """Until the pause is over, and what sweeps it forward finds out where it belongs."""
    async with Harness() as (delivery, mx):
        set_rules(delivery.control, "pauses", Pause(**BASICS, **pause, expires_at=START + timedelta(seconds=300)))
        await delivery.deliver(outbox_json(tags=["news"]))
        stored, headers = parked(delivery)
        assert 300 < stored.delay_s < 332
        assert (headers["parked-reason"], headers["parked-site"]) == ("pause", "example.com")
        assert "results" not in stored.json
        assert mx.dialogs == []
        assert delivery.queues.stored["retry"] == []


async def test_paused_message_expires_at_its_own_deadline():
    message = outbox_json(maxdelivertime=format_time(START + timedelta(seconds=700)))
    async with Harness() as (delivery, _):
        set_rules(delivery.control, "pauses", Pause(**BASICS, scope=Scope()))
        await delivery.deliver(message)
        stored, headers = parked(delivery)
        assert 540 <= stored.delay_s <= 660
        delivery.clock.forward(stored.delay_s)
        delivery.queues.stored["outbox"].clear()
        await delivery.deliver(message, headers=headers)
        again, headers = parked(delivery)
        assert again.delay_s == pytest.approx(700 - stored.delay_s, abs=1)
        delivery.clock.forward(again.delay_s)
        await delivery.deliver(message, headers=headers)
        assert (delivery.result("failure")["state"], delivery.result("failure")["result"]) == ("process", "timeout")


async def test_a_message_that_waits_when_a_pause_comes_is_sent_away():
    """And what is on its way finishes."""
    async with Harness(delivery_connections_per_site=1) as (delivery, mx):
        mx.gate.clear()
        running = delivery.queues.dispatch(outbox_json("a@example.com"))
        await mx.wait_for(lambda: mx.dialogs and "DATA" in mx.dialogs[0])
        waiting = delivery.queues.dispatch(outbox_json("b@example.com"))
        set_rules(delivery.control, "pauses", Pause(**BASICS, scope=Scope(domain="example.com")))
        assert await waiting.outcome() == "ack"
        assert parked(delivery)[0].json["recipient"] == "b@example.com"
        mx.gate.set()
        assert await running.outcome() == "ack"
        assert len(mx.mail) == 1


async def test_a_throttled_message_waits_for_its_turn_outside():
    """The first goes, the others come back one interval apart; who comes back goes, with its first pick-up known."""
    async with Harness() as (delivery, mx):
        scope = Scope(domain="example.com")
        set_rules(delivery.control, "throttles", Throttle(**BASICS, scope=scope, limits=Limits(messages_per_minute=6)))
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


async def test_a_flood_pattern_pauses_the_way_that_answered():
    """The message that met it is deferred as usual, the next one waits; it is told and counted."""
    async with Harness(Script(replies={"MAIL": b"421 4.7.0 too many messages from you\r\n"})) as (delivery, mx):
        pattern = FloodPattern(**BASICS, position=1, reply=ReplyPattern(code="421", text="too many"), pause_s=600)
        set_rules(delivery.control, "flood_patterns", pattern)
        await delivery.deliver(outbox_json())
        assert delivery.result("retry")["code"] == 421
        delivery.queues.stored["outbox"].clear()
        await delivery.deliver(outbox_json())
        _, headers = parked(delivery)
        assert headers["parked-reason"] == "pause"
        assert len(mx.dialogs) == 1
        assert [line["pattern"] for line in delivery.lines.of("delivery.flood")] == [pattern.id]


async def test_a_response_pattern_makes_a_failure_final_or_not():
    """And says when; tags and properties go with the message from then on."""
    async with Harness(Script(replies={"RCPT": b"550 5.7.1 greylisted, come back\r\n"})) as (delivery, _):
        pattern = ResponsePattern(
            **BASICS, position=1, reply=ReplyPattern(code="5", text="greylisted"), action="retry", delay_s=77,
            add_tags=("grey",), properties={"maxattempts": 9, "order": None},
        )  # fmt: skip
        set_rules(delivery.control, "response_patterns", pattern)
        await delivery.deliver(outbox_json(tags=["news"], order="A-1"))
        [again], [copy] = delivery.queues.stored["outbox"], delivery.queues.stored["retry"]
        assert again.delay_s == 77
        for message in (again.json, copy.json):
            assert (message["tags"], message["maxattempts"]) == (["news", "grey"], 9)
            assert "order" not in message
        assert delivery.result("retry")["code"] == 550


@pytest.mark.parametrize(
    "properties", [{"retries": "soon"}, {"queues": {"results": "outbox"}}], ids=["form", "its own outbox"]
)
async def test_a_response_pattern_cannot_spoil_a_message(properties):
    """What would make it unreadable, or an order of its result, is left out and told."""
    async with Harness(Script(replies={"RCPT": b"450 4.7.1 later\r\n"})) as (delivery, _):
        pattern = ResponsePattern(
            **BASICS, position=1, reply=ReplyPattern(code="4"), action="fail", properties=properties
        )
        set_rules(delivery.control, "response_patterns", pattern)
        await delivery.deliver(outbox_json())
        [failure] = delivery.queues.stored["failure"]
        assert next(iter(properties)) not in failure.json
        assert len(delivery.lines.of("delivery.unchanged")) == 1


async def test_another_source_may_do_better():
    """At once, in the same attempt."""
    refusing = Script(replies={"RCPT": b"550 5.7.1 your address is listed\r\n"})
    async with Harness(refusing, Script()) as (delivery, mx):
        pattern = ResponsePattern(**BASICS, position=1, reply=ReplyPattern(text="listed"), action="other-source")
        set_rules(delivery.control, "response_patterns", pattern)
        await delivery.deliver(outbox_json(ips=["127.0.0.2", "127.0.0.3"]))
        assert len(mx.dialogs) == 2
        assert delivery.result("success")["from"] == mx.mail[-1].client_ip
        assert delivery.result("success")["attempt"] == 1


async def test_a_pool_names_the_sources():
    """Those of the state; a pool that is not there delays the message."""
    async with Harness(smtp_default_ips=("127.0.0.9",)) as (delivery, mx):
        set_rules(delivery.control, "pools", Pool(**BASICS, name="bulk", members=(PoolMember("127.0.0.2"),)))
        await delivery.deliver(outbox_json(pool="bulk"))
        await delivery.deliver(outbox_json())
        assert [mail.client_ip for mail in mx.mail] == ["127.0.0.2", "127.0.0.9"]
        await delivery.deliver(outbox_json(pool="other"))
        assert (delivery.result("retry")["state"], delivery.result("retry")["code"]) == ("bind", 451)


async def test_a_new_source_has_so_many_messages_a_day():
    """Then another member of the pool is used, and when all have had theirs it is for tomorrow."""
    async with Harness() as (delivery, mx):
        members = (PoolMember("127.0.0.2"), PoolMember("127.0.0.3"))
        set_rules(delivery.control, "pools", Pool(**BASICS, name="new", members=members))
        warm_up = WarmUp(**BASICS, scope=Scope(pool="new"), starts_on=date(2026, 1, 1), steps=(1, 2, 100))
        set_rules(delivery.control, "warm_ups", warm_up)
        for _ in range(5):
            await delivery.deliver(outbox_json(pool="new"))
        assert sorted(mail.client_ip for mail in mx.mail) == ["127.0.0.2"] * 2 + ["127.0.0.3"] * 2
        stored, headers = parked(delivery)
        assert headers["parked-reason"] == "warm-up"
        until_tomorrow_s = 86400 - (3 * 3600 + 4 * 60 + 5)
        assert until_tomorrow_s <= stored.delay_s <= until_tomorrow_s + 8 * 3600


async def test_a_paused_source_leaves_the_others():
    """Only when all of them are paused the message waits."""
    async with Harness() as (delivery, mx):
        set_rules(delivery.control, "pauses", Pause(**BASICS, scope=Scope(source="127.0.0.2")))
        for _ in range(3):
            await delivery.deliver(outbox_json(ips=["127.0.0.2", "127.0.0.3"]))
        assert {mail.client_ip for mail in mx.mail} == {"127.0.0.3"}
        await delivery.deliver(outbox_json(ips=["127.0.0.2"]))
        assert parked(delivery)[1]["parked-source"] == "127.0.0.2"
