"""What rejections and feedback do to other mail, through a real relay."""

from __future__ import annotations

import contextlib
import email
import json
import re
import smtplib
import subprocess
import sys

import httpx
import pytest
from aiosmtpd.controller import Controller
from aiosmtpd.lmtp import LMTP

from mtaq.client.sync import connect
from tests.support.instance import ROOT, Relay, free_port, wait_until
from tests.support.waiting import MAX_WAIT_S

ADDRESS = "bounces@feedback.example.org"
REPLIES = {
    "unknown": "550 5.1.1 no such user",
    "disabled": "550 5.7.1 Account disabled",
    "alias": "550 5.1.1 <left@example.net>: no such user",
}


class Mailboxes:
    """Rejects the recipients whose first word is in ``REPLIES``."""

    def __init__(self):
        self.mail = []

    async def handle_RCPT(self, server, session, envelope, address, options):
        if reply := REPLIES.get(re.split(r"[.@]", address)[0]):
            return reply
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        self.mail.append(envelope)
        return "250 OK"


class LmtpController(Controller):
    def factory(self):
        return LMTP(self.handler)


class Office:
    """A relay with a default smarthost. It reaches ``direct.example`` directly, and ``lmtp.example`` by LMTP."""

    def __init__(self, directory, stack):
        self.mailboxes, self.port, lmtp_port, address = (
            Mailboxes(),
            free_port(),
            free_port(),
            f"embedded://{directory}/q",
        )
        for controller, port in ((Controller, self.port), (LmtpController, lmtp_port)):
            server = controller(self.mailboxes, hostname="127.0.0.1", port=port, ready_timeout=MAX_WAIT_S)
            server.start()
            stack.callback(server.stop)
        self.relay = Relay(
            directory, address, smarthost="127.0.0.1", smarthost_port=self.port, feedback_address=ADDRESS,
            feedback_suppress="true", unsubscribe_url="https://example.org/bye", unsubscribe_port=free_port(),
            rabbitmq_results="results", rabbitmq_feedback="feedback", rabbitmq_local="local", rabbitmq_dsn="outbox",
        )  # fmt: skip
        stack.callback(self.relay.cleanup)
        self.relay.write_configuration()
        self.run("dns-override", "add", "direct.example", f"127.0.0.1:{self.port}")
        self.run("route", "add", "mailboxes", "--lmtp", f"127.0.0.1:{lmtp_port}", "--domain", "lmtp.example")
        self.run("local", "add", "ada@local.example")
        self.relay.start()
        self.relay.wait_ready()
        self.queues = stack.enter_context(connect(address))
        self._results, self._count = self.queues.consume("results"), 0

    def run(self, *arguments):
        command = [sys.executable, "-m", "mtaq", *arguments, "--config", str(self.relay.configuration)]
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout

    def send(self, recipient, **properties):
        """Send a message, and return the last item of its ``results``."""
        self._count += 1
        mail = {"message-id": f"m{self._count}", "envelope": "ada@example.org", "mime": "Subject: x\r\n\r\nx\r\n"}
        self.queues.publish("outbox", mail | {"recipient": recipient} | properties)
        while True:
            with next(self._results) as result:
                if result["message-id"] == mail["message-id"]:
                    return result["results"][-1]

    def receive(self, recipient):
        return wait_until(lambda: [mail for mail in self.mailboxes.mail if recipient in mail.rcpt_tos], recipient)[0]

    def report(self, address, kind, fields, original):
        head = (
            f"From: MAILER-DAEMON@example.com\nContent-Type: multipart/report; report-type={kind}; boundary=b\n\n"
            f"--b\n\nSorry.\n--b\nContent-Type: message/{kind}\n\n{fields}\n\n--b\nContent-Type: message/rfc822\n\n"
        )
        with smtplib.SMTP("127.0.0.1", self.relay.port, timeout=60) as client:
            client.sendmail("", [address], f"{head}{original.content.decode()}\n--b--\n")

    def bounce(self, recipient, reply):
        mail = self.receive(recipient)
        fields = f"Reporting-MTA: dns; mx\n\nFinal-Recipient: rfc822; {recipient}\nAction: failed\nStatus: 5.0.0\n"
        self.report(mail.mail_from, "delivery-status", f"{fields}Diagnostic-Code: smtp; {reply}", mail)

    def complain(self, recipient):
        self.report(ADDRESS, "feedback-report", "Feedback-Type: abuse", self.receive(recipient))

    def wait_for_suppression(self, recipient, **properties):
        def find():
            result = self.send(recipient, **properties)
            return result["state"] == "suppression" and result

        return wait_until(find, "the suppression to take effect")

    def list_suppressed(self):
        return {line.partition(",")[0] for line in self.run("suppress", "export").splitlines()[1:]}

    def peek(self, queue):
        return [json.loads(line)["message"] for line in self.run("queue", "peek", queue, "--json").splitlines()]


