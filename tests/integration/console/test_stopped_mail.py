"""What a resend, a cancellation and an export do with mail that a script rejected, discarded or held."""

from __future__ import annotations

import json
import re

import pytest

from mtaq.client.sync import connect
from tests.integration.client.test_decisions import installation  # noqa: F401 - fixture
from tests.support.cli import run_cli
from tests.support.instance import wait_until

# ruff: noqa: F811 - fixture


def test_resend_by_query_skips_stopped_mail_but_an_id_resends_it(installation):
    stopped = {
        "reject-r@example.com": "rejected_by_script",
        "discard-r@example.com": "discarded",
        "hold-r@example.com": "awaiting_release",
    }
    id = installation.send("ray@example.org", *stopped, "gone@example.com")
    installation.wait_for_statuses(id, statuses := stopped | {"gone@example.com": "failed"})
    installation.command("cancel", "--id", f"{id}.3")
    installation.wait_for_statuses(id, statuses | {"hold-r@example.com": "purged"})

    path, selection = "/api/v1/messages/again", {"query": f"id:{id}", "outcome": "failed"}
    assert "skipped" in installation.http.get("/messages/act/again", params=selection).text
    for dry_run in (True, False):
        effect = installation.http.post(path, params={"dry_run": dry_run}, json=selection).json()
        assert (len(effect["ids"]), effect["skipped"]) == (1, 3)
    assert installation.http.post(path, json={"query": "to:reject-r@example.com"}).status_code == 409

    assert installation.http.post(path, json={"ids": [f"{id}.1"]}).json()["skipped"] == 0
    installation.command("resend", f"{id}.2")
    wait_until(lambda: [len(installation.arrivals(to)) for to in stopped] == [1, 1, 0], "the named mail")


@pytest.mark.parametrize("outcome", ["all", "waiting"])
def test_cancelled_held_mail_bounces_on_request(installation, outcome):
    sender, recipient = f"{outcome}@example.org", f"hold-{outcome}@example.com"
    id = installation.send(sender, recipient)
    installation.wait_for_statuses(id, {recipient: "awaiting_release"})
    request = {"query": f"from:{sender}", "outcome": outcome, "bounce": True}
    for dry_run in (True, False):
        response = installation.http.post("/api/v1/messages/cancel", params={"dry_run": dry_run}, json=request)
        assert [each["result"] for each in response.json()["results"]] == ["cancelled"]
    assert len(wait_until(lambda: installation.bounces(sender), "the bounce")) == 1
    installation.wait_for_statuses(id, {recipient: "cancelled"})
    assert installation.arrivals(recipient) == installation.peek("dead", id) == []


@pytest.mark.parametrize(("held", "old"), [(["held1", "held2"], ["old"]), (["held"], []), ([], ["old"])])
def test_purge_limited_to_the_exported_count_keeps_newer_dead_letters(tmp_path, held, old):
    address, config = f"embedded://{tmp_path}/queue", tmp_path / "mtaq.conf"
    config.write_text(f"rabbitmq-address: {address}\ndata-directory: {tmp_path}/data\nrun-directory: {tmp_path}/run\n")

    def add(*names):
        with connect(address) as queues:
            queues.declare("dead")
            for name in names:
                decision = {"mtaq:decision": {"action": "hold"}} if name in held else {}
                queues.publish("dead", {"recipient": name, "mime": "\r\n"} | decision)

    def run(command, *arguments):
        return run_cli("queue", command, "dead", *arguments, f"--config={config}")

    add(*held, *old)
    count = re.search(r"exported (\d+)", run("export").stderr)[1]
    add("new")
    run("purge", "--yes", "--limit", count)
    bodies = [json.loads(json.loads(line)["body"]) for line in run("export").stdout.splitlines()]
    assert [body["recipient"] for body in bodies] == [*held, "new"]
