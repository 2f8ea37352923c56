"""Looking at a running instance and moving its waiting mail, as operators do: show, flush, requeue, queue, inject."""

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
from mtaq.net.control_socket import send_control_request
from tests.support.cli import run_cli
from tests.support.instance import Relay, Sink, wait_until
from tests.support.queues import unique_name
from tests.support.waiting import MAX_WAIT_S

pytestmark = [pytest.mark.slow, pytest.mark.extended]


class Whole:
    """A relay whose mail goes to a sink, and the verbs of its operator."""

    def __init__(self, directory: Path, address: str) -> None:
        name = unique_name("show")
        self.sink = Sink(directory)
        self.relay = Relay(
            directory, address, smtp_sink_address="127.0.0.1", smtp_sink_port=self.sink.port, smtp_threads=1,
            rabbitmq_outbox=name, rabbitmq_inbox=f"{name}.in", rabbitmq_dead=f"{name}.dead", retry_interval="3000",
            application_log=f"stderr,{directory / 'mtaq.log'}", log_format="json", rabbitmq_results=f"{name}.results",
        )  # fmt: skip

    def run(self, *arguments: str, status: int = 0, text: str = "") -> str:
        """Run a verb and return what it prints."""
        done = run_cli(*arguments, "--config", str(self.relay.configuration), given=text.encode())
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout

    def ask(self, *arguments: str, status: int = 0) -> Any:
        """Run a verb and return the JSON that it prints."""
        return json.loads(self.run(*arguments, "--json", status=status))

    def change(self, *arguments: str) -> None:
        """Run a verb that changes the runtime state, and wait until delivery knows."""
        self.run(*arguments)
        marker = f"{unique_name('known')}.example"
        self.run("force-error", "add", marker, "--code", "550", "--text", "known")

        def known() -> bool:
            self.inject(f"x@{marker}")
            return any(str(event["forward_path"]).endswith(marker) for event in self.relay.events("delivery.failed"))

        wait_until(known, "the change to be known")

    def inject(self, recipient: str, **properties: object) -> None:
        """Put a message into the outbox."""
        message = {
            "message-id": f"id-{recipient}", "envelope": "a@example.org", "recipient": recipient,
            "mime": "Subject: x\r\n\r\nhello\r\n", **properties,
        }  # fmt: skip
        self.run("inject", "-", text=json.dumps(message))

    def waiting(self) -> int:
        """How many messages lie in the delay queues?"""
        rows = self.ask("queue", "list")
        return int(next(row["waiting"] for row in rows if row["queue"] == self.relay.options["rabbitmq-outbox"]))

    def arrived(self) -> list[str]:
        """Recipients at the sink."""
        return sorted(path for note in self.sink.notes() for path in note["forward-paths"])


