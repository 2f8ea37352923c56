"""A script's decisions on a real relay: bounces, results, traces, held mail and the once-per-mail properties."""

from __future__ import annotations

import asyncio
import email
import email.policy
import json
import smtplib
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace

import httpx
import pytest

from mtaq.client import connect
from mtaq.client.encoding import encode_new_message, new_copy_id
from tests.support.cli import run_cli
from tests.support.instance import ROOT, Relay, Sink, free_port, wait_until
from tests.support.queues import unique_name
from tests.support.waiting import MAX_WAIT_S

REASON = "Größe: no such user\r\nX-Injected: yes"
SCRIPT = f"""
import sys
from mtaq.client.sync import connect

address, inbox, outbox = sys.argv[1:]
with connect(address) as queues:
    for message in queues.consume(inbox, outbox=outbox):
        with message:
            action = message.recipient.partition("-")[0]
            message["headers"] = {{"append": {{"X-Checked": "yes"}}}}
            if action == "reject":
                message.reject({REASON!r})
            elif action == "discard":
                message.discard("a duplicate ticket")
            elif action == "hold":
                message.add_note("scanned twice")
                message["maxdelivertime"] = "2001-01-01 00:00:00"
                message.hold("needs approval")
            else:
                if action == "bcc":
                    message.bcc("gone@example.com")
                message.forward(outbox)
"""


class Installation:
    """A relay with a message store, a console and the script above."""

    def __init__(self, directory, address, stack):
        roles = ("inbox", "outbox", "results", "dead", "local", "refused")
        self.queues = {role: unique_name(role) for role in (*roles, "archive")}
        self.sink, www_port = Sink(directory, "--rule", "rcpt to=gone@*: 550 5.1.1 no such user"), free_port()
        self.relay = Relay(
            directory, address, smarthost="127.0.0.1", smarthost_port=self.sink.port, www_port=www_port,
            rabbitmq_dsn=self.queues["outbox"], storage_address=f"dir://{directory / 'store'}",
            storage_total_threshold="10KB", smtp_extract="true", smtp_archive=self.queues["archive"],
            www_inject_queue="inbox", cluster_exchange=unique_name("rules"),
            **{f"rabbitmq_{role}": self.queues[role] for role in roles},
        )  # fmt: skip
        self.relay.write_configuration()
        self.command("local", "add", "*@local.test")
        for program in (self.sink, self.relay):
            stack.callback(program.cleanup)
            program.start()
        self.relay.wait_ready()
        arguments = [address, self.queues["inbox"], self.queues["outbox"]]
        script = subprocess.Popen([sys.executable, "-c", SCRIPT, *arguments], cwd=ROOT)
        stack.callback(lambda: (script.kill(), script.wait()))
        self.http = stack.enter_context(
            httpx.Client(base_url=f"http://127.0.0.1:{www_port}", timeout=MAX_WAIT_S, trust_env=False)
        )
        wait_until(self._is_console_open, "the console")

    def _is_console_open(self):
        try:
            return self.http.get("/api/v1/frame").is_success
        except httpx.TransportError:
            return False

    def command(self, *arguments, status=0):
        done = run_cli(*arguments, "--config", str(self.relay.configuration))
        assert done.returncode == status, done.stderr
        return done.stdout

    def send(self, sender, *recipients, headers="", body="Hello\r\n"):
        """Return the transaction ID."""
        with smtplib.SMTP("127.0.0.1", self.relay.port, "client.test", MAX_WAIT_S) as client:
            client.ehlo(), client.mail(sender)
            for recipient in recipients:
                client.rcpt(recipient)
            code, reply = client.data(f"{headers}From: {sender}\r\nSubject: test\r\n\r\n{body}")
        assert code == 250
        return next(word for word in reply.decode().split() if word.startswith("test.")).rpartition(".")[0]

    def peek(self, role, transaction_id):
        lines = self.command("queue", "peek", self.queues[role], "--json", "--limit", "1000").splitlines()
        messages = [json.loads(line)["message"] for line in lines]
        return [message for message in messages if message.get("mtaq:transaction-id") == transaction_id]

    def wait_for_statuses(self, transaction_id, expected):
        """Wait until the console has the *expected* status for each recipient, and return its rows."""

        def find_rows():
            rows = self.http.get("/api/v1/messages", params={"query": f"id:{transaction_id}"}).json()["rows"]
            rows = {row["recipient"]: row for row in rows if row["sender"]}
            return {recipient: row["status"] for recipient, row in rows.items()} == expected and rows

        return wait_until(find_rows, f"the statuses {expected}")

    def trace(self, row):
        """Return a copy's trace as text, after checking that the CLI and the console agree."""
        [story] = json.loads(self.command("trace", row["copy_id"], "--json"))["stories"][:1]
        steps = self.http.get(f"/api/v1/messages/{row['copy_id']}").json()["steps"]
        assert [step["title"] for step in steps] == [step["title"] for step in story["steps"]]
        return "\n".join(f"{step['title']}: {step['text']}" for step in steps)

    def arrivals(self, recipient):
        return [note for note in self.sink.notes() if recipient in note["forward-paths"]]

    def bounces(self, sender):
        mails = [email.message_from_bytes(content, policy=email.policy.default) for content in self.sink.contents()]
        return [mail for mail in mails if sender in mail.get("To", "")]


