"""Conservation of mail: every accepted recipient is delivered intact exactly once, or fails for an expected reason.

Each row of ``RELAY_FACTORS`` starts a real relay and sends it all rows of ``MAIL_FACTORS``. Both tables are expanded
pairwise, so every pair of values occurs, within a table and across them. Set ``CONSERVATION_SEED`` for other rows.

To add a factor, list its values in a table (the most demanding one last) and act on it in ``Scenario``.
"""

from __future__ import annotations

import asyncio
import email
import json
import os
import smtplib
import threading
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import timedelta
from itertools import islice
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.client.sync import Message, Queues, connect
from mtaq.model.queue_message import QueueDepth
from mtaq.model.times import utc_now
from tests.support.cli import run_cli
from tests.support.dns_thread import running_dns
from tests.support.fake_mx import FakeMx, Script
from tests.support.instance import Relay, free_port, wait_until
from tests.support.pairwise import Row, pairwise
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.faults

SEED = int(os.environ.get("CONSERVATION_SEED", "1"))
RELAY_FACTORS = {
    "queue": ("embedded", "rabbitmq"),
    "store": (False, True),
    "hook": (None, "aiosmtpd", "python"),
    "smarthost": (False, True, "route"),
    "combine": (False, True),
    "split": (False, True),
    "sweep": (False, True),
    "export": (False, True),
    "restart": (False, True),
}
MAIL_FACTORS = {
    "content": ("small", "lf", "large"),
    "recipients": (1, 5),
    "copy": (False, True),
    "template": (False, True),
    "hold": (None, "pause", "delay"),
}


def most_demanding(factors: dict[str, Any], **changes: Any) -> Row:
    return {name: values[-1] for name, values in factors.items()} | changes


RELAYS = pairwise(
    RELAY_FACTORS, seed=SEED, include=[most_demanding(RELAY_FACTORS, queue=q) for q in RELAY_FACTORS["queue"]]
)
MAILS = pairwise(MAIL_FACTORS, seed=SEED, include=[most_demanding(MAIL_FACTORS, template=False)])

SUPPRESSED, UNKNOWN = "suppressed@example.com", "unknown@example.com"
RECIPIENTS = ["first@example.com", "second@example.com", UNKNOWN, "third@example.com", SUPPRESSED]
#: The stage at which the recipients that must fail do so.
FAILURES = {SUPPRESSED: "suppression", UNKNOWN: "rcptto"}
ZONES = {"example.com": {"MX": [[10, "mx.example.com"]]}, "mx.example.com": {"A": ["127.0.0.1"]}}
#: The rows share their RabbitMQ queues, because declaring them takes seconds.
PREFIX = f"conservation-{uuid.uuid4().hex[:8]}"
QUEUES = {role: f"{PREFIX}-{role}" for role in ("inbox", "outbox", "results", "dead")}


def message_body(number: int) -> bytes:
    """Return the body of a mail. Large ones exceed a socket read, so that they are streamed to the store."""
    lines = {"small": 1, "lf": 200, "large": 4000}[MAILS[number]["content"]]
    return b".\r\nMail %d for {$name}\r\n.\r\n" % number + (b".." + b"x" * 70 + b"\r\n") * lines + b"The end\r\n"


