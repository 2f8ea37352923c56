"""Late bounces, complaints and unsubscribes, through real relays."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import email
import json
import re
import smtplib
import socket
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import dkim
import httpx
import jsonschema
import pytest
from aiosmtpd.controller import Controller

from mtaq.client.sync import connect
from mtaq.model.times import format_time, utc_now
from mtaq.rules.types.dkim import build_txt_record, generate
from tests.benchmarks.postfix import Postfix, can_run_postfix
from tests.integration.console.test_message_status import Operator
from tests.integration.deployment.test_compose_topology import Project
from tests.support import compose
from tests.support.amqp_publisher import publish_without_ids
from tests.support.console import console_stack
from tests.support.dns_server import DnsServer
from tests.support.dns_thread import running_dns
from tests.support.guide import blocks, section
from tests.support.instance import ROOT, Relay, Sink, free_port, wait_until
from tests.support.untrusted_client import UNTRUSTED_IP, untrusted_client
from tests.support.waiting import MAX_WAIT_S

RECIPE = section("feedback.md", "Setup in Docker")
ADDRESS = "bounces@feedback.example.org"
#: The container's port for reports from the Internet.
PUBLIC_PORT = "2025"
RESULT_SCHEMA = json.loads((ROOT / "docs/schema/result.json").read_text())


def recipe_options(port, public_port):
    """Return the recipe's options, for a relay that trusts only 127.0.0.1."""
    options = dict(line.split(": ") for line in blocks(RECIPE)[0].replace(PUBLIC_PORT, str(public_port)).splitlines())
    return options | {"unsubscribe-port": free_port(), "smtp-port": f"{port},{public_port}", "smtp-range": "127.0.0.1"}


@pytest.fixture(scope="module")
def operator(tmp_path_factory):
    port, public_port = free_port(), free_port()
    options = recipe_options(port, public_port)
    options |= {"rabbitmq_reports": "reports", "rabbitmq_local": "local", "rabbitmq_dsn": "outbox"}
    with (
        console_stack(tmp_path_factory.mktemp("feedback"), **options) as relay,
        httpx.Client(base_url=relay.url, timeout=60, trust_env=False) as http,
    ):
        relay.relay.port, relay.relay.public_port = port, public_port
        yield Operator(relay, http)


def receive(sink, recipient, count=1):
    """Wait for the *count*-th message to *recipient*, and return its return path and content."""

    def find():
        return [note for note in sink.notes() if recipient in note["forward-paths"]][count - 1 :]

    note = wait_until(find, f"mail to {recipient}")[0]
    return note["reverse-path"], (sink.maildir / "new" / Path(note["file"]).name).read_bytes()


def send(operator, recipient, **properties):
    message_id = operator.inject(recipient, **properties)
    return message_id, *receive(operator.console_stack.sink, recipient)


def build_report(report_type, media_type, fields, original):
    head = original.replace(b"\r\n", b"\n").partition(b"\n\n")[0]
    return (
        f"From: MAILER-DAEMON@example.com\nSubject: Report\nMIME-Version: 1.0\n"
        f"Content-Type: multipart/report; report-type={report_type}; boundary=b\n\n--b\n\nSorry.\n"
        f"--b\nContent-Type: {media_type}\n\n{fields}\n\n--b\nContent-Type: text/rfc822-headers\n"
        f"Content-Transfer-Encoding: base64\n\n{base64.encodebytes(head).decode()}\n--b--\n"
    )


def dsn(recipient, original=b"", action="failed", status="5.1.1", text="550 5.1.1 no such user"):
    fields = (
        f"Reporting-MTA: dns; mx.example.com\n\nFinal-Recipient: rfc822; {recipient}\nAction: {action}\n"
        f"Status: {status}\nDiagnostic-Code: smtp; {text}"
    )
    return build_report("delivery-status", "message/delivery-status", fields, original)


def redacted_arf(original, feedback_type="abuse"):
    original = re.sub(rb"\S+@example\.com", b"redacted@example.com", original)
    return build_report("feedback-report", "message/feedback-report", f"Feedback-Type: {feedback_type}", original)


