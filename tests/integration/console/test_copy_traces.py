"""Each copy of a message has its own trace, and a resend reaches only the recipients that it names."""

from __future__ import annotations

import json
import time

import httpx
import pytest

from mtaq.client.sync import connect
from tests.integration.console.test_message_status import Operator
from tests.support.console import console_stack
from tests.support.instance import wait_until

FAILING = "old@clinic.example"
MEMBERS = ["ann@example.com", "ann@example.com", FAILING, "carl@example.com"]


@pytest.fixture(scope="module")
def operator(tmp_path_factory):
    with (
        console_stack(tmp_path_factory.mktemp("copies"), rabbitmq_local="local") as relay,
        httpx.Client(base_url=relay.url, timeout=60, trust_env=False) as http,
    ):
        yield Operator(relay, http)


def traces(operator, term, count):
    def find():
        found = json.loads(operator.run("trace", term, "--json"))["stories"]
        return len(found) == count and all(trace["status"] != "waiting" for trace in found) and found

    wait_until(lambda: operator.get("messages", query=term)["rows"], "the history")
    return wait_until(find, f"{count} traces")


@pytest.fixture(scope="module")
def message_id(operator):
    """The ID of a received message that a script has copied to MEMBERS."""
    operator.post("local-addresses", pattern="team@example.org")

    def send():
        operator.console_stack.send("team@example.org", subject="agenda")
        time.sleep(0.3)
        return operator.run("queue", "peek", "local", "--json")

    wait_until(send, "the local address to take effect")
    with connect(operator.console_stack.address) as queues:
        message = next(iter(queues.consume("local")))
        with message:
            message["keepmime"] = True
            for member in MEMBERS:
                message["recipient"] = member
                message.forward("outbox")
        return message["message-id"]


def test_each_copy_made_by_a_script_has_its_own_trace_and_console_row(operator, message_id):
    found = traces(operator, f"id:{message_id}", len(MEMBERS))
    assert sorted((trace["recipient"], trace["outcome"]) for trace in found) == sorted(
        (member, "failed" if member == FAILING else "delivered") for member in MEMBERS
    )
    wait_until(lambda: len(operator.get("messages", query=f"id:{message_id}")["rows"]) == len(MEMBERS), "the index")
    for trace in found:
        copy_id = trace["copy_id"]
        assert (trace["parent_copy_id"], trace["steps"][0]["event"]) == (message_id, "message.accepted")
        [attempt] = [step for step in trace["steps"] if step["attempt"]]
        assert f"RCPT TO:<{trace['recipient']}>" in str(attempt["dialogue"])
        row = operator.get(f"messages/{copy_id}")["message"]
        assert (row["id"], row["copy_id"], row["parent_copy_id"]) == (message_id, copy_id, message_id)
        assert (row["recipient"], row["outcome"], row["client_ip"]) == (
            trace["recipient"],
            trace["outcome"],
            "127.0.0.1",
        )
        assert [row["copy_id"] for row in operator.get("messages", query=copy_id)["rows"]] == [copy_id]
        assert copy_id in operator.http.get(f"/messages/{copy_id}").raise_for_status().text
    assert traces(operator, found[1]["copy_id"], 1) == [found[1]]


def test_resend_by_shared_message_id_resends_only_the_failed_copy_once(operator, message_id):
    [failed] = [trace for trace in traces(operator, f"id:{message_id}", len(MEMBERS)) if trace["outcome"] == "failed"]
    preview = operator.post("messages/again?dry_run=true", ids=[message_id])
    assert (len(preview["ids"]), FAILING in preview["sentences"][0]["text"]) == (1, True)

    operator.post("pauses", domain="clinic.example")
    wait_until(
        lambda: operator.inject("probe@clinic.example") and "held" in operator.statuses("to:probe").values(), "a pause"
    )
    [resent] = [result for result in json.loads(operator.run("resend", message_id, "--json")) if result["new-id"]]
    assert (resent["recipient"], resent["copy-id"]) == (FAILING, failed["copy_id"])
    [child] = traces(operator, resent["new-id"], 1)
    assert (child["recipient"], child["parent_copy_id"]) == (FAILING, failed["copy_id"])
    assert child["status"] == "paused"
    assert not any(result["new-id"] for result in json.loads(operator.run("resend", message_id, "--json", status=1)))
    assert [operator.console_stack.arrivals(member) for member in ("ann@example.com", "carl@example.com")] == [2, 1]


def test_identical_mail_without_message_id_gets_separate_traces(operator):
    mail = {"envelope": "", "recipient": "nobody@unknown.example", "mime": "Subject: no id\r\n\r\n.\r\n"}
    with connect(operator.console_stack.address) as queues:
        for _ in range(2):
            queues.publish("outbox", mail)
    found = traces(operator, mail["recipient"], 2)
    for trace in found:
        assert operator.get(f"messages/{trace['copy_id']}")["steps"]
    assert found[0]["copy_id"] != found[1]["copy_id"]


def test_dead_lettered_success_result_can_be_resent_but_not_requeued(operator):
    original_id = operator.inject("loop@example.com", keepmime=True, queues={"results": "local"})
    with connect(operator.console_stack.address) as queues:
        result = next(iter(queues.consume("local")))
        with result:
            result.forward("outbox")
    [_, dead] = traces(operator, original_id, 2)
    assert dead["status"] == "dead"
    assert json.loads(operator.run("requeue", "--json"))["requeued"] == 0
    assert "loop@example.com" in operator.run("resend", original_id)
    wait_until(lambda: operator.console_stack.arrivals("loop@example.com") == 2, "the resent message")