class Scenario:
    """One relay, and the ledger of the mail that it has accepted."""

    def __init__(self, row: Row, directory: Path, address: str, mx: FakeMx, dns_port: int) -> None:
        self.row, self.address, self.mx = row, address, mx
        self.store = directory / "store"
        self.storage = f"dir://{self.store}" if row["store"] else ""
        self.accepted: list[tuple[str, int]] = []  # recipient and index into MAILS
        self.held = 0
        options: dict[str, Any] = {f"rabbitmq_{role}": name for role, name in QUEUES.items()}
        options |= {"cluster_exchange": PREFIX, "dns_nameserver": f"127.0.0.1:{dns_port}"}
        if row["store"]:
            options |= {"storage_address": self.storage, "storage_threshold": "10KB", "storage_total_threshold": 500}
        if row["hook"]:
            options["smtp_hook"] = f"python://tests.support.conservation_hooks:{row['hook'].title()}Hook"
        if row["smarthost"] is True:
            options |= {"smarthost": "127.0.0.1", "smarthost_port": mx.port}
        else:
            options |= {"delivery_port": mx.port, "delivery_allow_private": "true"}
        if not row["combine"]:
            options["delivery_max_recipients"] = 1
        roles = ("receive", "deliver") if row["split"] else ("run",)
        self.processes = [Relay(directory, address, command=role, name=role, **options) for role in roles]

    def start(self) -> None:
        for process in self.processes:
            process.start()
        for process in self.processes:
            process.wait_ready()

    def stop(self) -> None:
        for process in self.processes:
            process.cleanup()

    def command(self, *arguments: str, stdin: str = "") -> str:
        """Run an ``mtaq`` command and return its output."""
        result = run_cli(*arguments, "--config", str(self.processes[0].configuration), given=stdin.encode())
        assert result.returncode == 0, result.stderr
        return result.stdout

    def add_routes(self) -> None:
        """Send all mail through a route that is down, and then through the second host of its fallback."""
        down = f"127.0.0.1:{free_port()}"
        self.command("route", "add", "backup", down, f"127.0.0.1:{self.mx.port}")
        self.command("route", "add", "primary", down, "--fallback", "backup", "--domain", "example.com")
        self.processes[-1].options["delivery-port"] = free_port()  # direct delivery would fail

    def depth(self, role: str) -> QueueDepth:
        async def fetch_depth() -> Any:
            broker = open_broker(BrokerOptions(addresses=parse_addresses(self.address)))
            await broker.start()
            try:
                return (await broker.depths([QUEUES[role]]))[QUEUES[role]]
            finally:
                await broker.close()

        return asyncio.run(fetch_depth())

    def submit(self) -> None:
        """Send every mail by SMTP."""
        with smtplib.SMTP("127.0.0.1", self.processes[0].port, "client.test", MAX_WAIT_S) as client:
            for number, mail in enumerate(MAILS):
                recipients = RECIPIENTS[: mail["recipients"]]
                content = b"From: ada@example.org\r\nSubject: %d\r\n\r\n" % number + message_body(number)
                assert client.sendmail("ada@example.org", recipients, content) == {}
                self.accepted += [(recipient, number) for recipient in recipients]

    def run_script(self) -> None:
        """Act as the consumer script until the inbox is empty. Meanwhile the server stalls, so that mail piles up."""
        self.mx.loop.call_soon_threadsafe(self.mx.gate.clear)
        with connect(self.address, storage=self.storage) as queues:
            for message in islice(queues.consume(QUEUES["inbox"]), len(self.accepted)):
                with message:
                    self._forward(message, queues)
        self.mx.loop.call_soon_threadsafe(self.mx.gate.set)

    def _forward(self, message: Message, queues: Queues) -> None:
        number = message["number"] = int(message["extracted"]["subject"])
        mail = MAILS[number]
        if mail["content"] == "lf":
            message.content = message.content.replace(b"\r\n", b"\n")
            if self.row["store"]:
                message["key"] = f"{number}-{message.recipient}.eml"
                (self.store / message["key"]).write_text(message.pop("mime"))
        if mail["template"]:
            message["data"] = {"name": "Bob"}
        # Only one message of each mail is held, so it outlives the others that share its content.
        last: Any = message
        hold = mail["hold"] if message.recipient == "first@example.com" else None
        if mail["copy"] and message.recipient == "first@example.com":
            queues.publish(QUEUES["outbox"], message)
            last = {**message, "recipient": "archive@example.com"}
            self.accepted.append((last["recipient"], number))
        if hold == "pause":
            last["tags"] = ["paused"]
        self.held += hold is not None
        queues.publish(QUEUES["outbox"], last, delay=90 * 86400 if hold == "delay" else 0)

    def wait_until_idle(self) -> None:
        """Wait until every message is either held or has a result."""
        finished = len(self.accepted) - self.held
        wait_until(lambda: self.depth("results").ready >= finished, f"{finished} results")
        wait_until(lambda: sum(self.depth("outbox").delayed.values()) == self.held, f"{self.held} held messages")

    def run_maintenance(self, role: str) -> None:
        """Do the row's maintenance while mail waits in a queue."""
        if self.row["sweep"]:
            self.sweep()
        if self.row["export"]:
            exported = self.command("queue", "export", QUEUES[role])
            self.command("queue", "purge", QUEUES[role], "--yes")
            for path in [*self.store.glob("??/*"), *self.store.glob("*.eml")]:
                path.unlink()
            self.command("queue", "import", QUEUES[role], stdin=exported)
        if self.row["restart"]:
            self.stop()
            self.start()

    def sweep(self) -> None:
        """Sweep the store weeks from now: twice, because deletion takes two steps with RabbitMQ."""
        for days in (20, 40) if self.row["store"] else ():
            with mock.patch("mtaq.cli.store.utc_now", return_value=utc_now() + timedelta(days=days)):
                self.command("store", "sweep")

    def release(self) -> None:
        """End the pause and the delays."""
        self.command("resume", "--all")
        self.held = 0

        def flushed() -> bool:  # a worker may park a message again before it learns of the resume
            self.command("flush", "--all")
            self.command("flush", "--cause", "scheduled")
            return self.depth("results").ready >= len(self.accepted)

        wait_until(flushed, "the results of the held messages")

    def verify(self) -> None:
        """Compare the ledger with the delivered mail, the results and the queues."""
        delivered = []
        arrivals = [arrival for arrival in self.mx.mail if arrival.commands[1:]]
        assert any(arrival.commands[2:] for arrival in arrivals) == self.row["combine"]
        for arrival in arrivals:
            header, _, body = arrival.content.partition(b"\r\n\r\n")
            fields = email.message_from_bytes(header)
            number = int(fields["Subject"])
            expected = (
                message_body(number).replace(b"{$name}", b"Bob") if MAILS[number]["template"] else message_body(number)
            )
            intact = body == expected  # pytest would take long to diff them
            assert intact, f"{MAILS[number]} arrived damaged: {body[:80]!r}"
            assert fields["X-Hook"] == self.row["hook"]
            delivered += [(rcpt.partition("<")[2].partition(">")[0], number) for rcpt in arrival.commands[1:]]
        assert Counter(delivered) == Counter(each for each in self.accepted if each[0] not in FAILURES)

        outcomes = []
        for line in map(json.loads, self.command("queue", "export", QUEUES["results"]).splitlines()):
            result = json.loads(line["body"])
            outcomes.append((result["recipient"], result["number"], line["headers"]["outcome"]))
            assert [attempt["state"] for attempt in result["results"]] == [FAILURES.get(result["recipient"], "message")]
        assert Counter(outcomes) == Counter(
            (recipient, number, "failed" if recipient in FAILURES else "delivered")
            for recipient, number in self.accepted
        )
        for role in ("inbox", "outbox", "dead"):
            depth = self.depth(role)
            assert (depth.ready, depth.delayed) == (0, {}), role


