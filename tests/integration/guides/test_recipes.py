"""Every recipe of docs/guide/recipes.md: its configuration starts, its commands run, and the mail arrives."""

from __future__ import annotations

import asyncio
import email
import http.server
import os
import re
import smtplib
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mtaq.admin.diagnostics.finding import ERROR, OK
from mtaq.admin.diagnostics.routes import check_routes
from mtaq.config import load
from tests.support import compose
from tests.support.cli import run_cli
from tests.support.instance import Program, Sink, wait_until
from tests.support.ports import free_port
from tests.support.providers import ProviderSink, TokenServer
from tests.support.rabbitmq import RabbitNode
from tests.support.untrusted_client import untrusted_client

ROOT = Path(__file__).resolve().parents[3]
LONG = bool(os.environ.get("LONG"))
TEXT = (ROOT / "docs" / "guide" / "recipes.md").read_text(encoding="utf-8")
RECIPES = dict(re.findall(r"^## (.+?)\n(.*?)(?=^## |\Z)", TEXT, re.MULTILINE | re.DOTALL))


def blocks(title: str, language: str = "") -> list[str]:
    found = re.findall(r"^```(\w*)\n(.*?)^```$", RECIPES[title], re.MULTILINE | re.DOTALL)
    return [text for name, text in found if name == language]


class RecipeRelay:
    """A relay configured from a recipe, with its ports, directories and servers replaced by local ones."""

    def __init__(self, directory: Path, title: str, **overrides: object) -> None:
        self.directory, self.title, self.port = directory, title, free_port()
        self.log = directory / "log" / "mtaq.log"
        (directory / "log").mkdir()
        self.address = f"embedded://{directory}/lib/queue"
        (text,) = [text for text in blocks(title) if "rabbitmq-address:" in text]
        options = dict(re.findall(r"^([\w-]+): *(.*)$", text, re.MULTILINE))
        assert options.pop("user") == "mtaq"
        options |= {"smtp-port": str(self.port), "data-directory": "/var/lib/mtaq", "run-directory": f"{directory}/run"}
        options |= {key.replace("_", "-"): str(value) for key, value in overrides.items()}
        self.configuration = directory / "mtaq.conf"
        self.configuration.write_text(self.localize("".join(f"{key}: {value}\n" for key, value in options.items())))
        program = directory / "bin" / "mtaq"
        program.parent.mkdir()
        program.write_text(f'#!/bin/sh\nexec {sys.executable} -m mtaq --config {self.configuration} "$@"\n')
        program.chmod(0o755)
        self.relay = Program(directory, "relay", "run", "--config", str(self.configuration))

    def localize(self, text: str) -> str:
        """Replace the recipe's directories with temporary ones, and its source IPs with loopback IPs."""
        text = text.replace("/var/lib/mtaq", f"{self.directory}/lib").replace("/var/log/mtaq", f"{self.directory}/log")
        return re.sub(r"\b192\.0\.2\.(\d+)\b", r"127.0.0.\1", text)

    def run(self, script: str) -> str:
        """Run a recipe's shell commands against this relay, and return their output."""
        paths = f"{self.directory}/bin:{os.environ['PATH']}"
        result = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", self.localize(script)],
            capture_output=True,
            text=True,
            check=False,
            cwd=ROOT,
            env=os.environ | {"PATH": paths},
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def __enter__(self) -> RecipeRelay:
        output = self.run("mtaq config check 2>&1")
        assert "the configuration is valid" in output
        assert "smtp-range" not in output
        self.relay.start()
        wait_until(self.is_listening, f"the relay to listen: {self.relay.log}")
        return self

    def __exit__(self, *_: object) -> None:
        self.relay.cleanup()

    def is_listening(self) -> bool:
        assert self.relay.process is not None
        assert self.relay.process.poll() is None, self.relay.log.read_text()[-4000:]
        try:
            smtplib.SMTP("127.0.0.1", self.port, timeout=30).close()
        except OSError:
            return False
        return True