@pytest.fixture(scope="module", params=["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def whole(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Whole]:
    directory = tmp_path_factory.mktemp("show")
    address = f"embedded://{directory / 'queue'}"
    if request.param == "rabbitmq":
        address = request.getfixturevalue("rabbitmq").address
    whole = Whole(directory, address)
    try:
        whole.sink.start()
        whole.relay.start()
        whole.relay.wait_ready()
        yield whole
    finally:
        whole.relay.cleanup()
        whole.sink.cleanup()


def test_resumed_mail_comes_by_itself(whole: Whole) -> None:
    """What a pause held comes within seconds when the pause is ended, and nothing else does."""
    whole.change("pause", "add", "--domain", "paused.example")
    whole.change("pause", "add", "--domain", "other.example")
    whole.inject("one@paused.example")
    whole.inject("two@other.example")
    wait_until(lambda: whole.waiting() == 2, "both to wait")
    parked = whole.ask("show", "sites", "--parked")
    assert sum(row.get("parked", {}).get("pause", 0) for row in parked) == 2
    whole.run("resume", "--domain", "paused.example")
    wait_until(lambda: "one@paused.example" in whole.arrived(), "the mail that was paused")
    assert "two@other.example" not in whole.arrived()
    whole.run("resume", "--domain", "other.example")
    wait_until(lambda: "two@other.example" in whole.arrived(), "the rest")


def test_raised_limit(whole: Whole) -> None:
    """What waits for its turn under a limit comes within seconds when the limit is raised."""
    whole.change("throttle", "add", "--domain", "slow.example", "--messages", "1/h")
    for number in range(6):
        whole.inject(f"n{number}@slow.example")
    wait_until(lambda: whole.waiting() >= 4, "messages to wait for their turns")
    whole.change("throttle", "add", "--domain", "slow.example", "--messages", "6000")
    wait_until(lambda: sum("slow.example" in path for path in whole.arrived()) == 6, "all of them")


def test_flush(whole: Whole) -> None:
    """Deferred mail is attempted at once when it is flushed by domain or id; scheduled mail is not."""
    whole.change("force-error", "add", "late.example", "--code", "450", "--text", "later")
    for number in range(3):
        whole.inject(f"n{number}@late.example")
    whole.inject("scheduled@late.example", nextattempt={"time": "2036-01-01 00:00:00"})
    wait_until(lambda: whole.waiting() == 4, "all to wait")
    whole.change("force-error", "remove", *[each["id"] for each in whole.ask("force-error", "list")])
    assert whole.ask("flush", "--id", "id-n0@late.example")["flushed"] == 1
    assert whole.ask("flush", "--domain", "nobody.example")["flushed"] == 0
    wait_until(lambda: "n0@late.example" in whole.arrived(), "the one that was named")
    assert whole.ask("flush", "--domain", "*.example") == {"looked-at": 3, "flushed": 2, "refused": 0}
    wait_until(lambda: sum("late.example" in path for path in whole.arrived()) == 3, "the others")
    assert whole.ask("flush", "--cause", "scheduled")["flushed"] == 1
    wait_until(lambda: "scheduled@late.example" in whole.arrived(), "the one that had time")


def test_client_delay_counts_as_scheduled(whole: Whole) -> None:
    with sync.connect(str(whole.relay.options["rabbitmq-address"])) as queues:
        mail = "From: a@example.org\nTo: tomorrow@delay.example\n\nlater"
        queues.send(mail, outbox=str(whole.relay.options["rabbitmq-outbox"]), delay=86400)
    assert whole.ask("flush", "--domain", "delay.example")["flushed"] == 0
    assert "scheduled until 2" in whole.run("trace", "--queues", "tomorrow@delay.example")
    assert whole.ask("flush", "--cause", "scheduled")["flushed"] == 1
    wait_until(lambda: "tomorrow@delay.example" in whole.arrived(), "the flushed message")


def test_flush_says_what_it_needs(whole: Whole) -> None:
    """Nothing is flushed when nothing is asked for."""
    whole.run("flush", status=64)
    result = run_cli("flush", "--all", "--domain", "x.example")
    assert (result.returncode, "cannot be combined" in result.stderr) == (64, True)


def test_show_queues(whole: Whole) -> None:
    """Every queue is listed with what lies in it."""
    rows = {row["queue"]: row for row in whole.ask("show", "queues")}
    outbox = str(whole.relay.options["rabbitmq-outbox"])
    assert rows[outbox]["ready"] == 0
    assert rows[outbox]["consumers"] >= 1
    assert set(rows) >= {outbox, f"{outbox}.in", f"{outbox}.dead", f"{outbox}.results"}
    assert outbox in whole.run("show", "queues")


def test_show_connections(whole: Whole) -> None:
    """A client that is connected is shown with both addresses."""
    import socket

    with socket.create_connection(("127.0.0.1", whole.relay.port), timeout=MAX_WAIT_S) as client:
        client.recv(1000)
        client.sendall(b"EHLO client.test\r\n")
        client.recv(4000)
        (row,) = [row for row in whole.ask("show", "connections") if row["direction"] == "in"]
        assert (row["remote"], row["local"]) == ("127.0.0.1", f"127.0.0.1:{whole.relay.port}")
        assert (row["host"], row["state"], row["messages"]) == ("client.test", "idle", 0)
        assert "client.test" in whole.run("show", "connections")


def test_show_sites(whole: Whole) -> None:
    """A site that a connection is open to is shown with its limits."""
    whole.change("throttle", "add", "--domain", "seen.example", "--connections", "3")
    whole.inject("one@seen.example")
    wait_until(lambda: "one@seen.example" in whole.arrived(), "the message")

    def row() -> dict[str, Any] | None:
        rows = [row for row in whole.ask("show", "sites") if row.get("site") == "seen.example"]
        if not rows:
            whole.inject("again@seen.example")
        return rows[0] if rows else None

    found = wait_until(row, "the site")
    assert found["limits"] == {"connections": 3}
    assert found["paused"] is False


def test_requeue(whole: Whole) -> None:
    """What lies in the queue of dead letters goes back to the outbox without its reason, if it matches."""
    outbox = str(whole.relay.options["rabbitmq-outbox"])
    bad = {"recipient": "x@dead.example", "envelope": "a@example.org"}  # without content
    for tag in ("a", "a", "b"):
        publish(whole, {**bad, "tag": tag})
    wait_until(lambda: depth(whole, f"{outbox}.dead") == 3, "three dead letters")
    peeked = whole.run("queue", "peek", f"{outbox}.dead", "--limit", "1")
    assert '"reason"' in peeked
    assert whole.ask("requeue", "--match", "tag=b", "--dry-run")["requeued"] == 1
    assert whole.ask("requeue", "--match", "tag=c")["requeued"] == 0
    assert depth(whole, f"{outbox}.dead") == 3
    assert whole.ask("requeue", "--match", "tag=a", "--limit", "1") == {
        "looked-at": 3, "requeued": 1, "refused": 0, "dry-run": False,
    }  # fmt: skip
    wait_until(lambda: depth(whole, f"{outbox}.dead") == 3, "the message to be refused anew")
    whole.run("requeue", "--from", outbox, status=64)


def test_requeue_for_a_script(whole: Whole) -> None:
    """What a script could not handle goes back to the queue that the script consumes, and is not sent by SMTP."""
    outbox = str(whole.relay.options["rabbitmq-outbox"])
    inbox = str(whole.relay.options["rabbitmq-inbox"])

    async def refuse() -> None:
        async with connect(str(whole.relay.options["rabbitmq-address"])) as queues:
            await queues.publish(inbox, {"recipient": "x@script.example", "tag": "script"})
            async for message in queues.consume(inbox, tries=1, dead=f"{outbox}.dead"):
                async with message:
                    queues.stop()
                    raise ValueError("not today")

    asyncio.run(refuse())
    wait_until(lambda: whole.ask("requeue", "--match", "tag=script", "--dry-run")["requeued"] == 1, "the dead letter")
    assert "not today" in whole.run("trace", "x@script.example", "--queues")
    assert whole.ask("requeue", "--match", "tag=script")["requeued"] == 1
    assert '"script"' in whole.run("queue", "peek", inbox)


def test_requeue_for_scripts_of_results_and_for_queues_that_are_gone(whole: Whole) -> None:
    """Results go back to who reads results, never to the outbox; a queue that is not there holds nobody up."""
    dead, inbox = str(whole.relay.options["rabbitmq-dead"]), str(whole.relay.options["rabbitmq-inbox"])

    async def bury() -> None:
        async with connect(str(whole.relay.options["rabbitmq-address"])) as queues:
            for origin in (7, "gone", inbox, None):
                headers = {"reason": "no"} if origin is None else {"reason": "no", "queue": origin}
                await queues.put(dead, QueueMessage(body=b'{"tag":"odd"}', type=RESULT_TYPE, headers=headers))

    asyncio.run(bury())
    whole.run("requeue", "--match", "tag=odd", status=75)
    assert whole.run("queue", "peek", inbox, "--limit", "100").count("odd") == 1
    assert whole.run("queue", "peek", dead, "--limit", "100").count("odd") == 3


def publish(whole: Whole, message: dict[str, object]) -> None:
    """Put anything into the outbox."""

    async def work() -> None:
        async with connect(str(whole.relay.options["rabbitmq-address"])) as queues:
            await queues.publish(str(whole.relay.options["rabbitmq-outbox"]), message)

    asyncio.run(work())


def depth(whole: Whole, queue: str) -> int:
    """How much lies in *queue*?"""
    return int(next(row["ready"] for row in whole.ask("queue", "list") if row["queue"] == queue))


def test_inject_refuses(whole: Whole) -> None:
    """What delivery could not understand does not get into the outbox."""
    whole.run("inject", "-", text="{", status=65)
    whole.run("inject", "-", text='{"envelope": ""}', status=65)
    whole.run("inject", "/nonexistent", status=66)


async def test_control_socket(whole: Whole) -> None:
    """The socket is its owner's alone, and whatever is asked gets an answer."""
    path = whole.relay.directory / "instance" / "run.sock"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert "error" in await send_control_request(path, show="secrets")
    assert "error" in await send_control_request(path, something=1)
    assert "error" in await send_control_request(path, show="x" * 100_000)


def test_trace(whole: Whole) -> None:
    """All attempts of a message are told, and where it waits now; an unknown one is status 1."""
    whole.change("force-error", "add", "traced.example", "--code", "450", "--text", "try later")
    whole.inject("one@traced.example")
    wait_until(lambda: whole.waiting() >= 1, "it to wait")
    wait_until(lambda: "Attempt 1: deferred" in whole.run("trace", "id-one@traced.example"), "the history")
    told = whole.run("trace", "id-one@traced.example", "--queues")
    assert "450 4.0.0 try later" in told
    assert "one@traced.example is delayed" in told
    whole.change("suppress", "add", "one@traced.example")
    found = whole.ask("trace", "id-one@traced.example", "--queues")
    assert found["suppressed"] == ["one@traced.example"]
    assert [wait["cause"] for wait in found["waits"]] == ["retry"]
    whole.run("trace", "nothing-like-this", status=1)


def test_nothing_runs(tmp_path: Path) -> None:
    """Without an instance the live views say so."""
    done = run_cli("show", "sites", f"--run-directory={tmp_path}")
    assert done.returncode == 69
    assert "no instance is running" in done.stderr
