"""The console and the commands cover all hosts that share a PostgreSQL database."""

import asyncio
import contextlib
import json
import os
import pwd
import tempfile
import urllib.request
from pathlib import Path

import pytest

from mtaq.client import connect
from tests.support.cli import run_cli
from tests.support.instance import Program, Relay, Sink, free_port, wait_until
from tests.support.queues import unique_name


def make_message(id, **properties):
    mime = "From: ada@example.org\r\nSubject: hello\r\n\r\nhello\r\n"
    return {"message-id": id, "envelope": "ada@example.org", "recipient": "ann@example.com", "mime": mime} | properties


def test_console_trace_tail_and_cancel_cover_mail_delivered_by_another_host(tmp_path, rabbitmq, postgresql):
    sink, www_port, outbox = Sink(tmp_path), free_port(), unique_name("outbox")
    common = {
        "database_address": postgresql.create_database(), "cluster_exchange": unique_name("cluster"),
        "rabbitmq_outbox": outbox, "smarthost": "127.0.0.1", "smarthost_port": sink.port,
        **{f"rabbitmq_{role}": unique_name(role) for role in ("inbox", "results", "dead")},
    }  # fmt: skip

    def create_host(name, command, **options):
        (tmp_path / name).mkdir()
        host = Relay(tmp_path / name, rabbitmq.address, command=command, server_id=name, **common, **options)
        host.write_configuration()
        return host

    def get_api(path):
        with contextlib.suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{www_port}/api/v1/{path}") as file:
            return json.load(file)
        return {}

    async def publish(message):
        async with connect(rabbitmq.address) as queues:
            await queues.publish(outbox, message)

    def statuses():
        return sorted((row["id"], row["status"]) for row in get_api("messages").get("rows", ()))

    def list_hosts():
        return [instance["name"] for instance in get_api("frame").get("instances", ())]

    def run_command(*arguments):
        result = run_cli(*arguments, "--config", str(laptop.configuration))
        assert (result.returncode, result.stderr) == (0, "")
        return result.stdout

    console = create_host("console", "console", www_port=www_port)
    sender, laptop = create_host("sender", "deliver"), create_host("laptop", "run")
    tail = Program(tmp_path, "tail", "tail", "--json", "--config", str(create_host("viewer", "run").configuration))
    with contextlib.ExitStack() as stack:
        for program in (sink, sender, console, tail):
            stack.callback(program.cleanup)
            program.start()
        sender.wait_ready()
        wait_until(lambda: list_hosts() == ["sender"], "a host without a console to be listed")

        (tmp_path / "now.json").write_text(json.dumps(make_message("now")))
        run_command("inject", str(tmp_path / "now.json"))
        asyncio.run(publish(make_message("later", delayed="2100-01-01 00:00:00", tags=["spring"])))
        wait_until(lambda: statuses() == [("later", "scheduled"), ("now", "delivered")], "both messages")
        [trace] = json.loads(run_command("trace", "--json", "id:now"))["stories"]
        assert [step["event"] for step in trace["steps"]] == ["message.injected", "delivery.delivered"]
        assert get_api("messages/now/attempts/1/dialogue")["lines"]

        # A search by time cannot be answered from the queues.
        assert json.loads(run_command("cancel", "--json", "--yes", "tag:spring", "since:1h"))["cancelled"] == 1
        wait_until(lambda: statuses()[0][1] in ("cancelling", "cancelled"), "the cancellation")
        wait_until(lambda: "message.cancelled" in tail.log.read_text(), "tail to show the cancellation")
        assert tail.log.read_text().count('"delivery.delivered"') == 1

        asyncio.run(publish(make_message("urgent")))
        wait_until(lambda: len(sink.notes()) == 2, "the last delivery")
        assert sender.stop() == 0
        wait_until(lambda: get_api("frame")["instances"] == [], "the stopped host to leave the list")
        wait_until(lambda: ("urgent", "delivered") in statuses(), "the stopped host's last lines")
        wait_until(lambda: get_api("sites/127.0.0.1").get("hour", {}).get("delivered") == 2, "the last counts")
    assert not [event for host in (console, sender) for event in host.events() if event.get("level") == "error"]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_trace_run_as_root_leaves_history_files_owned_by_relay_user(postgresql):
    with tempfile.TemporaryDirectory() as directory:
        owner = pwd.getpwnam("nobody")
        os.chown(directory, owner.pw_uid, owner.pw_gid)
        configuration = Path(directory, "mtaq.conf")
        configuration.write_text(f"data-directory: {directory}\ndatabase-address: {postgresql.create_database()}\n")
        result = run_cli("trace", "--config", str(configuration), "ann@example.com")
        assert result.returncode == 1
        assert "warning" not in result.stderr
        assert {path.stat().st_uid for path in Path(directory, "history").iterdir()} == {owner.pw_uid}
