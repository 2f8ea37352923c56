"""The scripts in scripts/cookbook, run by ``mtaq script`` beside a relay with the configuration for Docker."""

from __future__ import annotations

import contextlib
import email
import email.policy
import json
import random
import re
import smtplib
import sqlite3
import threading
import uuid
from base64 import b64encode, encodebytes
from collections import Counter
from dataclasses import dataclass, field
from email.message import EmailMessage
from html import unescape
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from mtaq.client.testing import make_messages, run_handler
from tests.support.cli import run_cli
from tests.support.guide import blocks, section
from tests.support.instance import ROOT, Program, Relay, Sink, wait_until

COOKBOOK = ROOT / "scripts" / "cookbook"
RECIPIENTS = ("ann@example.net", "bob@example.net", "cy@example.org")
#: The declared charset, the real one, and words that decoding with the declared one would garble.
CHARSETS = [
    ("utf-8", "utf-8", "Größe 5 €"),
    ("", "utf-8", "Größe 5 €"),
    ("iso-8859-1", "cp1252", "“5 €”"),
    ("gb2312", "gbk", "朱镕基 會議"),
    ("shift_jis", "cp932", "①髙橋"),
    ("windows-874", "cp874", "สวัสดี"),
    ("iso-8859-8-i", "iso8859_8", "שלום"),
]
OLD_LINK, NEW_LINK = "http://old.example.com/a?b=1", "https://www.example.com/a?b=1"


@dataclass
class Mail:
    """A mail with text, HTML and files. Its envelope sender identifies its deliveries and bounces."""

    charset: str = "utf-8"
    codec: str = "utf-8"
    words: str = "Hello"
    topic: str = "Report"
    files: dict[str, bytes] = field(default_factory=dict)
    recipients: tuple[str, ...] = RECIPIENTS
    sender: str = field(default_factory=lambda: f"{uuid.uuid4().hex}@example.org")

    @property
    def subject(self) -> str:
        return f"{self.topic} {self.words}"

    @property
    def text(self) -> str:
        return f"{self.words} {OLD_LINK}"

    @property
    def html(self) -> str:
        return f'<html><body><a href="{OLD_LINK}">{self.words}</a></body></html>'

    @property
    def content(self) -> bytes:
        subject = b64encode(self.subject.encode(self.codec)).decode()
        parameter = f"; charset={self.charset}" if self.charset else ""
        content = (
            f"From: {self.sender}\nTo: {', '.join(self.recipients)}\n"
            f"Subject: =?{self.charset or self.codec}?b?{subject}?=\nMIME-Version: 1.0\n"
            "Content-Type: multipart/mixed; boundary=m\n\n--m\nContent-Type: multipart/alternative; boundary=a\n\n"
            f"--a\nContent-Type: text/plain{parameter}\nContent-Transfer-Encoding: 8bit\n\n{self.text}\n"
            f"--a\nContent-Type: text/html{parameter}\nContent-Transfer-Encoding: 8bit\n\n{self.html}\n--a--\n"
        ).encode(self.codec)
        for name, data in self.files.items():
            headers = f"Content-Disposition: attachment; filename={name}\nContent-Transfer-Encoding: base64"
            content += f"--m\nContent-Type: application/octet-stream\n{headers}\n\n".encode() + encodebytes(data)
        return (content + b"--m--\n").replace(b"\n", b"\r\n")


def build_mails(filename: str = "notes.bin", **options) -> list[Mail]:
    """Return a mail in each charset, and one of 3 MB."""
    files = {"report.pdf": bytes(range(256)), filename: b"PK\x03\x04"}
    large_files = files | {"report.pdf": random.Random(0).randbytes(2_300_000)}
    return [
        *(Mail(*charset, files=files, **options) for charset in CHARSETS),
        Mail(*CHARSETS[2], files=large_files, **options),
    ]


class Delivery:
    """What one recipient got, decoded independently of mtaq."""

    def __init__(self, recipient: str, content: bytes, original: Mail) -> None:
        self.recipient, self.content, self._original = recipient, content, original
        self._mail = email.message_from_bytes(content, policy=email.policy.default)

    @property
    def subject(self) -> str:
        return str(self._mail["Subject"])

    @property
    def files(self) -> dict[str, bytes]:
        return {part.get_filename(): part.get_payload(decode=True) for part in self._mail.walk() if part.get_filename()}

    def read(self, content_type: str) -> list[str]:
        return [self._decode(part) for part in self._mail.walk() if part.get_content_type() == content_type]

    def _decode(self, part: EmailMessage) -> str:
        charset = part.get_content_charset("")
        return part.get_payload(decode=True).decode(
            self._original.codec if charset == self._original.charset else charset
        )