@pytest.fixture
def sink(tmp_path: Path) -> Iterator[Sink]:
    sink = Sink(tmp_path)
    sink.start()
    yield sink
    sink.cleanup()


def to_sink(sink: Sink) -> dict[str, Any]:
    return {"smtp_sink_address": "127.0.0.1", "smtp_sink_port": sink.port}


def test_web_application_recipe_posts_local_mail_and_rejects_other_domains(tmp_path: Path) -> None:
    title = "Inbound mail to a web application"
    posted: list[tuple[str, bytes]] = []

    class Service(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            posted.append((self.path, self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(302 if len(posted) == 1 else 200)  # a redirect must not count as success
            self.send_header("Location", "/login")
            self.end_headers()

        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Service) as server, RecipeRelay(tmp_path, title) as recipe:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        recipe.run(blocks(title, "sh")[0])
        (script,) = blocks(title, "python")
        (tmp_path / "to_web.py").write_text(script.replace("127.0.0.1:8000", f"127.0.0.1:{server.server_port}"))
        _, *arguments = blocks(title, "sh")[1].replace("/etc/mtaq", str(tmp_path)).split()
        consumer = subprocess.Popen([tmp_path / "bin" / "mtaq", *arguments], cwd=ROOT)
        try:
            wait_until(lambda: is_accepted(recipe.port, "orders@app.example.com"), "the local address to be known")
            assert not is_accepted(recipe.port, "orders@example.net")
            wait_until(lambda: len(posted) > 1, "the service to get it")
        finally:
            consumer.terminate()
            assert consumer.wait(60) == 0
            server.shutdown()
    assert "to=orders%40app.example.com" in posted[1][0]
    assert posted[1][1].endswith(b"Subject: hello\r\n\r\nhello\r\n")


def is_accepted(port: int, recipient: str) -> bool:
    with untrusted_client(port) as client:
        try:
            client.sendmail("a@example.org", recipient, "Subject: hello\r\n\r\nhello\r\n")
        except smtplib.SMTPRecipientsRefused:
            return False
    return True


def test_office_relay_recipe_authenticates_to_smarthost(tmp_path: Path) -> None:
    title = "Office relay with a smarthost"
    sink = Sink(tmp_path, "--rule", "certificate: good", "--rule", "login: office@example.com:secret")
    sink.start()
    try:
        changes = {"smarthost": "127.0.0.1", "smarthost_port": sink.port, "smarthost_security": "required"}
        with RecipeRelay(tmp_path, title, **changes) as recipe:
            recipe.run(blocks(title, "sh")[0])
            wait_until(sink.notes, "the smarthost to get it")
    finally:
        sink.cleanup()
    assert sink.notes()[0]["user"] == "office@example.com"


def test_newsletter_recipe_sends_from_pool_ip_under_warm_up(tmp_path: Path, sink: Sink) -> None:
    title = "Newsletter with IP warm-up"
    with RecipeRelay(tmp_path, title, **to_sink(sink)) as recipe:
        recipe.run(blocks(title, "sh")[0])
        wait_until(sink.notes, "the newsletter to arrive")
        assert "50" in recipe.run("mtaq warm-up list")
    assert re.search(r"127\.0\.0\.1[1-4]\b", str(sink.notes()[0]))
    assert b"X-MQ-Pool" not in sink.contents()[0]


@pytest.mark.rabbitmq
def test_existing_rabbitmq_recipe_relays_through_its_own_vhost(
    tmp_path: Path, sink: Sink, rabbitmq: RabbitNode
) -> None:
    title = "Existing RabbitMQ in Docker"
    commands = [line.split(" rabbitmqctl ")[1].replace("'", "").split() for line in blocks(title, "sh")[0].splitlines()]
    (text,) = blocks(title, "yaml")
    (tmp_path / "compose.yml").write_text(text)
    environment = compose.load(tmp_path / "compose.yml")["services"]["mtaq"]["environment"]
    checked = subprocess.run(
        [sys.executable, "-m", "mtaq", "config", "check"], env=os.environ | environment, check=False
    )
    assert checked.returncode == 0
    address = f"amqp://mtaq:secret@127.0.0.1:{rabbitmq.port}/mail"
    try:
        for command in commands:
            rabbitmq.ctl(*command)
        with RecipeRelay(tmp_path, title, rabbitmq_address=address, **to_sink(sink)) as recipe:
            recipe.run("printf 'Subject: hello\\n\\nhello\\n' | mtaq send you@example.org")
            wait_until(sink.notes, "the message to arrive")
    finally:
        rabbitmq.ctl("delete_vhost", "mail")
        rabbitmq.ctl("delete_user", "mtaq")


def test_mailerq_migration_recipe_delivers_mail(tmp_path: Path, sink: Sink) -> None:
    title = "Migrating from MailerQ"
    with RecipeRelay(tmp_path, title, rabbitmq_address=f"embedded://{tmp_path}/queue", **to_sink(sink)) as recipe:
        recipe.run(blocks(title, "sh")[0])
        wait_until(sink.notes, "the message to arrive")


def test_missing_message_recipe_finds_trace_by_recipient(tmp_path: Path, sink: Sink) -> None:
    with RecipeRelay(tmp_path, "Newsletter with IP warm-up", **to_sink(sink)) as recipe:
        recipe.run("printf 'Subject: hello\\n\\nhello\\n' | mtaq send you@example.org")
        wait_until(lambda: "delivery.delivered" in recipe.log.read_text(), "the delivery to be in the log")
        assert "Delivered on the first attempt" in recipe.run(blocks("Finding a missing message", "sh")[0])


@pytest.fixture
def provider(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ProviderSink]:
    """A local submission service, whose CA the relay trusts."""
    with TokenServer() as tokens, ProviderSink(tokens) as sink:
        sink.ca.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        yield sink


def submit(port: int, sender: str, *recipients: str) -> None:
    """Submit a different message for each recipient."""
    for start in range(0, len(recipients), 50):
        with smtplib.SMTP("127.0.0.1", port, timeout=60) as client:
            for recipient in recipients[start : start + 50]:
                client.sendmail(sender, recipient, f"From: Ada <{sender}>\r\nTo: {recipient}\r\n\r\nhello\r\n")


async def diagnose(recipe: RecipeRelay) -> list[Any]:
    settings = load(path=str(recipe.configuration), environ={}, overrides=())
    return [finding async for finding in check_routes(settings, {})]


def test_microsoft_365_recipe_bounces_nothing_under_provider_limits(tmp_path: Path, provider: ProviderSink) -> None:
    """The limits run 200 times faster than real time, and the quota runs out halfway."""
    count, speedup = 500 if LONG else 60, 200
    provider.sender, provider.max_concurrent, provider.quota = "office@example.com", 3, count // 2
    provider.max_per_minute, provider.minute_s = 30, 60 / speedup
    changes = {"smarthost": provider.address, "smarthost_oauth2_token_url": provider.tokens.url, "retry_interval": 2}
    recipients = [f"user{number}@example.org" for number in range(count)]
    with RecipeRelay(tmp_path, "Microsoft 365", **changes) as recipe:
        recipe.run(f"mtaq throttle add --site 127.0.0.1 --messages {30 * speedup}")
        submit(recipe.port, "scanner@lan.example", *recipients)
        wait_until(lambda: "delivery.route_paused" in recipe.log.read_text(), "the quota to pause the route")
        assert len(provider.mail) == count // 2
        provider.quota = count
        wait_until(lambda: len(provider.mail) >= count, "all messages to arrive")
        assert [finding.severity for finding in asyncio.run(diagnose(recipe))] == [OK]
        provider.tokens.client_secret = "rotated"
        assert [finding.severity for finding in asyncio.run(diagnose(recipe))] == [ERROR]
    assert sorted(recipient for mail in provider.mail for recipient in mail.recipients) == sorted(recipients)
    assert provider.rejections["concurrency"] == provider.rejections["sender"] == 0
    assert email.message_from_bytes(provider.mail[0].content)["Reply-To"] == "Ada <scanner@lan.example>"
    assert provider.tokens.requests[0]["scope"] == "https://outlook.office365.com/.default"
    log = recipe.log.read_text()
    assert "delivery.failed" not in log
    assert not any(secret in log for secret in ("my-client-secret", *provider.tokens.issued))


def test_gmail_recipe_authenticates_with_oauth2_refresh_token(tmp_path: Path, provider: ProviderSink) -> None:
    changes = {"smarthost": provider.address, "smarthost_oauth2_token_url": provider.tokens.url}
    with RecipeRelay(tmp_path, "Gmail", **changes) as recipe:
        submit(recipe.port, "scanner@lan.example", "you@example.org")
        (mail,) = wait_until(lambda: provider.mail, "the message to arrive")
    assert (mail.user, mail.sender) == ("office@example.com", "office@example.com")
    assert [request["grant_type"] for request in provider.tokens.requests] == ["refresh_token"]


def test_ses_recipe_keeps_sender_and_uses_verified_sender_for_bounces(tmp_path: Path, provider: ProviderSink) -> None:
    provider.passwords["my-smtp-user"] = "my-smtp-password"
    recipe = RecipeRelay(tmp_path, "Amazon SES", smarthost=provider.address)
    recipe.run(blocks("Amazon SES", "sh")[0].replace("email-smtp.eu-west-1.amazonaws.com", provider.address))
    with recipe:
        submit(recipe.port, "ada@example.com", "you@example.org", "unknown@example.org")
        wait_until(lambda: len(provider.mail) == 2, "the message and the bounce to arrive")
    assert {(mail.sender, *mail.recipients) for mail in provider.mail} == {
        ("ada@example.com", "you@example.org"),
        ("postmaster@example.com", "ada@example.com"),
    }


def test_per_sender_smarthost_recipe_pauses_only_route_with_bad_password(
    tmp_path: Path, provider: ProviderSink
) -> None:
    """The two routes share a host. Mail flows again once the password is corrected."""
    title = "A smarthost per sender"
    provider.passwords |= {"shop": "shop-password", "billing": "billing-password"}
    script = blocks(title, "sh")[0].replace("smtp.example.net:587", provider.address)
    recipe = RecipeRelay(tmp_path, title, smtp_hostname="relay.test")
    recipe.run(script.replace("billing-password", "expired"))
    config = f"--config={recipe.configuration}"
    with recipe:
        submit(recipe.port, "billing@shop.example", "first@example.org")
        wait_until(lambda: "535" in run_cli("pause", "list", config).stdout, "the route to be paused")
        submit(recipe.port, "billing@shop.example", "second@example.org")
        submit(recipe.port, "orders@shop.example", "third@example.org")
        wait_until(lambda: provider.mail, "the other route to deliver")
        assert run_cli("resume", "--route=billing", config).returncode == 0
        wait_until(lambda: recipe.log.read_text().count("delivery.route_paused") == 2, "the probe to be rejected")
        wait_until(lambda: "535" in run_cli("pause", "list", config).stdout, "the route to be paused again")
        submit(recipe.port, "billing@shop.example", "fourth@example.org")
        recipe.run(script)
        wait_until(lambda: len(provider.mail) == 2, "the held message to arrive")
    assert [(mail.user, *mail.recipients) for mail in provider.mail] == [
        ("shop", "third@example.org"),
        ("billing", "fourth@example.org"),
    ]
    assert provider.rejections["login"] == 2


def test_ipv4_only_recipe_ignores_ipv6_address_of_destination(tmp_path: Path) -> None:
    port = free_port()
    sink = Sink(tmp_path, "--listen", f"[::1]:{port}")
    sink.start()
    try:
        recipe = RecipeRelay(tmp_path, "IPv4-only delivery")
        recipe.run(f"mtaq dns-override add example.org '[::1]:{port}' 127.0.0.1:{sink.port}")
        with recipe:
            submit(recipe.port, "ada@example.com", "you@example.org")
            wait_until(sink.notes, "the message to arrive")
    finally:
        sink.cleanup()
    assert sink.notes()[0]["local-ip"] == "127.0.0.1"
