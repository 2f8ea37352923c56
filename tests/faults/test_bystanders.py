"""One message's problem never harms other mail.

Each seed sends a stream of good mail twice: alone, and then beside random trouble that involves the same senders,
recipients and routes. Set ``BYSTANDER_SEED`` to the first seed to try; ``LONG=1`` runs 200.
"""

from __future__ import annotations

import email
import os
import random
import smtplib
import subprocess
import sys
import uuid
from collections import Counter
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from typing import NamedTuple

import pytest
from aiosmtpd.controller import Controller
from aiosmtpd.lmtp import LMTP

from mtaq.client.sync import connect
from mtaq.model.times import format_time, utc_now
from tests.integration.store.test_large_messages import large_message, run_command, send, start_relay, stored_objects
from tests.support.cli import run_cli
from tests.support.dns_thread import running_dns
from tests.support.instance import ROOT, Relay, Sink, free_port, wait_until
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.faults

FIRST_SEED = int(os.environ.get("BYSTANDER_SEED", "1"))
#: Each batch has its own relay.
BATCHES, SEEDS = (10, 10) if os.environ.get("LONG") else (1, 2)

#: The recipient domain that each server gets. The smarthost's fallback must never get anything.
DOMAINS = {"mx": "example.com", "smarthost": "example.net", "lmtp": "example.org"}
FEEDBACK_ADDRESS, NEWSLETTER = "bounces@feedback.news.test", "letter@news.test"
ZONES = {"mx.example.com": {"A": ["127.0.0.1"]}} | {
    domain: {"MX": [[10, "mx.example.com"]]} for domain in ("example.com", "shop.test", "bank.test", "news.test")
}
RCPT_REPLIES = {"nobody": "550 5.1.1 <{}>: no such user", "blocked": "550 5.7.1 Recipient refused by local policy"}
CONTENT_REPLIES = {"spam": "554 5.7.1 Rejected as spam", "policy": "550 5.7.1 Message refused by local policy"}
RUNS = ("alone", "beside", "after")
FINAL_EVENTS = ("delivery.delivered", "delivery.failed", "message.discarded", "message.held")


class Received(NamedTuple):
    server: str
    sender: str
    recipient: str
    subject: str
    content: str


class Server:
    """An aiosmtpd handler that rejects mail by its recipient, sender or subject."""

    def __init__(self, name, received):
        self.name, self.received = name, received

    async def handle_RCPT(self, server, session, envelope, address, options):
        if envelope.mail_from.startswith("early"):  # the mailbox is created just afterwards
            return RCPT_REPLIES["nobody"].format(address)
        if reply := RCPT_REPLIES.get(address.partition("-")[0]):
            return reply.format(address)
        envelope.rcpt_tos.append(address)
        return "250 2.1.5 OK"

    async def handle_DATA(self, server, session, envelope):
        content = envelope.content.decode()
        subject = email.message_from_string(content)["Subject"]
        if (reply := CONTENT_REPLIES.get(subject.partition("-")[0])) is None:
            self.received += [Received(self.name, envelope.mail_from, to, subject, content) for to in envelope.rcpt_tos]
        return "\r\n".join([reply or "250 2.0.0 OK"] * (len(envelope.rcpt_tos) if self.name == "lmtp" else 1))


class LmtpController(Controller):
    def factory(self):
        return LMTP(self.handler, **self.SMTP_kwargs)


