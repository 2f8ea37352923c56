"""Message status, cancellation and search through a real relay, checked against the test's own ledger."""

from __future__ import annotations

import asyncio
import csv
import html
import io
import json
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import quote

import httpx
import pytest

from mtaq.broker.connect import connection
from mtaq.client.sync import connect
from mtaq.config import load
from mtaq.model.queue_message import OUTBOX_TYPE, RESULT_TYPE, QueueMessage
from tests.support.console import ConsoleStack, console_stack
from tests.support.instance import ROOT, wait_until

TOMORROW = (datetime.now(UTC) + timedelta(days=1)).strftime("%Y-%m-%d %H:%M:%S")
OUTCOMES = {
    "delivered": "delivered", "failed": "failed", "suppressed": "failed", "cancelled": "failed", "purged": "failed",
    "deferred": "waiting", "held": "waiting", "scheduled": "waiting", "consumed": "consumed",
}  # fmt: skip


class Operator:
    """Uses a relay's API and command line."""

    def __init__(self, relay: ConsoleStack, http: httpx.Client) -> None:
        self.console_stack, self.http = relay, http

    def get(self, path: str, **parameters: str) -> Any:
        return self.http.get(f"/api/v1/{path}", params=parameters or None).raise_for_status().json()

    def post(self, path: str, **body: Any) -> Any:
        return self.http.post(f"/api/v1/{path}", json=body).raise_for_status().json()

    def inject(self, recipient: str, subject: str = "hello", **properties: Any) -> str:
        mime = f"Subject: {subject}\r\n\r\nIt works.\r\n"
        return str(
            self.post("inject", envelope="ada@example.com", recipient=recipient, mime=mime, **properties)["ids"][0]
        )

    def run(self, *arguments: str, status: int = 0) -> str:
        command = [sys.executable, "-m", "mtaq", *arguments, "--config", str(self.console_stack.relay.configuration)]
        result = subprocess.run(
            command, cwd=ROOT, capture_output=True, text=True, stdin=subprocess.DEVNULL, check=False
        )
        assert result.returncode == status, result.stderr
        return result.stdout

    def statuses(self, query: str = "") -> dict[str, str]:
        return {row["recipient"]: row["status"] for row in self.get("messages", query=query)["rows"]}

    def wait_for(self, expected: dict[str, str], query: str = "") -> None:
        try:
            wait_until(lambda: self.statuses(query) == expected, "the statuses")
        except AssertionError:
            assert self.statuses(query) == expected

    def results(self) -> list[dict[str, Any]]:
        lines = self.run("queue", "peek", "results", "--json", "--limit", "1000").splitlines()
        return [json.loads(line)["message"] for line in lines]


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    with (
        console_stack(tmp_path_factory.mktemp("status"), rabbitmq_local="local") as relay,
        httpx.Client(base_url=relay.url, timeout=60, trust_env=False) as http,
    ):
        yield Operator(relay, http)


def test_status_counts_agree_across_api_console_and_cli(operator: Operator) -> None:
    """Checked after mixed traffic, a purge, a cancellation and a restart.

    It must run first, because it checks totals.
    """
    relay, ledger = operator.console_stack, {}
    operator.post("pauses", tag="spring")
    operator.post("pauses", tag="summer")
    operator.post("pauses", tag="autumn")
    operator.post("suppressions", pattern="gone@example.com", reason="internal note")
    relay.relay.stop()  # so that the rules are certain to be loaded
    relay.relay.start()
    wait_until(relay.is_open, "the console")
    relay.relay.wait_ready()
    for recipient, status in {
        "ann@example.com": "delivered", "bob@example.com": "delivered", "old@clinic.example": "failed",
        "info@school.example": "deferred", "gone@example.com": "suppressed",
    }.items():  # fmt: skip
        relay.send(recipient)
        ledger[recipient] = status
    for tag, count in (("spring", 3), ("summer", 4), ("autumn", 2)):
        for number in range(count):
            operator.inject(f"{tag}{number}@example.com", tags=["news", tag])
            ledger[f"{tag}{number}@example.com"] = "held"
    operator.inject("later@example.com", delayed=TOMORROW)
    relay.send("tomorrow@example.com", fields={"x-mq-delayed": TOMORROW})
    ledger |= {"later@example.com": "scheduled", "tomorrow@example.com": "scheduled"}
    operator.wait_for(ledger)

    assert (
        json.loads(operator.run("queue", "purge", "outbox", "--match", "tags=spring", "--yes", "--json"))["deleted"]
        == 3
    )
    assert operator.post("messages/cancel?dry_run=true", query="tag:summer")["count"] == 4
    assert operator.statuses("tag:summer") == {name: "held" for name in ledger if name.startswith("summer")}
    assert operator.post("messages/cancel", query="tag:summer")["count"] == 4
    ledger |= {name: "purged" for name in ledger if name.startswith("spring")}
    ledger |= {name: "cancelled" for name in ledger if name.startswith("summer")}
    operator.wait_for(ledger)
    _check_counts(operator, ledger)

    relay.relay.stop()
    relay.relay.start()
    wait_until(relay.is_open, "the console")
    relay.relay.wait_ready()
    _check_counts(operator, ledger)
    assert sorted(name for note in relay.sink.notes() for name in note["forward-paths"]) == [
        "ann@example.com",
        "bob@example.com",
    ]
    changes = " ".join(row["what"] for row in operator.get("changes")["rows"])
    assert re.search(r"3 .*purge outbox --match tags=spring", changes)
    assert re.search(r"4 .*mtaq cancel tag:summer", changes)
    traces = json.loads(operator.run("trace", "since:1h", "--json"))["stories"]
    rows = operator.get("messages")["rows"]
    assert {each["message_id"]: each["answer"] for each in traces} == {row["id"]: row["customer_reply"] for row in rows}
    assert "internal note" not in " ".join(row["customer_reply"] for row in rows)


