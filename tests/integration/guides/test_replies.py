"""docs/guide/replies.md: a reply to a signed address reaches the application, and a forged address is rejected."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from email import message_from_bytes
from email.message import EmailMessage
from pathlib import Path

import pytest

from mtaq.client.testing import make_message
from mtaq.examples.replies import ReplyAddresses, parse_reply
from tests.integration.client.test_example_scripts import rows
from tests.support.guide import GUIDES, blocks
from tests.support.instance import ROOT, Relay, Sink, wait_until
from tests.support.untrusted_client import untrusted_client

GUIDE = (GUIDES / "replies.md").read_text("utf-8")


def test_signed_reply_address_is_invalid_if_altered_or_key_differs() -> None:
    addresses = ReplyAddresses("app.example.com", b"k" * 32)
    address = addresses.address("t" * 36)
    assert (len(address.partition("@")[0]) <= 64, addresses.ticket(address.upper())) == (True, "t" * 36)
    others = [address.replace("+t", "+u"), address.replace("app.", ""), "reply+1.ü@app.example.com"]
    assert {addresses.ticket(other) for other in others} == {None}
    assert ReplyAddresses("app.example.com", b"x" * 32).ticket(address) is None
    with pytest.raises(ValueError, match="ticket"):
        addresses.address("a@b")


def test_reply_guide_setup_stores_reply_and_rejects_forged_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "key").write_text("0123456789abcdef" * 4)
    monkeypatch.setenv("REPLY_DOMAIN", "app.example.com")
    monkeypatch.setenv("REPLY_KEY_FILE", str(tmp_path / "key"))
    address, database = f"embedded://{tmp_path / 'queue'}", tmp_path / "replies.db"
    options = dict(line.split(": ") for line in blocks(GUIDE)[0].splitlines())
    del options["smtp-port"], options["rabbitmq-address"]
    sink = Sink(tmp_path)
    relay = Relay(tmp_path, address, smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port, **options)
    relay.write_configuration()
    add = ["mtaq", "local", "add", "reply+*@app.example.com", "--config", str(relay.configuration)]
    subprocess.run([sys.executable, "-m", *add], check=True, cwd=ROOT)
    with ExitStack() as stack:
        for program in (sink, relay):
            stack.callback(program.cleanup)
            program.start()
        relay.wait_ready()
        monkeypatch.setenv("MTAQ_RABBITMQ_ADDRESS", address)
        script = stack.enter_context(
            subprocess.Popen([sys.executable, "-m", "mtaq.examples.replies", str(database)], cwd=ROOT)
        )
        stack.callback(script.terminate)
        subprocess.run([sys.executable, "-c", blocks(GUIDE, "python")[0]], check=True, cwd=ROOT)
        [sent] = wait_until(sink.contents, "the application's mail")
        reply = EmailMessage()
        reply["From"], reply["To"] = "ann@example.org", message_from_bytes(sent)["Reply-To"]
        reply.set_content("Grüße")
        reply.add_attachment(b"\0\1", "application", "pdf", filename="größe.pdf")
        with untrusted_client(relay.port) as client:
            forged = reply["To"].replace("4711", "4712")
            rejected = client.send_message(reply, to_addrs=[forged, reply["To"]])
        assert {recipient: code for recipient, (code, _) in rejected.items()} == {forged: 550}
        query = "SELECT ticket, sender, text, automatic, filename, content FROM replies JOIN attachments ON reply = id"
        stored = wait_until(lambda: rows(database, query), "the reply")
    assert stored == [("4711", "ann@example.org", "Grüße\r\n", 0, "größe.pdf", b"\0\1")]


@pytest.mark.parametrize(
    ("header", "is_automatic"),
    [
        ("Auto-Submitted: auto-replied", True),
        ("Auto-Submitted: no\nAuto-Submitted: auto-generated", True),
        ("X-Autoreply: yes", True),
        ("X-AutoRespond: Your ticket", True),
        ("Precedence: auto_reply", True),
        ("Precedence: bulk", True),
        ("Auto-Submitted: No (a person)", False),
        ("X-Auto-Response-Suppress: DR, OOF, AutoReply", False),
        ("Precedence: list", False),
        ("Subject: X-Autoreply: yes", False),
    ],
)
def test_parse_reply_detects_auto_reply_headers(header, is_automatic):
    message = make_message(f"From: ann@example.org\nTo: a@example.com\n{header}\n\nYes.\n> Done?".encode())
    reply = parse_reply(message, "1", strip_quotes=True)
    assert (reply.automatic, reply.text) == (is_automatic, "Yes.")