class Installation:
    """A relay with feedback on, a public port, a consumer script and three ways to deliver."""

    def __init__(self, directory, address, stack):
        self.address, self.prefix, self.received = address, f"bystanders-{uuid.uuid4().hex[:8]}", []
        ports = {name: free_port() for name in (*DOMAINS, "fallback")}
        for name, port in ports.items():
            controller = (LmtpController if name == "lmtp" else Controller)(
                Server(name, self.received), hostname="127.0.0.1", port=port, ready_timeout=MAX_WAIT_S
            )
            controller.start()
            stack.callback(controller.stop)
        roles = ["inbox", "outbox", "local", "dead"]
        self.relay = relay = Relay(
            directory, address, dns_nameserver=f"127.0.0.1:{stack.enter_context(running_dns(ZONES)).port}",
            delivery_port=ports["mx"], delivery_allow_private="true", feedback_address=FEEDBACK_ADDRESS,
            feedback_suppress="true", rabbitmq_dsn=f"{self.prefix}-outbox", rabbitmq_results="", dsn_untrusted="false",
            cluster_exchange=self.prefix, **{f"rabbitmq_{role}": f"{self.prefix}-{role}" for role in roles},
        )  # fmt: skip
        self.public_port = free_port()
        relay.options |= {"smtp-port": f"{relay.port},{self.public_port}", f"smtp-relay@{self.public_port}": "none"}
        relay.write_configuration()
        self.command("local", "add", f"*@{DOMAINS['lmtp']}")
        self.command("route", "add", "mailboxes", "--lmtp", f"127.0.0.1:{ports['lmtp']}", "--domain", DOMAINS["lmtp"])
        self.command("route", "add", "fallback", f"127.0.0.1:{ports['fallback']}")
        gateway = f"127.0.0.1:{ports['smarthost']}"
        self.command("route", "add", "gateway", gateway, "--domain", DOMAINS["smarthost"], "--fallback", "fallback")
        relay.start()
        stack.callback(relay.cleanup)
        relay.wait_ready()
        self.deaths, self._script = 0, self._start_script()
        stack.callback(lambda: (self._script.kill(), self._script.wait()))

    def _start_script(self):
        return subprocess.Popen([sys.executable, ROOT / "tests/support/bystander_script.py", self.address, self.prefix])

    def command(self, *arguments):
        done = run_cli(*arguments, "--config", str(self.relay.configuration))
        assert done.returncode == 0, done.stderr
        return done.stdout

    def submit(self, sender, recipients, subject, content=""):
        """Send from the trusted port, unless the sender is an outsider."""
        is_trusted = sender.endswith(("@shop.test", "@bank.test", "@news.test"))
        content = content or f"From: {sender}\nSubject: {subject}\nMessage-ID: <{uuid.uuid4()}@a.test>\n\nHello\n"
        port = self.relay.port if is_trusted else self.public_port
        with smtplib.SMTP("127.0.0.1", port, "client.test", timeout=MAX_WAIT_S) as client:
            assert not client.sendmail(sender, recipients, content)

    def wait(self, condition, what):
        """Wait as ``wait_until`` does, restarting the script and failing at once if anything is paused."""

        def poll():
            if self._script.poll() is not None:
                assert self._script.returncode == -9
                self.deaths, self._script = self.deaths + 1, self._start_script()
            assert not self.relay.events("delivery.route_paused")
            return condition()

        return wait_until(poll, what)

    def wait_for_outcomes(self, counts):
        """Wait until each subject has the given number of final outcomes."""

        def is_done():
            return counts <= Counter(e.get("tags") for e in self.relay.events() if e["event"] in FINAL_EVENTS)

        self.wait(is_done, f"the outcomes of {counts}")


