"""Deciding the outcome of a message from the result of its attempt."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import orjson
import pytest

from mtaq.deliver.attempt_result import AttemptResult, PeerInfo, result_from_reply
from mtaq.deliver.decide import decide_outcome
from mtaq.deliver.preparation import DeliveryAttempt, NotDue
from mtaq.deliver.routing.reroute import Rerouted
from mtaq.model.outcome import Deferred, Delivered, Failed, Outcome, Parked
from mtaq.model.parking import Postponed
from mtaq.model.reply import Reply
from mtaq.model.times import format_time
from mtaq.storage.journal.claimed import read_delivery
from tests.support.delivery import NAMES, START, options, outbox_json

pytestmark = pytest.mark.compiled

HOUR = timedelta(hours=1)
OPTIONS = options(max_delivertime=3600, retry_interval=(600,), dsn_delay_after=900)


def reply(code: int, text: str = "text", state: Any = "message") -> AttemptResult:
    return result_from_reply(state, Reply(code, None, (text,)), PeerInfo("mx.example.com"))


def new_attempt(**properties: Any) -> DeliveryAttempt:
    body = orjson.dumps(outbox_json(**properties))
    delivery = SimpleNamespace(body=body, publish_id="order-1", priority=0, headers={})
    return DeliveryAttempt(read_delivery(delivery, "outbox"), OPTIONS, START)


def decide(
    attempt: DeliveryAttempt, result: AttemptResult | Postponed | NotDue, dsn_queue: str | None = "dsn"
) -> Outcome:
    names = replace(NAMES, dsn=dsn_queue)
    return decide_outcome(attempt, result, options=OPTIONS, names=names, now=START, rng=random.Random(1))


@pytest.mark.parametrize(
    ("code", "properties", "outcome_type", "dsn_kind"),
    [
        (250, {}, Delivered, None),
        (250, {"dsn": {"notify": "SUCCESS"}}, Delivered, "success"),
        (550, {}, Failed, "failure"),
        (550, {"dsn": {"notify": "NEVER"}}, Failed, None),
        (550, {"envelope": ""}, Failed, None),
        (450, {"maxattempts": 1}, Failed, "failure"),
        (450, {"dsn": {"notify": "DELAY"}}, Deferred, None),
        (450, {"dsn": {"notify": "DELAY"}, "seen": format_time(START - HOUR / 4)}, Deferred, "delay"),
    ],
)
def test_reply_and_notify_decide_the_outcome_and_its_dsn(code, properties, outcome_type, dsn_kind):
    outcome = decide(new_attempt(**properties), reply(code))
    assert type(outcome) is outcome_type
    assert (outcome.dsn and outcome.dsn["kind"]) == outcome.result.get("notice") == dsn_kind


def test_no_dsn_is_due_without_a_queue_for_it():
    assert decide(new_attempt(), reply(550), dsn_queue=None).dsn is None


@pytest.mark.parametrize("result", [reply(250), reply(450), reply(550), Postponed(60, "throttle")])
def test_same_arguments_give_the_same_outcome(result):
    attempt = new_attempt()
    assert decide(attempt, result) == decide(attempt, result)


def test_delivered_result_names_the_recipient_before_rewriting():
    attempt = new_attempt()
    attempt.message = replace(attempt.message, recipient="rewritten@example.com")
    assert decide(attempt, reply(250)).result["recipient"] == "bob@example.com"


def test_overload_reply_is_retried_before_the_usual_interval():
    usual, early = (decide(new_attempt(), reply(421, text, "intro")) for text in ("later", "too many connections"))
    assert early.due_at < usual.due_at == START + timedelta(seconds=600)


def test_message_that_is_not_due_is_parked_with_its_current_headers():
    assert decide(new_attempt(), NotDue(START + HOUR)) == Parked(due_at=START + HOUR, headers=None)


@pytest.mark.parametrize(
    ("postponement", "properties", "wait_s"),
    [
        (Postponed(60, "throttle"), {}, 60),
        (Postponed(7200, "throttle"), {}, 3600),
        (Postponed(7200, "pause", is_held=True), {}, 7200),
        (Postponed(7200, "pause", is_held=True), {"maxdelivertime": format_time(START + HOUR / 2)}, 1800),
        (Postponed(60, "database"), {"maxdelivertime": format_time(START - HOUR)}, 60),
    ],
    ids=["short wait", "expires first", "held", "held with own expiry", "cancelled after expiry"],
)
def test_postponed_message_is_parked_at_most_until_it_expires_unless_held(postponement, properties, wait_s):
    outcome = decide(new_attempt(**properties), postponement)
    assert (outcome.due_at, outcome.host_queue) == (START + timedelta(seconds=wait_s), None)
    assert outcome.headers["parked-reason"] == postponement.reason


@pytest.mark.parametrize(("priority", "queue"), [(0, "outbox.host.2"), (9, "outbox.host.2.urgent")])
def test_rerouted_message_goes_to_the_other_host_at_once(priority, queue):
    rerouted = Rerouted(0, "source-ip", source="192.0.2.1", host=2, visited=frozenset({1, 2}), was_blocked=False)
    outcome = decide(new_attempt(priority=priority), rerouted)
    assert (outcome.due_at, outcome.host_queue, outcome.headers["rerouted-hosts"]) == (START, queue, "1,2")