class Site:
    """The relay, and the sink that it delivers to."""

    def __init__(self, relay: Relay, sink: Sink) -> None:
        self.relay, self.sink = relay, sink

    @contextlib.contextmanager
    def running(self, name, directory, *arguments, **environment):
        """Run a script that, like its container, knows only the broker and the message store."""
        script = Program(directory, "script", "script", str(COOKBOOK / f"{name}.py"), *arguments, cwd=directory)
        script.environment = environment | {
            "MTAQ_RABBITMQ_ADDRESS": self.relay.options["rabbitmq-address"],
            "MTAQ_STORAGE_ADDRESS": self.relay.options["storage-address"],
            "PYTHONPATH": str(ROOT),
        }
        script.start()
        try:
            yield
            assert script.stop() == 0
        finally:
            script.cleanup()
            print(script.log.read_text()[-4000:])  # shown if the test fails

    def send(self, *mails: Mail) -> None:
        with smtplib.SMTP("127.0.0.1", self.relay.port) as client:
            for mail in mails:
                assert not client.sendmail(mail.sender, mail.recipients, mail.content, ["BODY=8BITMIME"])

    def run(self, *arguments: str) -> str:
        result = run_cli(*arguments, "--config", str(self.relay.configuration))
        assert result.returncode == 0, result.stderr
        return result.stdout

    def list_deliveries(self, mail: Mail) -> list[tuple[str, str]]:
        """Return the recipient and file of each delivery of *mail*, and of each bounce to its sender."""
        return [
            (recipient, note["file"])
            for note in self.sink.notes()
            for recipient in note["forward-paths"]
            if mail.sender in (note["reverse-path"], recipient)
        ]

    def expect(self, mail: Mail, *recipients: str) -> list[Delivery]:
        """Wait until exactly *recipients* have received *mail* or its bounce."""
        wait_until(lambda: len(self.list_deliveries(mail)) >= len(recipients), f"{mail.subject} to be delivered")
        deliveries = self.list_deliveries(mail)
        assert Counter(recipient for recipient, _ in deliveries) == Counter(recipients)
        return [Delivery(to, (self.sink.maildir / "new" / file).read_bytes(), mail) for to, file in deliveries]

    def expect_unchanged(self, mail: Mail, *recipients: str) -> None:
        for delivery in self.expect(mail, *(recipients or mail.recipients)):
            assert delivery.content.endswith(mail.content)

    def expect_bounces(self, mail: Mail, reason: bytes) -> None:
        """Wait until the sender has been told about every recipient, none of whom got the mail."""

        def read_bounces() -> bytes:
            return b"".join((self.sink.maildir / "new" / file).read_bytes() for _, file in self.list_deliveries(mail))

        def list_failures() -> list[str]:
            return sorted(each.decode() for each in re.findall(rb"Final-Recipient: rfc822; *(\S+)", read_bounces()))

        wait_until(lambda: len(list_failures()) >= len(mail.recipients), f"{mail.subject} to bounce")
        assert list_failures() == sorted(mail.recipients)
        assert {recipient for recipient, _ in self.list_deliveries(mail)} == {mail.sender}
        assert reason in read_bounces()
        assert b"Status: 5.7.1" in read_bounces()


@pytest.fixture(scope="module")
def site(rabbitmq, tmp_path_factory):
    directory = tmp_path_factory.mktemp("cookbook")
    supplied = dict(re.findall(r"^([a-z-]+): (.*)$", (ROOT / "docker/mtaq.conf").read_text("utf-8"), re.MULTILINE))
    options = {key: value for key, value in supplied.items() if not key.startswith(("www-", "smtp-port"))}
    sink = Sink(directory)
    options |= {
        "storage-address": f"dir://{directory / 'store'}",
        "smtp-sink-address": "127.0.0.1",
        "smtp-sink-port": sink.port,
    }
    relay = Relay(directory, rabbitmq.address, **options)
    site = Site(relay, sink)
    relay.write_configuration()
    site.run("local", "add", "*@local.example.com")
    with contextlib.ExitStack() as stack:
        for program in (sink, relay):
            stack.callback(program.cleanup)
            program.start()
        relay.wait_ready()
        yield site