class Scenario:
    """The good mail and the trouble of one seed. Its addresses are its own."""

    def __init__(self, installation, seed):
        self.installation, self.seed, self.rng = installation, seed, random.Random(seed)
        self.senders = [f"app{seed}@shop.test", f"app{seed}@bank.test"]
        self.people = {server: [f"p{seed}.{n}@{domain}" for n in range(2)] for server, domain in DOMAINS.items()}
        self.good_mail = [(sender, [to]) for sender in self.senders for group in self.people.values() for to in group]
        self.good_mail += [(f"customer{seed}@outside.test", [to]) for to in self.people["lmtp"]]
        everyone = [to for group in self.people.values() for to in group]
        self.good_mail += [(self.rng.choice(self.senders), self.rng.sample(everyone, 3)) for _ in range(3)]
        self.rng.shuffle(self.good_mail)
        self.expected_counts, self.fatal_count, self.is_feedback_sent = Counter(), 0, False

    def run(self):
        installation, rng = self.installation, self.rng
        for step in self.plan_good_mail("alone"):
            step()
        installation.wait_for_outcomes(self.expected_counts)
        kinds = [self.spam, self.policy_rejection, self.unknown_mailboxes, self.script_error, self.feedback]
        # Every seed has a burst on one of the three paths, and three seeds in a row cover them all.
        troubles = [partial(self.spam, list(DOMAINS)[self.seed % 3])]
        troubles += [partial(kind, rng.choice(list(DOMAINS))) for kind in kinds if rng.random() < 0.7]
        troubles.append(partial(self.decisions, rng.choice(list(DOMAINS))))
        steps = [*self.plan_good_mail("beside"), *troubles]
        rng.shuffle(steps)
        for step in steps:
            step()
        installation.wait_for_outcomes(self.expected_counts)
        self.wait_for_trouble_to_take_effect()
        for step in self.plan_good_mail("after"):
            step()
        installation.wait_for_outcomes(self.expected_counts)

    def verify(self):
        events = self.installation.relay.events()
        assert not any(mail.subject.startswith(("reject", "discard", "hold")) for mail in self.installation.received)
        for number, (_, recipients) in enumerate(self.good_mail):
            alone, beside, after = (self.describe(f"{run}-{self.seed}-{number}", events) for run in RUNS)
            assert alone == beside == after, f"seed {self.seed}, message {number}"
            servers = {domain: server for server, domain in DOMAINS.items()}
            assert alone[0] == sorted((to, servers[to.partition("@")[2]]) for to in recipients)

    def describe(self, subject, events):
        """Return where a message arrived, and what delivery logged about it."""
        arrivals = [(mail.recipient, mail.server) for mail in self.installation.received if mail.subject == subject]
        logged = [
            (event["forward_path"], event["event"], event.get("attempt"))
            for event in events
            if event.get("tags") == subject and event["event"] != "delivery.duplicate"  # forwarded again after a crash
        ]
        return sorted(arrivals), sorted(logged)

    def plan_good_mail(self, run):
        return [partial(self.send, *mail, f"{run}-{self.seed}-{number}") for number, mail in enumerate(self.good_mail)]

    def send(self, sender, recipients, subject):
        self.expected_counts[subject] += len(recipients)
        self.installation.submit(sender, recipients, subject)

    def pick_sender(self, server):
        """Return one of the good senders or, for local mail, often an outsider."""
        is_outsider = server == "lmtp" and self.rng.random() < 0.7
        return f"x{self.rng.randrange(1000)}@outside.test" if is_outsider else self.rng.choice(self.senders)

    def pick_recipients(self, server, name):
        return [f"{name}-{self.seed}-{n}@{DOMAINS[server]}" for n in range(self.rng.randint(12, 20))]

    # Trouble.

    def spam(self, server):
        for to in self.pick_recipients(server, "staff") + self.people[server]:
            self.send(self.pick_sender(server), [to], f"spam-{self.seed}")
        self.installation.wait_for_outcomes(self.expected_counts)  # no good mail comes in between

    def policy_rejection(self, server):
        recipients = self.pick_recipients(server, "staff") + self.people[server]
        self.send(self.pick_sender(server), recipients, f"policy-{self.seed}")
        self.send(self.pick_sender(server), self.pick_recipients(server, "blocked"), f"refused-{self.seed}")

    def unknown_mailboxes(self, server):
        self.send(self.pick_sender(server), self.pick_recipients(server, "nobody"), f"unknown-{self.seed}")
        self.send("early@outside.test", self.people["lmtp"], f"early-{self.seed}")

    def script_error(self, server):
        for _ in range(self.rng.randint(1, 4)):
            self.installation.submit(self.pick_sender(server), self.people[server], f"raise-{self.seed}")
        if self.rng.random() < 0.3 or self.seed == FIRST_SEED:
            self.fatal_count = self.installation.deaths + 1
            self.installation.submit(self.pick_sender(server), self.people[server][:1], f"die-{self.seed}")

    def decisions(self, server):
        """The script stops other mail to the good recipients, in words that look like a server's, and a Bcc fails."""
        for action in ("reject", "discard", "hold", "bcc"):
            self.send(self.rng.choice(self.senders), self.people[server], f"{action}-{self.seed}")
        self.expected_counts[f"bcc-{self.seed}"] += len(self.people[server])

    def feedback(self, server):
        """Another sender's mail gets a complaint, and a bounce for a member of the alias that it was sent to."""
        complainer, alias = self.rng.sample(self.people["mx" if server == "lmtp" else server], 2)
        self.report(
            complainer, "feedback-report", f"Feedback-Type: abuse\nVersion: 1\nOriginal-Rcpt-To: <{complainer}>"
        )
        self.bounce(alias, "member@elsewhere.test")
        self.is_feedback_sent = True

    def bounce(self, recipient, dead_address):
        fields = f"Reporting-MTA: dns; mx.test\n\nFinal-Recipient: rfc822; {recipient}\nAction: failed\nStatus: 5.1.1\n"
        reply = RCPT_REPLIES["nobody"].format(dead_address)
        self.report(recipient, "delivery-status", f"{fields}Diagnostic-Code: smtp; {reply}")

    def report(self, recipient, kind, fields):
        """Send a newsletter to *recipient*, and report it once it has arrived."""
        installation, subject = self.installation, f"news-{uuid.uuid4().hex}"
        self.send(NEWSLETTER, [recipient], subject)
        [mail] = installation.wait(lambda: [m for m in installation.received if m.subject == subject], subject)
        content = (
            f"From: postmaster@mx.test\nSubject: Report\nMIME-Version: 1.0\n"
            f"Content-Type: multipart/report; report-type={kind}; boundary=b\n\n--b\n\nSee below.\n--b\n"
            f"Content-Type: message/{kind}\n\n{fields}\n\n--b\nContent-Type: message/rfc822\n\n{mail.content}\n--b--\n"
        )
        installation.submit("", [mail.sender if kind == "delivery-status" else FEEDBACK_ADDRESS], "", content)

    def wait_for_trouble_to_take_effect(self):
        """A true bounce comes last. Once it suppresses mail, any wrong suppression would be in effect too."""
        installation, gone = self.installation, f"gone{self.seed}@{DOMAINS['mx']}"
        installation.wait(lambda: installation.deaths >= self.fatal_count, "the script to die")
        if not self.is_feedback_sent:
            return
        self.bounce(gone, gone)

        def is_suppressed():
            self.send(NEWSLETTER, [gone], f"probe-{self.seed}")
            installation.wait_for_outcomes(self.expected_counts)
            return any(event["forward_path"] == gone for event in installation.relay.events("delivery.failed"))

        installation.wait(is_suppressed, f"the suppression of {gone}")