def _check_counts(operator: Operator, ledger: dict[str, str]) -> None:
    statuses, outcomes = Counter(ledger.values()), Counter(OUTCOMES[status] for status in ledger.values())
    assert operator.statuses() == ledger
    found = operator.get("messages")
    assert found["counts"] == {"all": len(ledger), "refused": 0, **outcomes}
    assert found["truncated_counts"] == []
    exported = csv.DictReader(io.StringIO(operator.http.get("/messages.csv").text))
    assert {row["recipient"]: row["status"] for row in exported} == ledger
    page = operator.http.get("/messages").text
    for label, outcome in (("Delivered", "delivered"), ("Queued", "waiting"), ("Failed", "failed")):
        assert f"{label} <span>{outcomes[outcome]}</span>" in page

    def causes() -> list[int]:
        now = operator.get("now")
        return sorted(bar["amount"] for bar in now["causes"]) if now["waiting"] == outcomes["waiting"] else []

    expected = sorted(statuses[name] for name in ("held", "deferred", "scheduled"))
    wait_until(lambda: causes() == expected, "the dashboard to match the ledger")
    assert operator.console_stack.waiting() == outcomes["waiting"]
    queues = operator.get("queues")
    assert sum(each["later"] + each["held"] + each["scheduled"] for each in queues["due"]) == outcomes["waiting"]
    sites = operator.get("sites")["sites"]
    assert sum(site["waiting"] for site in sites if site["site"]) == statuses["held"] + statuses["deferred"]
    assert sum(row[1] for row in operator.get("reports/sites")["rows"]) == statuses["delivered"]
    results = Counter(ledger[each["recipient"]] for each in operator.results())
    assert results == {name: statuses[name] for name in ("delivered", "failed", "suppressed", "cancelled")}


def test_cancelled_message_bounces_and_its_id_can_be_reused(operator: Operator) -> None:
    """A cancellation applies once, so the corrected message is delivered under the same ID."""
    id = "Shop/Order 4711"
    operator.inject("cara@example.com", "Überweisung", delayed=TOMORROW, **{"message-id": id})
    path = f"messages/{quote(id, safe='')}"
    operator.wait_for({"cara@example.com": "scheduled"}, "ÜBERWEISUNG")
    assert operator.get(f"{path}/headers")["headers"][-1] == {"name": "Subject", "value": "Überweisung"}
    for page in ("/messages?query=to:cara", f"/{path}?headers=1", f"/messages/act/cancel?id={quote(id)}"):
        assert "Cancel message" in operator.http.get(page).raise_for_status().text
    report = json.loads(operator.run("cancel", "--id", id, "--id", "nothing", "--bounce", "--json", status=1))
    assert [each["result"] for each in report["messages"]] == ["cancelled", "not_queued"]
    operator.wait_for({"cara@example.com": "cancelled"}, "to:cara")
    assert operator.get(path)["message"]["actions"] == ["suppress"]
    wait_until(lambda: operator.console_stack.arrived("ada@example.com"), "the bounce")
    time.sleep(2)  # the guaranteed time for a change to reach every process
    operator.inject("cara@example.com", "corrected", **{"message-id": id})
    wait_until(lambda: operator.get(path)["message"]["status"] == "delivered", "the corrected message")
    assert operator.console_stack.arrivals("cara@example.com") == 1


