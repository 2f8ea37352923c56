"""Conservation of mail under random sequences of submissions, script behaviour and operator commands.

The invariant: whatever a command or a trace reports is what happened at the receiving server. Commands run while mail
is moving, so the ledger records what they report and never predicts it.

A seed fixes a sequence's steps, though not their timing. Set ``CONSERVATION_SEED`` for other sequences.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import smtplib
import subprocess
import sys
import time
import urllib.request
import uuid
from collections import Counter, defaultdict
from contextlib import ExitStack

import pytest
from aiosmtpd.controller import Controller

import mtaq.client
from mtaq.client.sync import connect
from mtaq.model.queue_message import QueueMessage
from tests.support.amqp_publisher import publish_without_ids
from tests.support.cli import run_cli
from tests.support.instance import ROOT, Relay, free_port, wait_until
from tests.support.ledger import ReceivingServer, Submission
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.faults

SEED = int(os.environ.get("CONSERVATION_SEED", "1"))
#: Each batch has its own relay, and runs its sequences one after another.
BATCHES, SEQUENCES = (9, 20) if os.environ.get("LONG") else (1, 5)

SENDER = "ada@example.org"
ENTRIES = ("smtp", "smtp", "api", "send", "template", "amqp", "amqp-without-id")
ACTIONS = ("forward", "fan-out", "delay", "chain", "notice", "fail", "dead", "kill", "reject", "discard", "hold", "bcc")
BEHAVIOURS = ("accept", "accept", "defer", "defer", "reject", "slow")
COMMANDS = ("cancel", "cancel", "resend", "requeue", "flush", "export_and_import", "release")
FINAL_EVENTS = ("delivery.delivered", "delivery.failed", "message.discarded")


class Installation:
    """A relay with its consumer script and the server that it delivers to."""

    def __init__(self, directory, address, stack, **options):
        self.address, self.prefix = address, f"sequences-{uuid.uuid4().hex[:8]}"
        self.server, server_port = ReceivingServer(), free_port()
        controller = Controller(self.server, hostname="127.0.0.1", port=server_port, ready_timeout=MAX_WAIT_S)
        controller.start()
        stack.callback(controller.stop)
        self.storage, self.www_port = f"dir://{directory / 'store'}", free_port()
        options |= {f"rabbitmq_{role}": self.queue(role) for role in ("inbox", "outbox", "results", "dead")}
        self.relay = Relay(
            directory, address, smarthost="127.0.0.1", smarthost_port=server_port, www_port=self.www_port,
            cluster_exchange=self.prefix, rabbitmq_dsn="", retry_interval=3600, max_attempts=0, smtp_threads=2,
            storage_address=self.storage, storage_total_threshold="10KB", smtp_extract="true", **options,
        )  # fmt: skip
        self.relay.write_configuration()
        self.token = self.command("token", "make", "test", "--scope", "inject").stdout.strip()
        self.relay.start()
        stack.callback(self.relay.cleanup)
        self.relay.wait_ready()
        self.queues = stack.enter_context(connect(address, storage=self.storage))
        self.queues.declare(self.queue("lists"), self.queue("aside"), dead=self.queue("dead"))
        self._script_state = directory / "script"
        self._script_state.mkdir()
        self._script = self._start_script()
        stack.callback(lambda: (self._script.kill(), self._script.wait()))

    def queue(self, role):
        return f"{self.prefix}-{role}"

    def _start_script(self):
        script = ROOT / "tests/support/sequence_script.py"
        return subprocess.Popen([sys.executable, script, self.address, self.prefix, self._script_state])

    def restart_script_if_killed(self):
        if self._script.poll() is not None:
            assert self._script.returncode == -9
            self._script = self._start_script()

    def command(self, *arguments, stdin=""):
        return run_cli(*arguments, "--config", str(self.relay.configuration), given=stdin.encode())

    def json_command(self, *arguments, stdin=""):
        done = self.command(*arguments, "--json", stdin=stdin)
        assert done.stdout, (arguments, done.stderr)
        return json.loads(done.stdout)

    def inject(self, properties):
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        url = f"http://127.0.0.1:{self.www_port}/api/v1/inject"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(
            urllib.request.Request(url, json.dumps(properties).encode(), headers), timeout=MAX_WAIT_S
        ) as reply:
            return json.load(reply)["ids"][0]

    def publish_without_ids(self, role, properties, amqp_id):
        """Publish as a program that knows nothing of copy IDs. The embedded queue gives every message an ID."""
        body = json.dumps(properties).encode()

        async def publish_to_embedded_queue():
            async with mtaq.client.connect(self.address) as queues:
                await queues.publish_encoded(self.queue(role), QueueMessage(body=body, type="", publish_id=amqp_id))

        if self.address.startswith("amqp"):
            asyncio.run(publish_without_ids(self.address, self.queue(role), body, amqp_id))
        else:
            asyncio.run(publish_to_embedded_queue())


class Sequence:
    """One random sequence and its ledger. Its mail has its own tag and recipients."""

    def __init__(self, installation, seed):
        self.installation, self.server = installation, installation.server
        self.rng, self.tag = random.Random(seed), f"s{seed}"
        self.submissions: list[Submission] = []
        self.steps: list[str] = []
        self.exports: list[str] = []
        self.cancel_count = 0
        self.released: set[str] = set()
        self.rejects_held_mail = seed % 3 == 0
        self.possibly_uncounted: set[str] = set()  # selected by a cancel which warned that a script was holding mail

    def run(self):
        rng = self.rng
        self.server.faults = {"defer", "reject", "slow"}
        for _ in range(rng.randint(2, 4)):
            for _ in range(rng.randint(1, 4)):
                self.submit()
            time.sleep(rng.choice((0, 0, 0.1, 0.5)))
            self.installation.restart_script_if_killed()
            getattr(self, rng.choice(COMMANDS))()
        self.server.faults = {"reject"}
        self.finish()
        self.server.faults = set()
        for _ in range(rng.randint(0, 2)):
            self.resend()
        self.finish()
        self.verify()
        self.installation.command("queue", "purge", self.installation.queue("results"), "--yes")

    # Submissions.

    def submit(self):
        rng, installation = self.rng, self.installation
        entry = rng.choice(ENTRIES)
        has_script = entry == "smtp" or (entry in ("send", "amqp") and rng.random() < 0.5)
        action = rng.choice(ACTIONS) if has_script else ""
        recipient = f"{self.tag}-m{len(self.submissions)}-{rng.choice(BEHAVIOURS)}@example.com"
        submission = Submission(recipient, entry, action)
        body = "Hello\r\n" * rng.choice((1, 1, 3000))
        mime = f"From: {SENDER}\r\nSubject: mail for {recipient}\r\n\r\n{body}"
        options = {"tags": [self.tag], "keepmime": True, "action": action}
        properties = {"envelope": SENDER, "recipient": recipient, "mime": mime, **options}
        role = "inbox" if has_script else "outbox"
        delay_s = rng.choice((0, 0, 3600)) if role == "outbox" else 0

        if entry == "smtp":
            headers = f"X-MQ-Tag: {self.tag}\r\nX-MQ-Keepmime: true\r\nX-MQ-Action: {action}\r\n"
            with smtplib.SMTP("127.0.0.1", installation.relay.port, "client.test", MAX_WAIT_S) as client:
                client.ehlo(), client.mail(SENDER), client.rcpt(recipient)
                code, reply = client.data(headers + mime)
            assert code == 250
            submission.message_id = next(word for word in reply.decode().split() if word.startswith("test."))
        elif entry == "api":
            submission.message_id = installation.inject(properties)
        elif entry == "send":
            outbox = installation.queue(role)
            [submission.message_id] = installation.queues.send(
                mime, [recipient], outbox=outbox, delay=delay_s, **options
            )
        elif entry == "template":
            template = {"mime": {"from": SENDER, "subject": "Hello {$name}", "text": body}, "data": {"name": "Bob"}}
            installation.queues.publish(installation.queue(role), properties | template, delay=delay_s)
        elif entry == "amqp":
            installation.publish_without_ids(role, properties, rng.choice(("reused", str(uuid.uuid4()))))
        else:
            submission.copies[recipient] = rng.randint(1, 2)  # identical messages are still separate messages
            for _ in range(submission.copies[recipient]):
                installation.publish_without_ids(role, properties, None)
        self.submissions.append(submission)
        self.steps.append(f"submit {recipient} by {entry} {action} delay={delay_s}")

    def find(self, recipient):
        [submission] = [each for each in self.submissions if recipient.endswith(each.recipient)]
        return submission

    # Commands.

    def cancel(self):
        target = self.rng.choice(self.submissions)
        choices = [([f"tag:{self.tag}"], self.submissions), ([f"to:{target.recipient}"], [target])]
        if target.message_id:
            choices.append((["--id", target.message_id], [target]))
        selection, selected = self.rng.choice(choices)
        done = self.installation.command("cancel", *selection, "--yes", "--json")
        report = json.loads(done.stdout)
        self.steps.append(f"cancel {selection}: {report} {done.stderr}")
        self.cancel_count += 1
        if report["may-match-more"]:
            self.possibly_uncounted |= {submission.recipient for submission in selected if submission.action}
        for message in report["messages"]:
            if message["result"] != "not_queued":
                submission = self.find(message["recipient"])
                assert submission in selected
                submission.cancelled[message["copy-id"]] = message["result"]

    def resend(self):
        if not (events := self.final_events()):
            return
        event = self.rng.choice(events)
        selected_id = self.rng.choice((event["copy_id"], event.get("message_id") or event["copy_id"]))
        report = self.installation.json_command("resend", selected_id)
        self.steps.append(f"resend {selected_id} of {event['forward_path']}: {report}")
        # A dead letter only returns to its queue, under its old ID.
        resent = [
            result["recipient"] for result in report if result["new-id"] not in ("", result["id"], result["copy-id"])
        ]
        if selected_id != event.get("message_id"):
            assert resent in ([], [event["forward_path"]]), self.describe("resent to someone else")
        for recipient in resent:
            self.find(recipient).copies[recipient] += 1

    def requeue(self):
        self.steps.append(f"requeue: {self.installation.json_command('requeue')}")

    def release(self):
        """Release or reject all held mail."""
        ids = [held["copy-id"] for held in self.installation.json_command("release", "--list")]
        if ids:
            options = ["--reject", "no"] if self.rejects_held_mail else []
            report = self.installation.json_command("release", *ids, *options)
            self.released |= {held["copy-id"] for held in report if not options}
            self.steps.append(f"release {options}: {report}")

    def flush(self):
        self.installation.json_command("flush", "--cause", "retry", "--cause", "scheduled", "--cause", "other")
        self.steps.append("flush")

    def export_and_import(self):
        """Take the waiting mail out of the outbox and put it back, sometimes along with an earlier export."""
        installation = self.installation
        aside, outbox = installation.queue("aside"), installation.queue("outbox")
        installation.json_command("queue", "move", outbox, aside)
        exported = installation.command("queue", "export", aside).stdout
        installation.command("queue", "purge", aside, "--yes")
        self.exports.append(exported)
        # Importing mail that was cancelled since the export is a request to send it after all.
        lines = exported if self.cancel_count else "".join(self.exports)
        self.steps.append(f"export and import: {installation.json_command('queue', 'import', outbox, stdin=lines)}")

    # Verification.

    def final_events(self):
        events = self.installation.relay.events()
        return [e for e in events if e.get("event") in FINAL_EVENTS and f"{self.tag}-m" in e["forward_path"]]

    def trace(self):
        report = self.installation.json_command("trace", f"tag:{self.tag}")
        if not report["truncated"]:
            return report["stories"]
        searches = (self.installation.json_command("trace", f"to:*{each.recipient}") for each in self.submissions)
        return [trace for report in searches for trace in report["stories"]]

    def list_unaccounted(self):
        """Return the recipients that have fewer finished copies than expected, without a cancel to explain it."""
        finished = defaultdict(set)
        for event in self.final_events():
            finished[event["forward_path"]].add(event["copy_id"])
        all_finished = set().union(*finished.values())
        return [
            recipient
            for submission in self.submissions
            if not (submission.action and submission.cancelled.keys() - all_finished)  # stopped before the script
            for recipient, count in submission.copies.items()
            if len(finished[recipient]) < count
        ]

    def finish(self):
        """Release all mail, and wait until every copy has a final status."""

        def is_finished():
            self.installation.restart_script_if_killed()
            step_count = len(self.steps)
            self.requeue(), self.flush()
            del self.steps[step_count:]
            self.release()
            time.sleep(0.5)
            return not self.list_unaccounted() and not self.list_open_traces()

        try:
            wait_until(is_finished, "all mail to finish")
        except AssertionError:
            pytest.fail(self.describe(f"missing: {self.list_unaccounted()}; open: {self.list_open_traces()}"))

    def list_open_traces(self):
        traces = self.trace()
        traced = Counter(trace["recipient"] for trace in traces if trace["outcome"] == "delivered")
        arrivals = {name: count for name, count in self.server.arrivals.items() if f"{self.tag}-m" in name}
        open_traces = [(t["recipient"], t["headline"]) for t in traces if t["outcome"] in ("waiting", "deferred")]
        return open_traces + ([] if traced == Counter(arrivals) else [("traced", traced), ("arrived", arrivals)])

    def verify(self):
        events = self.final_events()
        for submission in self.submissions:
            for recipient, count in submission.copies.items():
                own_events = [event for event in events if event["forward_path"] == recipient]
                delivered = [event["copy_id"] for event in own_events if event["event"] == "delivery.delivered"]
                arrival_count = self.server.arrivals[recipient]
                assert arrival_count == len(delivered) == len(set(delivered)), self.describe(f"arrivals: {recipient}")
                assert len({event["copy_id"] for event in own_events}) <= count, self.describe(f"extra: {recipient}")
                for event in own_events:
                    self.verify_event(submission, event)

    def verify_event(self, submission, event):
        if event["event"] == "message.discarded":
            assert submission.action == "discard", self.describe(f"discarded: {event}")
        elif event["event"] == "delivery.delivered":
            if submission.action in ("reject", "discard", "hold"):
                is_resent = "parent_copy_id" in event and submission.copies[event["forward_path"]] > 1
                assert is_resent or event["copy_id"] in self.released, self.describe(f"decision ignored: {event}")
            ids = [event["copy_id"]]
            if submission.action in ("forward", "fan-out", "delay", "bcc"):  # the others publish and then fail
                ids.append(event.get("message_id"))
            assert "cancelled" not in map(submission.cancelled.get, ids), self.describe(f"not stopped: {event}")
        elif event.get("reason") == "cancelled":
            # A message that was still with the script stands for its later copies.
            is_reported = event["copy_id"] in submission.cancelled or (submission.action and submission.cancelled)
            assert is_reported or submission.recipient in self.possibly_uncounted, self.describe(
                f"not reported: {event}"
            )
        else:
            assert event["reply_code"] == 550, self.describe(f"failed: {event}")

    def describe(self, problem):
        events = [event for event in self.installation.relay.events() if f"{self.tag}-m" in str(event)]
        fields = ("at", "event", "message_id", "copy_id", "forward_path", "reason")
        log = [" ".join(str(event.get(name, "-")) for name in fields) for event in events]
        return "\n".join([f"sequence {self.tag}: {problem}", *self.steps, *log])


@pytest.mark.parametrize("batch", range(BATCHES))
@pytest.mark.parametrize(
    "backend",
    [
        "embedded",
        pytest.param("amqp", marks=pytest.mark.rabbitmq),
        pytest.param("cluster", marks=[pytest.mark.rabbitmq, pytest.mark.peers]),
    ],
)
@pytest.mark.starts_first
def test_traces_and_command_output_match_what_remote_server_received_in_random_scenarios(
    backend, batch, tmp_path, request
):
    address = (
        f"embedded://{tmp_path / 'queue'}" if backend == "embedded" else request.getfixturevalue("rabbitmq").address
    )
    options = (
        {"database_address": request.getfixturevalue("postgresql").create_database()} if backend == "cluster" else {}
    )
    first_seed = (SEED * 10 + ["embedded", "amqp", "cluster"].index(backend)) * 1000 + batch * SEQUENCES
    with ExitStack() as stack:
        installation = Installation(tmp_path, address, stack, **options)
        sequences = [Sequence(installation, first_seed + number) for number in range(SEQUENCES)]
        for sequence in sequences:
            sequence.run()
        installation.relay.stop()
        for sequence in sequences:  # again, in case a copy arrived late
            sequence.verify()
        assert installation.relay.events("bug") == []