@pytest.fixture(scope="module")
def office(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Office(tmp_path_factory.mktemp("office"), stack)


def test_only_unambiguous_rejections_of_trusted_mail_to_external_recipients_suppress(office):
    own_smarthost = {"smarthost": {"hostname": "127.0.0.1", "port": office.port}}
    cases = {
        "unknown@local.example": {},
        "unknown@lmtp.example": {},
        "unknown.forwarded@direct.example": {"connection": {"trusted": False}},
        "unknown.own@example.com": own_smarthost,
        "alias@direct.example": {},
        "disabled@example.com": {},
        "disabled@direct.example": {},
        "unknown@example.com": {},
    }
    for recipient, properties in cases.items():
        assert office.send(recipient, **properties)["category"] == "bad-mailbox"
    assert "notice" in office.wait_for_suppression("unknown@example.com")  # entries are written in order
    assert office.list_suppressed() & cases.keys() == {"disabled@direct.example", "unknown@example.com"}


def test_late_bounce_suppresses_neither_a_local_address_nor_for_an_account_error(office):
    cases = {"late@local.example": "unknown", "late.1@example.com": "disabled", "late.2@example.com": "unknown"}
    for recipient, reply in cases.items():
        office.send(recipient)
        office.bounce(recipient, REPLIES[reply])
    assert office.list_suppressed() & cases.keys() == {"late.2@example.com"}
    assert cases.keys() <= {result["recipient"] for result in office.peek("feedback")}
    assert office.peek("local") == []


def test_complaint_about_mail_delivered_by_lmtp_suppresses_nobody(office):
    office.send("staff@lmtp.example")
    office.complain("staff@lmtp.example")
    assert (
        "staff@lmtp.example" in {result["recipient"] for result in office.peek("feedback")} - office.list_suppressed()
    )


@pytest.mark.parametrize(
    ("recipient", "reported", "spared"),
    [("ann@example.com", {"list": "News"}, {}), ("bob@example.com", {}, {"envelope": "reset@shop.example"})],
)
def test_complaint_stops_only_that_list_or_sender_domain(office, recipient, reported, spared):
    office.send(recipient, **reported)
    office.complain(recipient)
    result = office.wait_for_suppression(recipient, **reported)
    [complaint] = [result for result in office.peek("feedback") if result["recipient"] == recipient]
    assert complaint["copy-id"] not in result["description"]
    assert ("notice" in result) == (not reported)  # a poster must not learn who has left the list
    assert office.send(recipient, **spared)["result"] == "accepted"


@pytest.mark.parametrize("recipient", ["member@example.com", "alias@example.com"])
def test_poster_cannot_unsubscribe_a_member_with_a_late_or_immediate_bounce(office, recipient):
    poster, template = f"poster.{recipient}", {"text": "{$unsubscribe_url}"}
    if office.send(recipient, envelope=poster, list="Club", mime=template, dsn={"ret": "FULL"})["code"] == 250:
        office.bounce(recipient, "552 5.2.2 mailbox full")
    returned = email.message_from_bytes(office.receive(poster).content).get_payload(2).get_payload(0)
    text = f"{returned['List-Unsubscribe']} {returned.get_payload(decode=True).decode()}"
    url = f"http://127.0.0.1:{office.relay.options['unsubscribe-port']}"
    paths = re.findall(r"/bye/[\w-]+", text)
    assert {httpx.post(url + path, timeout=60, trust_env=False).status_code for path in paths} == {404}


def test_custom_list_property_does_not_stop_delivery(office):
    assert office.send("custom@example.com", list=17, mime={"text": "x"})["result"] == "accepted"
