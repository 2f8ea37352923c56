"""``mtaq alert test`` and ``alert-url``, against local webhooks and a local SMTP server."""

from __future__ import annotations

import base64
import email
import email.policy
import json
from collections.abc import Iterator
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from mtaq.admin.alerts import sending
from mtaq.config.alerts import parse_alert_urls
from tests.support.cli import run_cli
from tests.support.instance import Sink, free_port
from tests.support.webhook import Webhook

SECRET = "s3cr3t"
REPLY = "550 <!channel> <b>x</b> [pay](https://example.com) @everyone \x1b[31m for bob@example.com"


@pytest.fixture
def webhook() -> Iterator[Webhook]:
    with Webhook() as server:
        yield server


def run(directory: Path, urls: str, *arguments: str) -> CompletedProcess[str]:
    """Run a command with ``alert-url`` in a file, and check that it does not reveal the value."""
    (directory / "url").write_text(f"{urls}\n")
    options = [f"--data-directory={directory}", f"--run-directory={directory}", "--server-id=relay1"]
    result = run_cli(*arguments, *options, environment={"MTAQ_ALERT_URL_FILE": str(directory / "url")})
    assert SECRET not in result.stdout + result.stderr
    return result


def test_test_alert_reaches_plain_webhook_apprise_url_and_mailbox(tmp_path: Path, webhook: Webhook) -> None:
    sink = Sink(tmp_path)
    sink.start()
    try:
        plain_url = webhook.url.replace("//", f"//ann:{SECRET}%40@") + "/?format=x&sig=a%2Fb"
        mail_url = f"mailto://127.0.0.1:{sink.port}?from=mtaq@example.org&to=ann@example.org,bob@example.org"
        result = run(tmp_path, f"{plain_url}, {webhook.url.replace('http', 'json')} {mail_url}", "alert", "test")
        assert result.returncode == 0, result.stdout
        subjects = [email.message_from_bytes(each, policy=email.policy.default)["Subject"] for each in sink.contents()]
    finally:
        sink.cleanup()
    plain, native = webhook.payloads
    assert plain["path"] == "/hooks/s3cr3t-t0ken/?format=x&sig=a%2Fb"
    assert base64.b64decode(plain["authorization"].split()[1]).decode() == f"ann:{SECRET}@"
    assert subjects == [plain["title"], native["title"]]
    assert "relay1" in plain["title"]


@pytest.mark.parametrize("status", [404, 302])
def test_test_alert_fails_if_any_target_does(tmp_path: Path, webhook: Webhook, status: int) -> None:
    with Webhook() as failing:
        failing.status = status
        urls = f"{failing.url} http://127.0.0.1:{free_port()}/{SECRET} nosuch://{SECRET} {webhook.url}"
        result = run(tmp_path, urls, "alert", "test", "--json")
    rows = json.loads(result.stdout)
    assert (result.returncode, [row["sent"] for row in rows]) == (1, [False, False, False, True])
    assert str(status) in rows[0]["error"]
    assert len({row["error"] for row in rows}) == 4


def test_missing_or_invalid_alert_url_is_a_configuration_error(tmp_path: Path, webhook: Webhook) -> None:
    assert run(tmp_path, "", "alert", "test").returncode == 78
    for url in (f"example.com/{SECRET}", f"nosuch://{SECRET}", f"https://[{SECRET}"):
        result = run(tmp_path, url, "config", "check")
        assert (result.returncode, "alert-url" in result.stderr) == (78, True)
    for command in ("check", "show"):
        assert run(tmp_path, webhook.url, "config", command).returncode == 0
    assert webhook.attempts == 0


def test_urls_may_contain_commas_and_spaces() -> None:
    urls = ("mailtos://a.test?to=a@a.test,b@a.test&from=The Relay", "slack://a/b/c/#ops")
    assert parse_alert_urls(f"{urls[0]} , {urls[1]},{urls[0]},") == urls


async def test_quoted_reply_is_not_markup(webhook: Webhook) -> None:
    assert await sending.send_notification(webhook.url, "error", f"{REPLY}\r\nBcc: x", REPLY) == ""
    [payload] = webhook.payloads
    for text in (payload["title"], payload["message"]):
        assert not [markup for markup in ("<", ">", "](", "@everyone", "\x1b", "\n") if markup in text]
        assert "bob@example.com" in text


async def test_hanging_target_times_out(webhook: Webhook, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sending, "TIMEOUT_S", 2)
    webhook.status = None
    assert "2 s" in await sending.send_notification(webhook.url, "error", "title", "body")
