"""The planned RabbitMQ topology, and error messages about mismatches."""

from __future__ import annotations

import pytest

from mtaq.broker.address import RabbitMQAddress
from mtaq.broker.options import BrokerOptions
from mtaq.broker.rabbitmq.ladder import RUNGS
from mtaq.broker.rabbitmq.topology import TopologyPlan, describe_mismatch, plan_topology
from mtaq.model.queue_message import QueueSpec

pytestmark = pytest.mark.compiled

_ADDRESS = RabbitMQAddress(nodes=(("h", 5672),), tls=False, user="u", password="p")
_SPECS = [QueueSpec(name="outbox", ladder=True, dead_letter_to="dead"), QueueSpec(name="dead")]


def _plan(**options: object) -> TopologyPlan:
    return plan_topology(_SPECS, BrokerOptions(addresses=_ADDRESS, **options))  # type: ignore[arg-type]  # passed on


def test_quorum_queues_are_durable_with_at_least_once_dead_lettering() -> None:
    outbox, dead = _plan(durable=False).queues[:2]
    assert (outbox.name, outbox.durable, dict(outbox.arguments)) == (
        "outbox",
        True,
        {
            "x-queue-type": "quorum",
            "x-delivery-limit": 1_000_000,
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": "dead",
            "x-dead-letter-strategy": "at-least-once",
            "x-overflow": "reject-publish",
        },
    )
    assert (dead.name, dict(dead.arguments)) == ("dead", {"x-queue-type": "quorum", "x-delivery-limit": 1_000_000})


def test_classic_queue_options_do_not_affect_delay_queues() -> None:
    outbox, dead, _, *rest = _plan(type="classic", durable=False, max_priority=9).queues
    assert dict(outbox.arguments) == {
        "x-queue-type": "classic",
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": "dead",
        "x-max-priority": 9,
    }
    assert (outbox.durable, dead.durable) == (False, False)
    assert {rung.arguments["x-queue-type"] for rung in rest} == {"quorum"}
    assert all(rung.durable for rung in rest)


def test_quorum_queues_have_no_max_priority_argument() -> None:
    assert not [queue for queue in _plan(max_priority=9).queues if "x-max-priority" in queue.arguments]


@pytest.mark.parametrize("kind", ["quorum", "classic"])
def test_outbox_has_optional_urgent_queue_with_same_arguments(kind: str) -> None:
    topology = _plan(type=kind, max_priority=9, exchange="mail")
    outbox, urgent = (queue for queue in topology.queues if queue.name in ("outbox", "outbox.urgent"))
    assert (urgent.arguments, urgent.durable, urgent.optional) == (outbox.arguments, outbox.durable, True)
    assert {one.exchange for one in topology.bindings if one.destination == "outbox.urgent"} == {
        "mail",
        "outbox.delay.0",
    }


def test_each_delay_queue_dead_letters_to_the_next_shorter_one() -> None:
    topology = _plan()
    by_name = {queue.name: queue.arguments for queue in topology.queues}
    assert len(topology.queues) == 3 + RUNGS
    assert len(topology.exchanges) == RUNGS
    assert by_name["outbox.delay.3"]["x-dead-letter-exchange"] == "outbox.delay.2"
    assert "x-dead-letter-routing-key" not in by_name["outbox.delay.3"]
    lowest = by_name["outbox.delay.0"]
    assert (lowest["x-dead-letter-exchange"], lowest["x-dead-letter-routing-key"]) == ("", "outbox")
    assert all(arguments["x-delivery-limit"] == 1_000_000 for arguments in by_name.values())


def test_named_exchange_binds_each_queue_by_name() -> None:
    topology = _plan(exchange="mail")
    assert [(each.name, each.type) for each in topology.exchanges[:1]] == [("mail", "direct")]
    assert [(each.routing_key, each.destination) for each in topology.bindings if each.exchange == "mail"] == [
        ("outbox", "outbox"),
        ("dead", "dead"),
        ("outbox.urgent", "outbox.urgent"),
    ]


@pytest.mark.parametrize(
    ("reply_text", "expected_text"),
    [
        (
            "PRECONDITION_FAILED - inequivalent arg 'x-queue-type' for queue 'q' in vhost '/': "
            "received the value 'quorum' of type 'longstr' but current is none",
            "x-queue-type is none, expected 'quorum'",
        ),
        (
            "PRECONDITION_FAILED - inequivalent arg 'durable' for queue 'q' in vhost '/': "
            "received 'false' but current is 'true'",
            "durable is 'true', expected 'false'",
        ),
    ],
)
def test_queue_argument_mismatch_error_names_queue_values_and_fix(reply_text: str, expected_text: str) -> None:
    text = describe_mismatch("queue 'q'", reply_text)
    assert text.startswith("queue 'q'")
    assert expected_text in text
    assert "drain" in text


def test_unsupported_queue_argument_error_does_not_suggest_draining_the_queue() -> None:
    refusal = "PRECONDITION_FAILED - invalid arg 'x-max-priority' for queue 'q' in vhost '/' of queue type x"
    text = describe_mismatch("queue 'q'", refusal)
    assert "invalid arg 'x-max-priority'" in text
    assert "exists" not in text
    assert "drain" not in text