@pytest.fixture(scope="module", params=["embedded", pytest.param("amqp", marks=pytest.mark.rabbitmq)])
def installation(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("decisions")
    is_embedded = request.param == "embedded"
    address = f"embedded://{directory / 'queue'}" if is_embedded else request.getfixturevalue("rabbitmq").address
    with ExitStack() as stack:
        installation = Installation(directory, address, stack)
        yield installation
        assert installation.relay.events("bug") == []


def test_each_recipient_gets_its_own_decision(installation):
    recipients = ("reject-a@example.com", "discard-a@example.com", "bcc-a@example.com")
    id = installation.send("ann@example.org", *recipients, headers="X-MQ-Hold: mine\r\nX-MQ-Reject: mine\r\n")
    statuses = dict(zip(recipients, ("rejected_by_script", "discarded", "delivered"), strict=True))
    rows = installation.wait_for_statuses(id, statuses | {"gone@example.com": "failed"})
    rejection_trace = installation.trace(rows[recipients[0]])
    assert "Größe: no such user" in rejection_trace
    assert "Attempt" not in rejection_trace
    assert "a duplicate ticket" in installation.trace(rows[recipients[1]])
    assert "Bcc copy" in installation.trace(rows["gone@example.com"])
    assert [len(installation.arrivals(recipient)) for recipient in recipients] == [0, 0, 1]

    [bounce] = wait_until(lambda: installation.bounces("ann@example.org"), "the bounce")
    assert "Größe: no such user X-Injected: yes" in " ".join(bounce.get_body(("plain",)).get_content().split())
    assert not any(part["X-Injected"] for part in bounce.walk())
    dsns = [event for event in installation.relay.events("message.returned") if event["message_id"].startswith(id)]
    assert [event["forward_path"] for event in dsns] == [recipients[0]]

    results = {result["recipient"]: result for result in installation.peek("results", id)}
    assert results.keys() == {recipients[0], recipients[2], "gone@example.com"}
    assert results[recipients[0]]["results"][-1]["category"] == "policy"
    assert not any(result.keys() & {"mtaq:decision", "seen"} for result in results.values())
    assert results[recipients[2]]["hold"] == "mine"


def test_rejection_does_not_wait_for_a_pause_or_schedule(installation):
    installation.command("pause", "add", "--domain", "paused.test")
    id = installation.send("eve@example.org", "reject-p@paused.test", headers="X-MQ-Delayed: 2999-01-01 00:00:00\r\n")
    installation.wait_for_statuses(id, {"reject-p@paused.test": "rejected_by_script"})
    installation.command("resume", "--domain", "paused.test")


def test_held_mail_waits_until_it_is_released_or_rejected(installation):
    recipients = [f"hold-{number}@example.com" for number in range(5)]
    id = installation.send("cy@example.org", *recipients, body="A long, stored body.\r\n" * 1000)
    rows = installation.wait_for_statuses(id, dict.fromkeys(recipients, "awaiting_release"))
    held = json.loads(installation.command("release", "--list", "--json"))
    assert {(each["recipient"], each["reason"]) for each in held} == {(to, "needs approval") for to in recipients}

    status = json.loads(installation.command("status", "--json"))
    assert [(each["rule"], each["messages"]) for each in status["problems"] if each["rule"] in ("dead", "held")] == [
        ("held", 5)
    ]

    dead = installation.queues["dead"]
    assert json.loads(installation.command("requeue", "--json"))["requeued"] == 0
    for flag in ("--dry-run", "--yes"):
        assert json.loads(installation.command("queue", "purge", dead, flag, "--json"))["deleted"] == 0
    installation.command("resend", f"{id}.1", status=1)
    installation.command("release", id, "--dry-run")
    assert installation.http.get(f"/queues/{dead}?held=1").text.count("/messages/act/release?") == 10
    assert "/messages/act/release?" in installation.http.get(f"/messages/{rows[recipients[0]]['copy_id']}").text

    installation.command("release", rows[recipients[0]]["copy_id"])
    installation.command("release", f"{id}.2", "--reject", "not approved")
    form = installation.http.post(f"/messages/act/release?id={id}.3&reject=1", data={"reason": ""})
    assert form.status_code == 303
    assert installation.http.post("/api/v1/messages/release", json={"ids": [id]}).json()["done"]
    statuses = ("delivered", "rejected_by_script", "rejected_by_script", "delivered", "delivered")
    installation.wait_for_statuses(id, dict(zip(recipients, statuses, strict=True)))
    assert [len(installation.arrivals(recipient)) for recipient in recipients] == [1, 0, 0, 1, 1]
    contents = [content for content in installation.sink.contents() if content.count(b"A long, stored body.") == 1000]
    assert any(b"X-Checked: yes" in content and b"multipart/report" not in content for content in contents)
    wait_until(lambda: len(installation.bounces("cy@example.org")) == 2, "the bounces")
    trace = installation.trace(rows[recipients[0]])
    assert [trace.count(text) for text in ("needs approval", "scanned twice", "released it")] == [1, 1, 1]
    installation.command("release", id, status=1)
    assert installation.http.post("/api/v1/messages/reject", json={"ids": [id]}).status_code == 404


def test_repeated_hold_is_not_held_again_after_the_release(installation):
    """A script that crashes before its acknowledgement publishes the same decision again."""
    mail = {"recipient": "twice@example.com", "mime": "Subject: x\r\n\r\n", "mtaq:decision": {"action": "hold"}}
    copy_id = new_copy_id()
    copy = replace(encode_new_message(mail, copy_id), headers={"redelivered": True})

    async def publish():
        async with connect(installation.relay.options["rabbitmq-address"]) as queues:
            await queues.publish_encoded(installation.queues["outbox"], copy)

    def has_event(name):
        return any(event["copy_id"] == copy_id for event in installation.relay.events(name))

    asyncio.run(publish())
    wait_until(lambda: has_event("message.held"), "the hold")
    installation.command("release", copy_id)
    asyncio.run(publish())
    wait_until(lambda: has_event("delivery.duplicate") and has_event("delivery.delivered"), "both outcomes")
    assert (
        json.loads(installation.command("release", "--list", "--json")),
        len(installation.arrivals("twice@example.com")),
    ) == ([], 1)


def test_cancelling_waiting_mail_deletes_held_mail(installation):
    id = installation.send("di@example.org", "hold-c@example.com")
    installation.wait_for_statuses(id, {"hold-c@example.com": "awaiting_release"})
    selection = {"query": "from:di@example.org"}
    cancel = installation.http.post("/api/v1/messages/cancel", json=selection | {"outcome": "failed"})
    assert cancel.json()["count"] == 0
    assert (
        installation.http.post("/api/v1/messages/cancel", json=selection | {"outcome": "waiting"}).json()["count"] == 1
    )
    installation.wait_for_statuses(id, {"hold-c@example.com": "purged"})


def test_each_queue_has_one_first_copy(installation):
    recipients = ("a@local.test", "b@example.com", "c@local.test", "d@example.com")
    forged = "X-MQ-mtaq:first: true\r\nX-MQ-First: true\r\n"
    id = installation.send("fay@example.org", *recipients, headers=forged)
    wait_until(lambda: len(installation.peek("results", id)) == 2, "the results")
    for role, count, first in (("local", 2, 0), ("results", 2, 1), ("archive", 4, 0)):
        copies = installation.peek(role, id)
        assert (len(copies), [each["recipient"] for each in copies if each["mtaq:first"]]) == (
            count,
            [recipients[first]],
        )

    mail = {"recipients": recipients[1::2], "mime": "Subject: API\r\n\r\nHello\r\n", "mtaq:first": True}
    id = installation.http.post("/api/v1/inject", json=mail).json()["ids"][0].rpartition(".")[0]
    wait_until(lambda: len(installation.peek("results", id)) == 2, "the results")
    for role in ("results", "archive"):
        assert sorted(copy["mtaq:first"] for copy in installation.peek(role, id)) == [False, True]
    installation.command("queue", "purge", installation.queues["local"], "--yes")