def test_cancel_by_search_needs_confirmation_and_affects_only_matches(operator: Operator) -> None:
    for name in ("winter1", "winter2", "kept", "page"):
        operator.inject(f"{name}@example.com", f"Offer {name[:6]}", delayed=TOMORROW)
    operator.run("cancel", "offer", "winter", status=64)
    assert json.loads(operator.run("cancel", "offer", "winter", "--dry-run", "--json"))["cancelled"] == 2
    assert json.loads(operator.run("cancel", "offer", "winter", "--yes", "--json"))["cancelled"] == 2
    page = operator.http.get("/messages/act/cancel?query=to:page").raise_for_status().text
    [action] = re.findall(r'action="(\?query=[^"]+)"', page)
    operator.inject("page-late@example.com", delayed=TOMORROW)
    assert operator.http.post(f"/messages/act/cancel{html.unescape(action)}").status_code == 303
    assert operator.statuses("to:page-late") == {"page-late@example.com": "scheduled"}
    cancelled = {f"{name}@example.com": "cancelled" for name in ("winter1", "winter2", "page")}
    operator.wait_for(cancelled | {"kept@example.com": "scheduled"}, "offer")
    assert operator.http.post("/api/v1/messages/cancel", json={"query": " "}).status_code == 422


def test_cancel_by_recipient_keeps_dead_letter_with_same_message_id(operator: Operator) -> None:
    """A script's copies of a message may share its ID."""
    operator.inject("gil@example.com", delayed=TOMORROW, **{"message-id": "shared"})
    operator.wait_for({"gil@example.com": "scheduled"}, "to:gil@example.com")

    async def publish() -> None:
        body = json.dumps({"message-id": "shared", "recipient": "hal@example.com"}).encode()
        async with connection(
            load(path=operator.console_stack.relay.configuration, environ={}, overrides=[])
        ) as broker:
            await broker.publish("dead", QueueMessage(body=body, type=OUTBOX_TYPE), timeout_s=60)

    def results(path: str, **selection: Any) -> dict[str, str]:
        return {each["recipient"]: each["result"] for each in operator.post(path, **selection)["results"]}

    asyncio.run(publish())
    assert results("messages/cancel?dry_run=true", query="to:gil@example.com") == {"gil@example.com": "cancelled"}
    assert results("messages/cancel", ids=["shared"]) == {"gil@example.com": "cancelled", "hal@example.com": "deleted"}


def test_queue_that_a_script_declared_is_shown_in_api_and_console(operator: Operator) -> None:
    settings = load(path=operator.console_stack.relay.configuration, environ={}, overrides=[])
    with connect(settings.queues.rabbitmq_address[0]) as queues:
        queues.declare("review")
        queues.publish("review", {"recipient": "ivy@example.com", "mime": "Subject: held\r\n\r\n"})
    assert len(operator.get("queues/review/messages")["messages"]) == 1
    assert "ivy@example.com" in operator.http.get("/queues/review").raise_for_status().text
    wait_until(lambda: "review" in [queue["name"] for queue in operator.get("queues")["queues"]], "the queue's row")
    assert operator.http.get("/api/v1/queues/unknown/messages").status_code == 404


def test_old_dead_letters_can_be_purged_from_api_and_console(operator: Operator) -> None:
    async def publish() -> None:
        async with connection(
            load(path=operator.console_stack.relay.configuration, environ={}, overrides=[])
        ) as broker:
            for year in (2001, 2002, 2003):
                body = json.dumps({"received": f"{year}-06-01 00:00:00"}).encode()
                await broker.publish("dead", QueueMessage(body=body, type=RESULT_TYPE), timeout_s=60)

    asyncio.run(publish())
    assert operator.post("queues/dead/purge?dry_run=true", older_than="30d")["count"] == 3
    assert operator.post("queues/dead/purge", older_than="2002-01-01")["count"] == 1
    for queue, age in (("outbox", "30d"), ("inbox", "30d"), ("other", "30d"), ("dead", "soon")):
        assert operator.http.post(f"/api/v1/queues/{queue}/purge", json={"older_than": age}).status_code == 422
        assert operator.http.get("/purge", params={"queue": queue, "older_than": age}).status_code == 422
    assert 'name="older_than"' in operator.http.get("/queues/dead").text
    page = operator.http.get("/purge?queue=dead&older_than=30d").raise_for_status().text
    [action] = re.findall(r'action="(/purge[^"]+)"', page)
    assert operator.http.post(html.unescape(action)).status_code == 303
    assert operator.post("queues/dead/purge?dry_run=true", older_than="30d")["count"] == 0