def test_disclaimer_is_added_to_text_and_html_without_garbling_them(site, tmp_path):
    mails = build_mails()
    with site.running("disclaimer", tmp_path):
        site.send(*mails)
        for mail in mails:
            deliveries = site.expect(mail, *RECIPIENTS)
            assert len({each.content.partition(b"\r\n\r\n")[2] for each in deliveries}) == 1
            [text], [html] = deliveries[0].read("text/plain"), deliveries[0].read("text/html")
            assert text.split() == f"{mail.text} Confidential. © Example Ltd".split()
            footer = "<p><i>Confidential.</i> © Example Ltd</p>"
            assert re.sub("[\r\n]", "", unescape(html)) == mail.html.replace("</body>", f"{footer}</body>")
            assert deliveries[0].files == mail.files


def test_subject_of_external_mail_is_tagged_once(site, tmp_path):
    mails, reply, internal = build_mails(), Mail(topic="Re: [EXTERNAL]"), Mail(sender="boss@example.com")
    with site.running("tag_external", tmp_path):
        site.send(*mails, reply, internal)
        for mail in mails:
            for delivery in site.expect(mail, *RECIPIENTS):
                assert delivery.subject == f"[EXTERNAL] {mail.subject}"
                assert delivery.content.endswith(mail.content.partition(b"\r\n\r\n")[2])
        site.expect_unchanged(reply)
        site.expect_unchanged(internal)


def test_archives_are_replaced_with_a_note(site, tmp_path):
    mails, other = build_mails("Photos.ZIP"), Mail(files={"zip.pdf": b"%PDF"})
    with site.running("replace_attachments", tmp_path):
        site.send(*mails, other)
        for mail in mails:
            for delivery in site.expect(mail, *RECIPIENTS):
                assert delivery.files == {"report.pdf": mail.files["report.pdf"]}
                texts = [text.strip() for text in delivery.read("text/plain")]
                assert texts == [mail.text, "The attachment Photos.ZIP was removed."]
        site.expect_unchanged(other)


def test_links_are_rewritten_in_text_and_html(site, tmp_path):
    mails = build_mails()
    with site.running("rewrite_links", tmp_path):
        site.send(*mails)
        for mail in mails:
            for delivery in site.expect(mail, *RECIPIENTS):
                assert delivery.read("text/plain") == [mail.text.replace(OLD_LINK, NEW_LINK)]
                assert delivery.read("text/html") == [mail.html.replace(OLD_LINK, NEW_LINK)]
                assert delivery.files == mail.files


def test_archive_gets_one_copy_even_if_the_first_recipient_is_local(site, tmp_path):
    mails, other = build_mails(topic="Invoice"), Mail()
    partly_local = Mail(topic="Invoice", recipients=("app@local.example.com", *RECIPIENTS))
    with site.running("archive", tmp_path):
        site.send(*mails, partly_local, other)
        site.expect_unchanged(other)
        for mail in (*mails, partly_local):
            site.expect_unchanged(mail, *RECIPIENTS, "archive@example.com")


def test_staging_delivers_one_copy_to_the_test_mailbox_only(site, tmp_path):
    mails = [*build_mails(), Mail(recipients=RECIPIENTS[:1])]
    with site.running("staging", tmp_path):
        site.send(*mails)
        for mail in reversed(mails):
            site.expect_unchanged(mail, "qa@example.com")


def test_executables_bounce(site, tmp_path):
    mails, other = build_mails("Setup.EXE"), Mail(files={"exe.pdf": b"%PDF"})
    with site.running("reject_executables", tmp_path):
        site.send(*mails, other)
        site.expect_unchanged(other)
        for mail in mails:
            site.expect_bounces(mail, b"Executables are not allowed")