def microsoft_complaint(original):
    return (
        "From: staff@hotmail.com\nSubject: complaint about message from 192.0.2.10\nMIME-Version: 1.0\n"
        "Content-Type: multipart/mixed; boundary=b\n\n--b\nContent-Type: message/rfc822\n\n"
        f"X-HmXmrOriginalRecipient: microsoft_complaint@example.com\n{original.decode()}\n--b--\n"
    )


def report_to(relay, address, content, sender=""):
    """Send mail to the relay's public port, from a client that cannot relay."""
    with untrusted_client(relay.public_port) as client:
        client.sendmail(sender, [address], content)


def submit(port, recipient, content):
    with smtplib.SMTP("127.0.0.1", port, timeout=60) as client:
        client.sendmail("ada@example.org", [recipient], content)


def run(relay, *arguments):
    command = [sys.executable, "-m", "mtaq", *arguments, "--config", str(relay.configuration)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout


def peek(relay, queue):
    return [
        json.loads(line)["message"] for line in run(relay, "queue", "peek", queue, "--json", "--limit=999").splitlines()
    ]


def feedback_results(relay, recipient):
    return [result for result in peek(relay, "feedback") if result["recipient"] == recipient]


def suppressed(operator):
    return operator.run("suppress", "list")


def wait_for_step(operator, message_id, title, **fields):
    """Wait until a trace has a step and its row has *fields*. The index may lag behind the trace."""

    url = f"/api/v1/messages/{message_id}"

    def find():
        trace = operator.http.get(url).json()
        has_step = title in [step["title"] for step in trace.get("steps", ())]
        return has_step and all(trace["message"][name] == value for name, value in fields.items())

    try:
        wait_until(find, f"the step {title} and {fields}")
    except AssertionError as error:
        error.add_note(f"The trace: {operator.http.get(url).text}")
        raise


def test_late_bounce_is_traced_published_suppressed_and_forwarded_to_sender_once(operator):
    relay, recipient = operator.console_stack.relay, "late@example.com"
    message_id, return_path, content = send(operator, recipient, tags=["invoice"], order=1187)
    assert re.fullmatch(r"[a-z0-9+]{1,64}@feedback\.example\.org", return_path)
    for address in (return_path, return_path.upper()):
        report_to(relay, address, dsn(recipient, content))
    report_to(relay, return_path, dsn("bystander@example.com", content))

    [result] = feedback_results(relay, recipient)
    jsonschema.validate(result, RESULT_SCHEMA)
    assert (result["message-id"], result["tags"], result["order"]) == (message_id, ["invoice"], 1187)
    assert (result["results"][0]["feedback"], result["results"][0]["category"]) == ("bounce", "bad-mailbox")
    links = [message["report"]["linked"] for message in peek(relay, "reports")]
    assert [(link["properties"], link["duplicate"]) for link in links if link["message-id"] == message_id] == [
        ({"order": 1187}, False),
        ({"order": 1187}, True),
        ({"order": 1187}, True),
    ]
    wait_for_step(
        operator, message_id, "Bounced after delivery", status="failed", feedback=["bounce"], enhanced_code="5.1.1"
    )
    [trace] = json.loads(operator.run("trace", message_id, "--json"))["stories"]
    assert trace["outcome"] == "failed"
    assert message_id in suppressed(operator)
    assert "bystander" not in suppressed(operator)
    bounces = [receive(operator.console_stack.sink, "ada@example.com", count) for count in (1, 2)]
    assert sorted((sender, b"bystander@" in bounce) for sender, bounce in bounces) == [("", False), ("", True)]
    assert operator.console_stack.arrivals("ada@example.com") == 2
    metrics = httpx.get(f"http://127.0.0.1:{relay.metrics_port}/metrics", trust_env=False).text
    assert 'mtaq_feedback_total{type="bounce"} 1.0' in metrics


def test_untrusted_client_reaches_only_the_public_port_and_postmaster_once_it_is_local(operator):
    relay = operator.console_stack.relay
    with pytest.raises(smtplib.SMTPConnectError):
        smtplib.SMTP("127.0.0.1", relay.port, timeout=60, source_address=(UNTRUSTED_IP, 0))
    command = re.search(r"`mtaq (local add .*?)`", RECIPE)[1].split()

    def ask():
        with untrusted_client(relay.public_port) as client:
            client.mail("")
            return {client.rcpt(address)[0] for address in command[2:]}

    assert ask() == {550}
    operator.run(*command)
    wait_until(lambda: ask() == {250}, "postmaster to be local")


def test_reports_with_forged_feedback_tokens_cause_no_suppression_or_result(operator):
    relay, recipient = operator.console_stack.relay, "victim@example.com"
    header = "Message-ID: <forged-1@example.com>\r\nSubject: x\r\n\r\nx\r\n"
    mail = {"envelope": "ada@example.com", "recipient": recipient, "mime": header, "tags": ["t"], "n": 7}
    [message_id] = operator.post("inject", **mail)["ids"]
    return_path, content = receive(operator.console_stack.sink, recipient)
    token = return_path.partition("+")[2].partition("@")[0]
    other_token = send(operator, "other@example.com")[1].partition("+")[2].partition("@")[0]
    forgeries = ["a" * 36, token[:-1], token[:20] + other_token[20:], ("a" if token[0] != "a" else "b") + token[1:], ""]
    for forgery in forgeries:
        with pytest.raises(smtplib.SMTPRecipientsRefused):
            report_to(relay, return_path.replace(token, forgery), dsn(recipient, content))
    report_to(relay, ADDRESS, dsn(recipient, content.replace(token.encode(), forgeries[2].encode())))
    report_to(relay, ADDRESS, dsn("colleague@example.com", content))  # the recipient sent the message on

    wait_for_step(operator, message_id, "Unverified report", status="delivered")
    link = {"message-id": message_id, "copy-id": message_id, "recipient": recipient, "tags": ["t"], "verified": False}
    link["properties"] = {"n": 7}
    assert [message["report"]["linked"] for message in peek(relay, "reports")[-2:]] == [link, link]
    assert "Unverified report" in operator.run("trace", message_id)
    assert (feedback_results(relay, recipient), recipient in suppressed(operator)) == ([], False)


@pytest.mark.parametrize("build", [redacted_arf, microsoft_complaint])
def test_spam_complaint_suppresses_recipient_identified_by_feedback_token(operator, build):
    relay, recipient = operator.console_stack.relay, f"{build.__name__}@example.com"
    message_id, _, content = send(operator, recipient, tags=["spring"])
    for _ in range(2):
        report_to(relay, ADDRESS, build(content), sender="fbl@example.com")
    assert [result["results"][0]["feedback"] for result in feedback_results(relay, recipient)] == ["complaint"]
    wait_for_step(operator, message_id, "Complaint", status="delivered", feedback=["complaint"])
    assert recipient in suppressed(operator)
    wait_until(lambda: operator.get("reports/feedback") and "complaint rate" in operator.http.get("/").text, "an alert")
    report = operator.get("reports/feedback")
    assert (report["headline"]["tone"], "spring" in report["headline"]["text"]) == ("lost", True)


def test_delay_dsns_auto_replies_and_full_mailbox_bounces_cause_no_suppression(operator):
    relay, recipient = operator.console_stack.relay, "away@example.com"
    message_id, return_path, content = send(operator, recipient, dsn={"notify": "NEVER"})
    report_to(relay, return_path, dsn(recipient, content, "delayed", "4.1.1", "450 4.1.1 no such user"))
    report_to(relay, return_path, f"From: {recipient}\nAuto-Submitted: auto-replied\nSubject: Away\n\nUser unknown.\n")
    report_to(relay, ADDRESS, redacted_arf(content, "auth-failure"))
    wait_for_step(operator, message_id, "Message to the return path", status="delivered")
    assert feedback_results(relay, recipient) == []
    report_to(relay, return_path, dsn(recipient, content, status="5.2.2", text="552 5.2.2 mailbox full"))
    assert feedback_results(relay, recipient)[0]["results"][0]["category"] == "quota"
    assert recipient not in suppressed(operator)


def test_recipient_rejected_as_unknown_during_delivery_is_suppressed(operator):
    message_id = operator.inject("old@clinic.example", dsn={"notify": "NEVER"})
    wait_for_step(operator, message_id, "Recipient suppressed")
    assert "old@clinic.example" in suppressed(operator)


def test_return_path_is_not_rewritten_for_null_sender_or_feedback_opt_out(operator):
    operator.console_stack.send("null@example.com", sender="")
    operator.console_stack.send("optout@example.com", fields={"x-mq-feedback": "false"})
    for recipient, sender in (("null@example.com", ""), ("optout@example.com", "ada@example.org")):
        return_path, content = receive(operator.console_stack.sink, recipient)
        assert (return_path, b"X-Mtaq-Feedback" in content) == (sender, False)


@pytest.mark.peers("curl")
@pytest.mark.parametrize("form_option", ["--data", "--form"])
def test_one_click_unsubscribe_post_suppresses_recipient_for_that_list_only(operator, form_option):
    relay, recipient, key = operator.console_stack.relay, f"reader{form_option}@example.com", generate("rsa-sha256")
    newsletter = json.loads(blocks(section("feedback.md", "One-click unsubscribe"), "json")[0])
    newsletter |= {"recipient": recipient, "dsn": {"notify": "NEVER"}}
    signing = {"dkim": {"domain": "example.org", "selector": "s", "key": key}}
    message_id = operator.post("inject", **newsletter, **signing)["ids"][0]
    content = receive(operator.console_stack.sink, recipient)[1]
    verifier = dkim.DKIM(content)
    assert verifier.verify(dnsfunc=lambda name, timeout=0: build_txt_record(key).encode())
    assert {b"list-unsubscribe", b"list-unsubscribe-post", b"x-mtaq-feedback"} <= set(verifier.include_headers)
    mail = email.message_from_bytes(content)
    link = mail["List-Unsubscribe"].strip("<>")
    assert link.encode() in mail.get_payload(decode=True)
    url = link.replace("https://feedback.example.org", f"http://127.0.0.1:{relay.options['unsubscribe-port']}")

    def curl(*arguments):
        command = ["curl", "-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    post = (form_option, "List-Unsubscribe=One-Click")
    assert [curl(url), curl(*post, url[:-2]), curl(*post, f"{url}A"), curl("--data", "x" * 17_000, url)] == [
        "200", "404", "404", "413",
    ]  # fmt: skip
    assert recipient not in suppressed(operator)
    assert [curl(*post, url), curl(*post, url)] == ["200", "200"]
    [result] = feedback_results(relay, recipient)
    assert (result["results"][0]["feedback"], result["list"]) == ("unsubscribe", "Weekly news")
    wait_for_step(operator, message_id, "Unsubscribed", feedback=["unsubscribe"])

    def is_blocked():
        operator.post("inject", **newsletter)
        return any(row["status"] == "suppressed" for row in operator.get("messages", query=f"to:{recipient}")["rows"])

    wait_until(is_blocked, "the suppression to take effect")
    for properties in ({}, {"list": "Product updates"}):
        wait_for_step(operator, operator.inject(recipient, **properties), "Attempt 1: delivered")


def test_restricted_api_token_can_send_unsubscribe_link_and_transcript_masks_return_path(operator):
    token = operator.run("token", "make", "shop", "--scope", "send").split()[-1]
    operator.post("sender-permissions", token="shop", allowed_senders=["shop@example.org"])
    headers, recipient = {"Authorization": f"Bearer {token}"}, "customer@example.com"
    mail = {"envelope": "shop@example.org", "recipient": recipient, "list": "Offers"}
    mail["mime"] = {"text": "{$unsubscribe_url}"}

    def inject(**changes):
        return operator.http.post("/api/v1/inject", json=mail | changes, headers=headers)

    assert inject(envelope="boss@example.org").status_code == 403
    assert inject(list="").status_code == 422
    [message_id] = inject().raise_for_status().json()["ids"]
    return_path, content = receive(operator.console_stack.sink, recipient)
    assert email.message_from_bytes(content).get_payload(decode=True).startswith(b"https://feedback.example.org/")

    def read_transcript():
        text = operator.http.get(f"/api/v1/messages/{message_id}/attempts/1/dialogue").text
        return "MAIL FROM:<bounces+" in text and text

    assert return_path not in wait_until(read_transcript, "the transcript")


@pytest.mark.parametrize("reply", ["250 2.0.0 queued from <{}>", "550 5.7.1 <{}> is blocked"])
def test_result_masks_return_path_that_the_server_quotes(tmp_path, reply):
    class Handler:
        async def handle_DATA(self, server, session, envelope):
            self.return_path = envelope.mail_from
            return reply.format(envelope.mail_from)

    handler, port, address = Handler(), free_port(), f"embedded://{tmp_path / 'queue'}"
    relay = Relay(
        tmp_path, address, feedback_address=ADDRESS, smarthost="127.0.0.1", smarthost_port=port,
        rabbitmq_results="results",
    )  # fmt: skip
    with contextlib.ExitStack() as stack:
        relay.options["dns-nameserver"] = f"127.0.0.1:{stack.enter_context(running_dns({})).port}"
        server = Controller(handler, hostname="127.0.0.1", port=port, ready_timeout=MAX_WAIT_S)
        server.start()
        stack.callback(server.stop)
        stack.callback(relay.cleanup)
        relay.start()
        relay.wait_ready()
        queues = stack.enter_context(connect(address))
        queues.send("From: ada@example.org\r\n\r\nHello\r\n", ["bob@example.com"])
        description = next(queues.consume("results"))["results"][0]["description"]
    assert "bounces+" in handler.return_path
    assert "<bounces+" in description
    assert handler.return_path not in description


def test_unsubscribe_port_serves_no_other_paths_and_rate_limits_token_guessing(operator):
    port = operator.console_stack.relay.options["unsubscribe-port"]
    transport = httpx.HTTPTransport(local_address="127.0.0.9")
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", transport=transport, trust_env=False) as http:
        assert {http.get(path).status_code for path in ("/", "/metrics", "/api/v1/messages", "/%ff")} == {404}
        wait_until(lambda: 429 in [http.post("/guess").status_code for _ in range(60)], "the rate limit")
    with socket.create_connection(("127.0.0.1", port)) as client:
        client.sendall(b"\x16\x03\x01 nonsense\r\n\r\n")
        assert client.recv(100).startswith(b"HTTP/1.1 400")


def test_guide_forwarding_script_sends_mail_with_feedback_return_path(operator, tmp_path):
    operator.post("local-addresses", pattern="info@example.org")
    script = tmp_path / "forward.py"
    script.write_text(blocks(section("feedback.md", "Forwarding mail"), "python")[0])
    command = [sys.executable, "-m", "mtaq", "script", str(script), "--queue", "local"]
    environment = {"MTAQ_RABBITMQ_ADDRESS": operator.console_stack.address}

    def is_accepted():
        with contextlib.suppress(smtplib.SMTPRecipientsRefused):
            content = "From: eve@example.net\n\nHello\n"
            report_to(operator.console_stack.relay, "info@example.org", content, sender="eve@example.net")
            return True

    with subprocess.Popen(command, cwd=ROOT, env=environment) as process:
        try:
            wait_until(is_accepted, "the address to be local")
            wait_until(lambda: operator.console_stack.arrived("ann@example.com"), "mail")
        finally:
            process.terminate()
    assert receive(operator.console_stack.sink, "ann@example.com")[0].endswith("@feedback.example.org")


def start(stack, *programs):
    for program in programs:
        stack.callback(program.cleanup)
        program.start()
    for program in programs:
        if isinstance(program, Relay):
            program.wait_ready()


async def run_check(project, service, arguments):
    """Run a command with a DNS server that has the records of the recipe."""
    records = {"A": ["192.0.2.10"], "MX": [[10, "relay.example.org"]], "TXT": ["v=spf1 ip4:192.0.2.10 -all"]}
    async with DnsServer({f"{name}example.org": records for name in ("", "feedback.", "relay.")}) as server:
        command = f"{arguments} --ip 192.0.2.10 --dns-nameserver={server.host}:{server.port}"
        return (await asyncio.to_thread(project.exec, service, command, check=False)).stdout


class RecipeProject(Project):
    """The Compose project with the recipe's second port. It trusts only 127.0.0.1."""

    def __init__(self, directory, dns_port):
        super().__init__(directory)
        self.public_port, self.dns_port = free_port(), dns_port

    def environment(self, container):
        return super().environment(container) | {
            "MTAQ_SMTP_PORT": f"{self.smtp_port},{self.public_port}",
            "MTAQ_SMTP_RANGE": "127.0.0.1",
            "MTAQ_DNS_NAMESERVER": f"127.0.0.1:{self.dns_port}",
        }


@pytest.fixture
def dns_port():
    with running_dns({"_dmarc.example.org": {"TXT": ["v=DMARC1; p=reject"]}}) as server:
        yield server.port


def test_guide_docker_recipe_handles_unsubscribe_complaint_and_bounce_of_stored_mail(tmp_path, dns_port):
    """The proxy does not run: the test sends its requests to the proxy's target."""
    override = tmp_path / "docker-compose.override.yml"
    override.write_text(blocks(RECIPE, "yaml")[0])
    services = compose.load(ROOT / "docker-compose.yml", override)["services"]
    service, container_port = services["unsubscribe-proxy"]["command"].split()[-1].split(":")
    assert f"0.0.0.0:25:{PUBLIC_PORT}" in services["receive"]["ports"]
    project, port = RecipeProject(tmp_path, dns_port), free_port()
    options = blocks(RECIPE)[0].replace(PUBLIC_PORT, str(project.public_port))
    assert (services[service]["command"], f"0.0.0.0:{container_port}" in options) == (["receive"], True)
    with (tmp_path / "docker/mtaq.conf").open("a") as config:
        config.write(options.replace(f"0.0.0.0:{container_port}", f"127.0.0.1:{port}"))
    up, check = blocks(RECIPE, "sh")[0].splitlines()
    assert up == "docker compose up --detach --force-recreate"
    try:
        project.up()
        assert project.exec("receive", "config check").stderr == ""
        output = asyncio.run(run_check(project, *re.fullmatch(r"docker compose exec (\w+) mtaq (.*)", check).groups()))
        assert set(re.findall(r"(\S) Feedback (\w+)", output)) == {("✓", "MX"), ("✓", "SPF")}, output

        stored_mail = "x-mq-list: news\nSubject: large\n\n" + ("x" * 76 + "\n") * 20_000
        submit(project.smtp_port, "ann@example.com", stored_mail)
        content = project.wait_for_mail("Subject: large")
        mail = email.message_from_bytes(content)
        url = mail["List-Unsubscribe"].strip("<>").replace("https://feedback.example.org", f"http://127.0.0.1:{port}")
        httpx.post(url, timeout=60, trust_env=False).raise_for_status()
        report_to(project, ADDRESS, redacted_arf(content))
        report_to(project, ADDRESS.replace("@", f"+{mail['X-Mtaq-Feedback']}@"), dsn("ann@example.com", content))

        project.wait_for_mail("report-type=delivery-status")
        lines = project.exec("console", "queue peek feedback --json").stdout.splitlines()
        types = [json.loads(line)["message"]["results"][0]["feedback"] for line in lines]
        assert types == ["unsubscribe", "complaint", "bounce"]
        suppressions = project.exec("console", "suppress list").stdout
        assert (suppressions.count("ann@example.com"), "list:news" in suppressions) == (2, True)
    finally:
        project.down()


def test_bounce_without_feedback_token_is_linked_to_original_message_by_another_host(tmp_path, postgresql):
    """The message is scheduled, comes from another program, and has a secret that must not reach any file."""
    sink, address = Sink(tmp_path), f"embedded://{tmp_path}/queue"
    options = {"database_address": postgresql.create_database(), "rabbitmq_reports": "reports"}
    for name in "ab":
        (tmp_path / name).mkdir()
    sender = Relay(
        tmp_path / "a", address, command="deliver", smarthost="127.0.0.1", smarthost_port=sink.port, **options
    )
    receiver = Relay(tmp_path / "b", address, command="receive", server_id="b", smtp_relay="none", **options)
    receiver.public_port = receiver.port
    mail = {"envelope": "ada@example.org", "recipient": "ann@example.com", "message-id": "order-1", "tags": ["t"]}
    mail |= {"mime": "Message-ID: <1@example.org>\r\n\r\nx\r\n", "pin": "hunter2"}
    with contextlib.ExitStack() as stack:
        receiver.write_configuration()
        run(receiver, "local", "add", "ada@example.org")
        start(stack, sink, sender, receiver)
        with connect(address) as queues:
            queues.publish("outbox", mail | {"nextattempt": {"time": format_time(utc_now() + timedelta(seconds=2))}})
        report = dsn("ann@example.com", receive(sink, "ann@example.com")[1])

        def find_link():
            report_to(receiver, "ada@example.org", report)
            return [link for message in peek(receiver, "reports") if (link := message["report"].get("linked"))]

        link = wait_until(find_link, "a linked report")[0]
        assert link | {"copy-id": ""} == {
            "message-id": "order-1", "copy-id": "", "recipient": "ann@example.com", "tags": ["t"],
            "properties": {"pin": "hunter2"}, "verified": False,
        }  # fmt: skip
        wait_until(lambda: "Unverified report" in run(sender, "trace", "order-1"), "the trace")
    assert not any(b"hunter2" in path.read_bytes() for path in tmp_path.glob("[ab]/**/*") if path.is_file())


@pytest.mark.peers("postfix")
@pytest.mark.skipif(not can_run_postfix(), reason="Postfix needs root")
def test_postfix_bounce_received_by_another_host_is_linked_to_original_message(
    public_path, postgresql, rabbitmq, dns_port
):
    options = {
        "dns_nameserver": f"127.0.0.1:{dns_port}",
        "feedback_address": ADDRESS,
        "database_address": postgresql.create_database(),
        "rabbitmq_results": "results",
    }
    for name in "ab":
        (public_path / name).mkdir()
    other_host = Relay(
        public_path / "b", rabbitmq.address, command="receive", server_id="b", smtp_relay="none", **options
    )
    settings = (
        "transport_maps = inline:{ { example.com = error:5.1.1 user unknown },"
        " { example.net = error:5.1.1 user unknown } }\n"
        "virtual_alias_maps = inline:{ alias@example.com=target@example.net }\n"
        f"smtpd_reject_unlisted_recipient = no\nrelayhost = [127.0.0.1]:{other_host.port}\n"
    )
    postfix, address, www_port = Postfix(public_path, sessions=2, settings=settings), rabbitmq.address, free_port()
    sending_host = Relay(
        public_path / "a", address, smarthost="127.0.0.1", smarthost_port=postfix.port, rabbitmq_inbox="outbox",
        www_port=www_port, **options,
    )  # fmt: skip
    mail = {"envelope": "ada@example.org", "mime": "Subject: x\r\n\r\nx\r\n"}
    with contextlib.ExitStack() as stack:
        postfix.start()
        stack.callback(postfix.stop)
        start(stack, other_host, sending_host)
        submit(sending_host.port, "smtp@example.com", mail["mime"])
        api_mail = mail | {"recipient": "api@example.com"}
        httpx.post(
            f"http://127.0.0.1:{www_port}/api/v1/inject", json=api_mail, timeout=60, trust_env=False
        ).raise_for_status()
        for recipient, amqp_id in (("queue@example.com", None), ("alias@example.com", "order-1187")):
            body = json.dumps(mail | {"recipient": recipient}).encode()
            asyncio.run(publish_without_ids(address, "outbox", body, amqp_id))

        def find_bounced():
            traces = json.loads(run(sending_host, "trace", "from:ada@example.org", "--json"))["stories"]
            bounced = [trace for trace in traces if "feedback.bounce" in [step["event"] for step in trace["steps"]]]
            return len(bounced) == 4 and bounced

        traces = wait_until(find_bounced, f"four bounces; see {postfix.log}")
        assert {trace["recipient"]: trace["outcome"] for trace in traces} == {
            f"{name}@example.com": "failed" for name in ("smtp", "api", "queue", "alias")
        }
        bounces = [result for result in peek(other_host, "results") if "feedback" in result["results"][0]]
        assert sorted((result["copy-id"], result["results"][0]["category"]) for result in bounces) == sorted(
            (trace["copy_id"], "other" if trace["recipient"].startswith("alias") else "bad-mailbox") for trace in traces
        )