def test_view_token_cannot_preview_cancellation_or_purge(operator: Operator) -> None:
    """The preview is a GET request, but it scans whole queues."""
    headers = {"Authorization": f"Bearer {operator.post('tokens', name='reader', scopes=['view'])['token']}"}
    wait_until(lambda: operator.http.get("/messages", headers=headers).status_code == 200, "the token")
    assert operator.http.get("/messages/act/cancel?query=to:nobody", headers=headers).status_code == 403
    assert operator.http.get("/purge?queue=dead&older_than=1d", headers=headers).status_code == 403


def test_send_token_can_read_only_its_own_messages(operator: Operator) -> None:
    token = operator.post("tokens", name="shop", scopes=["send"])["token"]
    foreign, headers = operator.inject("dan@example.com"), {"Authorization": f"Bearer {token}"}
    message = {"envelope": "ada@example.com", "recipient": "eve@example.com", "mime": "Subject: mine\r\n\r\nHi\r\n"}

    def get(path: str) -> httpx.Response:
        return operator.http.get(f"/api/v1/{path}", headers=headers)

    wait_until(lambda: get("messages/none").status_code == 404, "the token")
    [own] = operator.http.post("/api/v1/inject", json=message, headers=headers).json()["ids"]
    assert get(f"messages/{own}").json()["message"]["subject"] == "mine"
    wait_until(lambda: get(f"messages/{own}").json()["message"]["reply_code"] == 250, "the delivery")
    paths = (f"messages/{foreign}", f"messages/{foreign}/attempts/1/dialogue", f"messages/{own}/headers", "messages")
    assert [get(path).status_code for path in (*paths, "messages.csv")] == [404, 404, 403, 403, 403]


def test_transcript_marks_the_reply_that_caused_the_failure(operator: Operator) -> None:
    """With pipelining, the reply to DATA follows the rejection of the recipient."""
    id = operator.inject("old@clinic.example", "marked")
    wait_until(lambda: operator.get(f"messages/{id}")["message"]["status"] == "failed", "the failure")
    lines = operator.get(f"messages/{id}/attempts/1/dialogue")["lines"]
    assert [line["text"][:3] for line in lines if line["is_deciding"]] == ["550"]


def test_local_mail_status_changes_from_awaiting_script_to_consumed(operator: Operator) -> None:
    operator.post("local-addresses", pattern="help@example.org")

    def is_queued_locally() -> bool:
        operator.console_stack.send("help@example.org")
        return "local" in operator.console_stack.relay.events("message.accepted")[-1]["queue"]

    wait_until(is_queued_locally, "the local address")
    id = operator.console_stack.relay.events("message.accepted")[-1]["message_id"] + ".1"
    wait_until(lambda: operator.get("messages", query=f"id:{id}")["rows"], "the message")
    assert operator.get(f"messages/{id}")["message"]["status"] == "awaiting_script"
    operator.run("queue", "move", "local", "results")  # consumes it without logging, as any AMQP client would
    wait_until(lambda: operator.get(f"messages/{id}")["message"]["status"] == "consumed", "the status")
    assert json.loads(operator.run("trace", id, "--json"))["stories"][0]["outcome"] == "consumed"


def test_cancel_finds_dead_letters_and_mail_queued_while_relay_is_stopped(operator: Operator) -> None:
    relay = operator.console_stack
    relay.relay.stop()

    async def publish() -> None:
        settings = load(path=relay.relay.configuration, environ={}, overrides=[])
        async with connection(settings) as broker:
            for queue, tag in (("outbox", "wrong"), ("outbox", "wrong"), ("outbox", "right"), ("dead", "wrong")):
                message = {"recipient": "fay@example.com", "tags": [tag], "mime": f"Subject: {tag}\r\n\r\n"}
                await broker.publish(
                    queue, QueueMessage(body=json.dumps(message).encode(), type=OUTBOX_TYPE), timeout_s=60
                )

    asyncio.run(publish())
    report = json.loads(operator.run("cancel", "tag:wrong", "--yes", "--json"))
    assert (report["cancelled"], report["deleted"]) == (2, 1)
    relay.relay.start()
    wait_until(relay.is_open, "the console")

    def statuses() -> list[str]:
        return sorted(row["status"] for row in operator.get("messages", query="to:fay")["rows"])

    wait_until(lambda: statuses() == ["cancelled", "cancelled", "delivered", "purged"], "the results")
    assert relay.arrivals("fay@example.com") == 1