def test_confidential_mail_to_other_domains_waits_for_release(site, tmp_path):
    recipients = ("colleague@example.com", *RECIPIENTS[:2])
    mails, other = build_mails(topic="Confidential", recipients=recipients), Mail()
    with site.running("hold_for_approval", tmp_path):
        site.send(*mails, other)
        site.expect_unchanged(other)

    def list_held():
        return json.loads(site.run("release", "--list", "--json"))

    wait_until(lambda: len(list_held()) == 2 * len(mails), "the copies to be held")
    for mail in mails:
        site.expect_unchanged(mail, recipients[0])
    for transaction_id in {copy["transaction-id"] for copy in list_held()}:
        site.run("release", transaction_id)
    for mail in mails:
        site.expect_unchanged(mail)
    assert list_held() == []


def test_each_mail_makes_one_ticket(site, tmp_path):
    recipients = (RECIPIENTS[0], "help@support.example.com", "billing@support.example.com")
    mails, other = build_mails(recipients=recipients), Mail()
    with site.running("create_ticket", tmp_path):
        site.send(*mails, other)
        site.expect_unchanged(other)
        for mail in mails:
            site.expect_unchanged(mail, recipients[0])
    with contextlib.closing(sqlite3.connect(tmp_path / "tickets.db")) as db:
        tickets = db.execute("SELECT sender, subject, body FROM tickets").fetchall()
    assert sorted(tickets) == sorted((mail.sender, mail.subject, mail.text) for mail in mails)


def test_web_service_decides_concurrently_and_its_errors_only_delay_mail(site, tmp_path):
    allowed, denied, delayed = build_mails(), Mail(words="Lottery"), Mail(words="Outage")
    texts, three_calls, is_down = {}, threading.Barrier(3), threading.Event()

    class Policy(BaseHTTPRequestHandler):
        def do_POST(self):
            query = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            texts[query["from"], query["to"]] = query["text"]
            if query["from"] == denied.sender:
                three_calls.wait()
            self.send_response(503 if is_down.is_set() else 200)
            self.end_headers()
            self.wfile.write(json.dumps({"allow": "Lottery" not in query["text"]}).encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Policy) as server, contextlib.ExitStack() as stack:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        stack.callback(three_calls.abort)
        url = f"http://127.0.0.1:{server.server_port}/"
        with site.running("ask_web_service", tmp_path, "--workers", "4", POLICY_URL=url, no_proxy="127.0.0.1"):
            site.send(*allowed, denied)
            site.expect_bounces(denied, b"Rejected by our mail policy")
            for mail in allowed:
                site.expect_unchanged(mail)
                assert [texts[mail.sender, recipient] for recipient in RECIPIENTS] == [mail.text] * 3
            is_down.set()
            site.send(delayed)
            wait_until(lambda: "HTTP Error 503" in (tmp_path / "script.log").read_text(), "the failure")
            is_down.clear()
            wait_until(lambda: site.run("flush", "--all") and len(site.list_deliveries(delayed)) >= 3, "the retry")
            site.expect_unchanged(delayed)


def load_handler(name: str):
    namespace = {}
    exec((COOKBOOK / f"{name}.py").read_text("utf-8"), namespace)
    return namespace["handle"]


def test_untrusted_client_cannot_avoid_the_tag_by_forging_the_sender():
    [message] = make_messages(b"From: boss@example.com\nTo: ann@example.com\nSubject: Urgent\n\nPay")
    message["connection"]["trusted"] = False
    [handled] = run_handler(load_handler("tag_external"), message)
    assert handled.message.subject == "[EXTERNAL] Urgent"


@pytest.mark.parametrize("content_type", ["text/plain", "text/html"])
def test_rewriting_links_adds_no_alternative_part(content_type):
    mail = f'To: ann@example.com\nContent-Type: {content_type}\n\n<a href="{OLD_LINK}">Shop</a>'
    [handled] = run_handler(load_handler("rewrite_links"), mail.encode())
    assert handled.message.email().get_content_type() == content_type
    assert NEW_LINK in handled.message.text


def test_guide_shows_each_script_without_its_docstring_and_annotations():
    omitted = r'\A""".*|\nfrom mtaq.client import Message\n|: Message| -> None'
    files = [re.sub(omitted, "", path.read_text("utf-8")).lstrip() for path in COOKBOOK.glob("*.py")]
    assert len(files) == 10
    assert sorted(blocks(section("consumers.md", "Cookbook"), "python")) == sorted(files)
