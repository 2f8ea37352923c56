"""Operator commands against a running relay: show, flush, requeue, queue, inject and trace."""

from __future__ import annotations

import asyncio
import json
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mtaq.client import connect, sync
from mtaq.model.queue_message import RESULT_TYPE, QueueMessage
from mtaq.runtime.ipc.control_socket import send_control_request
from tests.support.cli import run_cli
from tests.support.instance import Relay, Sink, wait_until
from tests.support.queues import unique_name
from tests.support.waiting import MAX_WAIT_S


class RelayCli:
    """A relay that delivers to a sink, with helpers that run ``mtaq`` commands against it."""

    def __init__(self, directory: Path, address: str) -> None:
        name = unique_name("show")
        self.sink = Sink(directory)
        self.relay = Relay(
            directory, address, smtp_sink_address="127.0.0.1", smtp_sink_port=self.sink.port, smtp_threads=1,
            rabbitmq_outbox=name, rabbitmq_inbox=f"{name}.in", rabbitmq_dead=f"{name}.dead", retry_interval="3000",
            application_log=f"stderr,{directory / 'mtaq.log'}", log_format="json", rabbitmq_results=f"{name}.results",
        )  # fmt: skip

    def run(self, *arguments: str, status: int = 0, text: str = "") -> str:
        """Run a command and return its output."""
        result = run_cli(*arguments, "--config", str(self.relay.configuration), given=text.encode())
        assert result.returncode == status, result.stdout + result.stderr
        return result.stdout

    def run_json(self, *arguments: str, status: int = 0) -> Any:
        """Run a command with ``--json`` and return the parsed output."""
        return json.loads(self.run(*arguments, "--json", status=status))

    def change_rules(self, *arguments: str) -> None:
        """Run a command that changes the rules, and wait until the delivery service has loaded them."""
        self.run(*arguments)
        marker = f"{unique_name('known')}.example"
        self.run("force-error", "add", marker, "--code", "550", "--text", "known")

        def is_applied() -> bool:
            self.inject(f"x@{marker}")
            return any(str(event["forward_path"]).endswith(marker) for event in self.relay.events("delivery.failed"))

        wait_until(is_applied, "the change to take effect")

    def inject(self, recipient: str, **properties: object) -> None:
        """Put a message into the outbox."""
        message = {
            "message-id": f"id-{recipient}", "envelope": "a@example.org", "recipient": recipient,
            "mime": "Subject: x\r\n\r\nhello\r\n", **properties,
        }  # fmt: skip
        self.run("inject", "-", text=json.dumps(message))

    def delayed_count(self) -> int:
        """Return the number of messages in the delay queues."""
        rows = self.run_json("queue", "list")
        return int(next(row["waiting"] for row in rows if row["queue"] == self.relay.options["rabbitmq-outbox"]))

    def delivered_recipients(self) -> list[str]:
        return sorted(path for note in self.sink.notes() for path in note["forward-paths"])