@pytest.mark.parametrize("batch", range(BATCHES))
@pytest.mark.parametrize("backend", ["embedded", pytest.param("amqp", marks=pytest.mark.rabbitmq)])
def test_good_mail_has_the_same_outcome_alone_and_beside_trouble(backend, batch, tmp_path, request):
    is_embedded = backend == "embedded"
    address = f"embedded://{tmp_path / 'queue'}" if is_embedded else request.getfixturevalue("rabbitmq").address
    first_seed = FIRST_SEED + (2 * batch + (not is_embedded)) * SEEDS
    with ExitStack() as stack:
        installation = Installation(tmp_path, address, stack)
        scenarios = [Scenario(installation, first_seed + number) for number in range(SEEDS)]
        for scenario in scenarios:
            scenario.run()
            scenario.verify()
        installation.relay.stop()
        for scenario in scenarios:  # again, in case a copy arrived late
            scenario.verify()
        assert [mail for mail in installation.received if mail.server == "fallback"] == []
        assert installation.relay.events("bug") == []


def test_waiting_mail_keeps_its_content_while_finished_mail_is_deleted_early(tmp_path):
    """The script edits every copy, so each waiting message needs its original, its edited content or both."""
    sink = Sink(tmp_path)
    content, waiting = large_message(20_000), ["scheduled", "held", "queued", "redelivered"]
    with ExitStack() as stack:
        sink.start()
        stack.callback(sink.cleanup)
        relay = start_relay(tmp_path, sink, storage_threshold="10KB", storage_max_size="400KB")
        stack.callback(relay.cleanup)
        address, store = relay.options["rabbitmq-address"], relay.options["storage-address"]
        queues = stack.enter_context(connect(address, storage=store))
        queues.declare("review")
        inbox, originals = iter(queues.consume("inbox")), {}
        for name in (*waiting, *(f"finished{number}" for number in range(5))):
            send(relay, content + name.encode() + b"\r\n", f"{name}@example.com")
            message = next(inbox)
            originals[name] = message["key"][:32]
            if name == "queued":
                queues.publish("review", message)
            message.append("Sent by Example Ltd")
            if name == "redelivered":
                queues.publish("outbox", unacknowledged := message)
                continue
            with message:
                if name == "scheduled":
                    message["nextattempt"] = format_time(utc_now() + timedelta(hours=1))
                elif name == "held":
                    message.hold("review")
                message.forward("outbox")

        def list_originals():
            names = {path.name for path in stored_objects(tmp_path)}
            return [name for name, original in originals.items() if original in names]

        wait_until(lambda: len(sink.notes()) == 7 and "finished0" not in list_originals(), "early deletion")
        assert list_originals()[:4] == waiting
        unacknowledged.requeue()
        for message in (next(inbox), next(iter(queues.consume("review")))):
            with message:
                assert message.content.endswith(message.recipient.partition("@")[0].encode() + b"\r\n")
        run_command(relay, "flush", "--cause", "scheduled")
        run_command(relay, "release", relay.events("message.held")[0]["message_id"])
        wait_until(lambda: len(sink.notes()) == 9, "the scheduled and the held message")
        assert all(arrived.endswith(b"Sent by Example Ltd\r\n") for arrived in sink.contents())