@pytest.fixture
def mx() -> Iterator[FakeMx]:
    """The remote server, in a thread."""
    loop = asyncio.new_event_loop()
    server = loop.run_until_complete(FakeMx(Script(unknown_users=frozenset({UNKNOWN}))).__aenter__())
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    yield server
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.run_until_complete(server.__aexit__())
    loop.close()


def as_parameter(row: Row) -> Any:
    label = "-".join(name if value is True else str(value) for name, value in row.items() if value)
    return pytest.param(row, id=label, marks=[pytest.mark.rabbitmq] if row["queue"] == "rabbitmq" else [])


@pytest.mark.parametrize("row", [as_parameter(row) for row in RELAYS])
def test_every_accepted_recipient_is_delivered_once_or_fails_as_expected(
    row: Row, mx: FakeMx, tmp_path: Path, request: pytest.FixtureRequest
):
    embedded = row["queue"] == "embedded"
    address = f"embedded://{tmp_path / 'queue'}" if embedded else request.getfixturevalue("rabbitmq").address
    with ExitStack() as stack:
        scenario = Scenario(row, tmp_path, address, mx, stack.enter_context(running_dns(ZONES)).port)
        for queue in () if embedded else QUEUES.values():
            stack.callback(scenario.command, "queue", "purge", queue, "--yes")
        stack.callback(scenario.stop)
        scenario.processes[0].write_configuration()
        scenario.command("pause", "add", "--tag", "paused")
        scenario.command("suppress", "add", SUPPRESSED)
        if row["smarthost"] == "route":
            scenario.add_routes()
        scenario.start()

        scenario.submit()
        scenario.run_maintenance("inbox")
        scenario.run_script()
        scenario.wait_until_idle()
        scenario.run_maintenance("outbox")
        scenario.release()
        scenario.stop()

        scenario.verify()
        if row["sweep"]:
            scenario.sweep()
            assert not list(scenario.store.glob("??/*")), "the sweep must free the content of finished mail"