@pytest.fixture(scope="module", params=["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def cli(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RelayCli]:
    directory = tmp_path_factory.mktemp("show")
    address = f"embedded://{directory / 'queue'}"
    if request.param == "rabbitmq":
        address = request.getfixturevalue("rabbitmq").address
    cli = RelayCli(directory, address)
    try:
        cli.sink.start()
        cli.relay.start()
        cli.relay.wait_ready()
        yield cli
    finally:
        cli.relay.cleanup()
        cli.sink.cleanup()


def test_resume_releases_only_mail_for_resumed_domain(cli: RelayCli) -> None:
    cli.change_rules("pause", "add", "--domain", "paused.example")
    cli.change_rules("pause", "add", "--domain", "other.example")
    cli.inject("one@paused.example")
    cli.inject("two@other.example")
    wait_until(lambda: cli.delayed_count() == 2, "both to wait")
    parked = cli.run_json("show", "sites", "--parked")
    assert sum(row.get("parked", {}).get("pause", 0) for row in parked) == 2
    cli.run("resume", "--domain", "paused.example")
    wait_until(lambda: "one@paused.example" in cli.delivered_recipients(), "the mail that was paused")
    assert "two@other.example" not in cli.delivered_recipients()
    cli.run("resume", "--domain", "other.example")
    wait_until(lambda: "two@other.example" in cli.delivered_recipients(), "the rest")


def test_raising_rate_limit_releases_throttled_mail(cli: RelayCli) -> None:
    cli.change_rules("throttle", "add", "--domain", "slow.example", "--messages", "1/h")
    for number in range(6):
        cli.inject(f"n{number}@slow.example")
    wait_until(lambda: cli.delayed_count() >= 4, "messages to be throttled")
    cli.change_rules("throttle", "add", "--domain", "slow.example", "--messages", "6000")
    wait_until(lambda: sum("slow.example" in path for path in cli.delivered_recipients()) == 6, "all of them")


def test_flush_by_id_or_domain_retries_deferred_but_not_scheduled_mail(cli: RelayCli) -> None:
    cli.change_rules("force-error", "add", "late.example", "--code", "450", "--text", "later")
    for number in range(3):
        cli.inject(f"n{number}@late.example")
    cli.inject("scheduled@late.example", nextattempt={"time": "2036-01-01 00:00:00"})
    wait_until(lambda: cli.delayed_count() == 4, "all to wait")
    cli.change_rules("force-error", "remove", *[each["id"] for each in cli.run_json("force-error", "list")])
    assert cli.run_json("flush", "--id", "id-n0@late.example")["flushed"] == 1
    assert cli.run_json("flush", "--domain", "nobody.example")["flushed"] == 0
    wait_until(lambda: "n0@late.example" in cli.delivered_recipients(), "the flushed message")
    assert cli.run_json("flush", "--domain", "*.example") == {"looked-at": 3, "flushed": 2, "refused": 0}
    wait_until(lambda: sum("late.example" in path for path in cli.delivered_recipients()) == 3, "the others")
    assert cli.run_json("flush", "--cause", "scheduled")["flushed"] == 1
    wait_until(lambda: "scheduled@late.example" in cli.delivered_recipients(), "the scheduled message")


def test_mail_delayed_by_client_library_counts_as_scheduled(cli: RelayCli) -> None:
    with sync.connect(str(cli.relay.options["rabbitmq-address"])) as queues:
        mail = "From: a@example.org\nTo: tomorrow@delay.example\n\nlater"
        queues.send(mail, outbox=str(cli.relay.options["rabbitmq-outbox"]), delay=86400)
    assert cli.run_json("flush", "--domain", "delay.example")["flushed"] == 0
    assert "scheduled until 2" in cli.run("trace", "--queues", "tomorrow@delay.example")
    assert cli.run_json("flush", "--cause", "scheduled")["flushed"] == 1
    wait_until(lambda: "tomorrow@delay.example" in cli.delivered_recipients(), "the flushed message")


def test_flush_rejects_missing_or_conflicting_selection(cli: RelayCli) -> None:
    cli.run("flush", status=64)
    result = run_cli("flush", "--all", "--domain", "x.example")
    assert (result.returncode, "cannot be combined" in result.stderr) == (64, True)


def test_show_queues_lists_every_queue_with_depth_and_consumers(cli: RelayCli) -> None:
    rows = {row["queue"]: row for row in cli.run_json("show", "queues")}
    outbox = str(cli.relay.options["rabbitmq-outbox"])
    assert rows[outbox]["ready"] == 0
    assert rows[outbox]["consumers"] >= 1
    assert set(rows) >= {outbox, f"{outbox}.in", f"{outbox}.dead", f"{outbox}.results"}
    assert outbox in cli.run("show", "queues")


def test_show_connections_lists_inbound_client_with_addresses_and_state(cli: RelayCli) -> None:
    import socket

    with socket.create_connection(("127.0.0.1", cli.relay.port), timeout=MAX_WAIT_S) as client:
        client.recv(1000)
        client.sendall(b"EHLO client.test\r\n")
        client.recv(4000)
        (row,) = [row for row in cli.run_json("show", "connections") if row["direction"] == "in"]
        assert (row["remote"], row["local"]) == ("127.0.0.1", f"127.0.0.1:{cli.relay.port}")
        assert (row["host"], row["state"], row["messages"]) == ("client.test", "idle", 0)
        assert "client.test" in cli.run("show", "connections")


def test_show_sites_lists_connected_site_with_its_limits(cli: RelayCli) -> None:
    cli.change_rules("throttle", "add", "--domain", "seen.example", "--connections", "3")
    cli.inject("one@seen.example")
    wait_until(lambda: "one@seen.example" in cli.delivered_recipients(), "the message")

    def row() -> dict[str, Any] | None:
        rows = [row for row in cli.run_json("show", "sites") if row.get("site") == "seen.example"]
        if not rows:
            cli.inject("again@seen.example")
        return rows[0] if rows else None

    found = wait_until(row, "the site")
    assert found["limits"] == {"connections": 3}
    assert found["paused"] is False


def test_requeue_moves_only_matching_dead_letters_to_outbox(cli: RelayCli) -> None:
    outbox = str(cli.relay.options["rabbitmq-outbox"])
    invalid = {"recipient": "x@dead.example", "envelope": "a@example.org"}  # without content
    for tag in ("a", "a", "b"):
        publish(cli, {**invalid, "tag": tag})
    wait_until(lambda: depth(cli, f"{outbox}.dead") == 3, "three dead letters")
    peeked = cli.run("queue", "peek", f"{outbox}.dead", "--limit", "1")
    assert '"reason"' in peeked
    assert cli.run_json("requeue", "--match", "tag=b", "--dry-run")["requeued"] == 1
    assert cli.run_json("requeue", "--match", "tag=c")["requeued"] == 0
    assert depth(cli, f"{outbox}.dead") == 3
    assert cli.run_json("requeue", "--match", "tag=a", "--limit", "1") == {
        "looked-at": 3, "requeued": 1, "refused": 0, "dry-run": False,
    }  # fmt: skip
    wait_until(lambda: depth(cli, f"{outbox}.dead") == 3, "the message to be dead-lettered again")
    cli.run("requeue", "--from", outbox, status=64)


def test_requeue_returns_script_failure_to_its_original_queue(cli: RelayCli) -> None:
    outbox = str(cli.relay.options["rabbitmq-outbox"])
    inbox = str(cli.relay.options["rabbitmq-inbox"])

    async def fail_in_script() -> None:
        async with connect(str(cli.relay.options["rabbitmq-address"])) as queues:
            await queues.publish(inbox, {"recipient": "x@script.example", "tag": "script"})
            async for message in queues.consume(inbox, tries=1, dead=f"{outbox}.dead"):
                async with message:
                    queues.stop()
                    raise ValueError("not today")

    asyncio.run(fail_in_script())
    wait_until(
        lambda: cli.run_json("requeue", "--match", "tag=script", "--dry-run")["requeued"] == 1, "the dead letter"
    )
    assert "not today" in cli.run("trace", "x@script.example", "--queues")
    assert cli.run_json("requeue", "--match", "tag=script")["requeued"] == 1
    assert '"script"' in cli.run("queue", "peek", inbox)


def test_requeue_command_leaves_dead_lettered_results_whose_original_queue_is_unknown(cli: RelayCli) -> None:
    """A result must never go to the outbox, and a missing queue does not block other dead letters."""
    dead, inbox = str(cli.relay.options["rabbitmq-dead"]), str(cli.relay.options["rabbitmq-inbox"])

    async def publish_dead_letters() -> None:
        async with connect(str(cli.relay.options["rabbitmq-address"])) as queues:
            for origin in (7, "gone", inbox, None):
                headers = {"reason": "no"} if origin is None else {"reason": "no", "queue": origin}
                await queues.put(dead, QueueMessage(body=b'{"tag":"odd"}', type=RESULT_TYPE, headers=headers))

    asyncio.run(publish_dead_letters())
    cli.run("requeue", "--match", "tag=odd", status=75)
    assert cli.run("queue", "peek", inbox, "--limit", "100").count("odd") == 1
    assert cli.run("queue", "peek", dead, "--limit", "100").count("odd") == 3


def publish(cli: RelayCli, message: dict[str, object]) -> None:
    """Publish *message* to the outbox without validating it."""

    async def work() -> None:
        async with connect(str(cli.relay.options["rabbitmq-address"])) as queues:
            await queues.publish(str(cli.relay.options["rabbitmq-outbox"]), message)

    asyncio.run(work())


def depth(cli: RelayCli, queue: str) -> int:
    """Return the number of ready messages in *queue*."""
    return int(next(row["ready"] for row in cli.run_json("queue", "list") if row["queue"] == queue))


def test_inject_rejects_invalid_json_incomplete_message_and_missing_file(cli: RelayCli) -> None:
    cli.run("inject", "-", text="{", status=65)
    cli.run("inject", "-", text='{"envelope": ""}', status=65)
    cli.run("inject", "/nonexistent", status=66)


async def test_control_socket_is_owner_only_and_answers_bad_requests_with_errors(cli: RelayCli) -> None:
    path = cli.relay.directory / "instance" / "run.sock"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert "error" in await send_control_request(path, show="secrets")
    assert "error" in await send_control_request(path, something=1)
    assert "error" in await send_control_request(path, show="x" * 100_000)


def test_trace_shows_attempts_and_queue_position_and_exits_1_for_unknown_id(cli: RelayCli) -> None:
    cli.change_rules("force-error", "add", "traced.example", "--code", "450", "--text", "try later")
    cli.inject("one@traced.example")
    wait_until(lambda: cli.delayed_count() >= 1, "it to wait")
    wait_until(lambda: "Attempt 1: deferred" in cli.run("trace", "id-one@traced.example"), "the history")
    output = cli.run("trace", "id-one@traced.example", "--queues")
    assert "450 4.0.0 try later" in output
    assert "one@traced.example is delayed" in output
    cli.change_rules("suppress", "add", "one@traced.example")
    found = cli.run_json("trace", "id-one@traced.example", "--queues")
    assert found["suppressed"] == ["one@traced.example"]
    assert [wait["cause"] for wait in found["waits"]] == ["retry"]
    cli.run("trace", "nothing-like-this", status=1)


def test_show_reports_that_no_instance_is_running(tmp_path: Path) -> None:
    result = run_cli("show", "sites", f"--run-directory={tmp_path}")
    assert result.returncode == 69
    assert "no instance is running" in result.stderr
