"""Sender permissions and quotas in a running relay, over SMTP and the API."""

from __future__ import annotations

import contextlib
import email.policy
import json
import smtplib
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest
import trustme

from mtaq.model.times import utc_now
from mtaq.rules.database import Database
from mtaq.rules.types.sender import SenderPermission
from mtaq.rules.types.token import ApiToken, hash_token
from tests.support.cli import run_cli
from tests.support.instance import Relay, Sink, free_port, wait_until

USERS = ("ada", "free", "limited", "racing")
TOKENS = ("shop", "metered", "free")


class Site:
    """A relay with two SMTP workers, a message store and a console, which delivers to a sink."""

    def __init__(self, relay: Relay, sink: Sink) -> None:
        self.relay, self.sink = relay, sink

    @contextlib.contextmanager
    def session(self, user: str) -> Iterator[smtplib.SMTP]:
        """Connect and authenticate."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with smtplib.SMTP("127.0.0.1", self.relay.port, timeout=60) as client:
            client.starttls(context=context)
            client.login(user, "secret")
            yield client

    def send(self, user: str, headers: str, body: str = "hello") -> int:
        """Send a message from ada@example.com and return the final reply code."""
        with self.session(user) as client:
            assert client.mail("ada@example.com")[0] == client.rcpt("to@example.net")[0] == 250
            return client.data(f"{headers}\n\n{body}\n")[0]

    def inject(self, token: str, message: dict[str, Any], query: str = "") -> int:
        """Post a message to the API and return the HTTP status."""
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.relay.options['www-port']}/api/v1/inject{query}",
            json.dumps({"envelope": "ada@example.com", "recipient": "to@example.net"} | message).encode(),
            {"Content-Type": "application/json", "Authorization": f"Bearer mtaq_{token}"},
        )
        try:
            with urllib.request.urlopen(request, timeout=60) as response:
                return int(response.status)
        except urllib.error.HTTPError as error:
            with error:
                return error.code
        except OSError:
            return 0

    def command(self, *arguments: str) -> Any:
        """Run ``mtaq sender``."""
        return run_cli("sender", *arguments, "--config", str(self.relay.configuration))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Start the relay with its rules in place."""
    directory, now = tmp_path_factory.mktemp("senders"), utc_now()
    pem = directory / "server.pem"
    trustme.CA().issue_cert("relay.test").private_key_and_cert_chain_pem.write_to_path(str(pem))
    sink = Sink(directory)
    relay = Relay(
        directory, f"embedded://{directory / 'queue'}", smtp_threads=2, smtp_certificate=pem, smtp_key=pem,
        smtp_auth="hardcoded://" + ",".join(f"{user}:secret" for user in USERS), rabbitmq_inbox="outbox",
        smarthost="127.0.0.1", smarthost_port=sink.port, www_port=free_port(), www_auth="hardcoded://admin:secret",
        storage_address=f"dir://{directory / 'store'}", storage_policy="in", storage_threshold="64KB",
        database_address=f"sqlite://{directory / 'rules.db'}",
    )  # fmt: skip
    relay.write_configuration()
    started = Site(relay, sink)
    added = started.command("add", "--user", "Ada", "--allow", "{user}@example.com", "--allow-property", "security")
    assert added.returncode == 0, added.stderr
    rules = [
        SenderPermission(user="limited", per_hour=3, created_at=now),
        SenderPermission(user="racing", per_day=5, created_at=now),
        SenderPermission(token="shop", allowed_senders=("ada@example.com",), created_at=now),
        SenderPermission(token="metered", per_day=2, created_at=now),
        *(
            ApiToken(name=name, scopes=("inject",), sha256=hash_token(f"mtaq_{name}"), created_at=now)
            for name in TOKENS
        ),
    ]
    with contextlib.closing(Database(str(relay.options["database-address"]))) as database:
        database.put(rules, now=now)
    with contextlib.ExitStack() as stack:
        for program in (sink, relay):
            stack.callback(program.cleanup)
            program.start()
        relay.wait_ready()
        wait_until(lambda: started.inject("free", {"mime": {"text": "x"}}) == 202, "the API to accept mail")
        yield started
        assert relay.events("bug") == []


def test_disallowed_envelope_sender_is_rejected_at_mail_from(site: Site) -> None:
    """The null sender stays allowed, and a user without a rule is unrestricted."""
    with site.session("ada") as client:
        assert client.mail("boss@example.com")[0] == 553
        assert client.mail("")[0] == 250
    assert site.send("free", "From: boss@example.com\nx-mq-envelope: boss@example.com") == 250


@pytest.mark.parametrize(
    ("headers", "code"),
    [
        ("From: Ada <ada@example.com>\nx-mq-tag: news\nx-mq-security: optional", 250),
        ("From: boss@example.com", 550),
        ("Subject: the envelope sender becomes the author", 250),
        ("From: ada@example.com\nx-mq-envelope: boss@example.com", 550),
        ("From: ada@example.com\nx-mq-pool: vip", 550),
        ("From: ada@example.com\nx-mq-route: vip", 550),
        ("From: ada@example.com\nx-mq-ip: 127.0.0.2", 550),
        ("From: ada@example.com\nx-mq-results-queue: other", 550),
    ],
)
@pytest.mark.parametrize("body", ["small", "stored\n" * 100_000], ids=["inline", "stored"])
def test_from_and_x_mq_headers_cannot_bypass_sender_permissions(site: Site, headers: str, code: int, body: str) -> None:
    """Content that is streamed to the message store is checked too."""
    assert site.send("ada", headers, body) == code


def test_from_header_after_huge_header_padding_is_still_rejected(site: Site) -> None:
    """Only the start of a streamed message stays in memory."""
    assert site.send("ada", f"X-Padding: {'x' * 900}\n" * 1000 + "From: boss@example.com") == 550


def test_recipients_over_sender_quota_are_deferred(site: Site) -> None:
    """Abandoned and rejected transactions and duplicate recipients cost nothing."""
    with site.session("limited") as client:
        client.mail("any@example.com")
        client.rcpt("a@example.net")
        client.rset()
        with pytest.raises(smtplib.SMTPDataError):
            client.sendmail("any@example.com", ["a@example.net"], "x-mq-pool: vip\n\nhello\n")
        recipients = [f"{name}@example.net" for name in "abcAd"]
        refused = client.sendmail("any@example.com", recipients, "Subject: quota\n\nhello\n")
        assert {address: (code, text[:5]) for address, (code, text) in refused.items()} == {
            "d@example.net": (450, b"4.7.1")
        }
    usage = json.loads(site.command("usage", "--json").stdout)
    assert {"account": "user limited", "last-hour": 3, "per-hour": 3, "last-day": 3, "per-day": None} in usage


def test_concurrent_sessions_cannot_exceed_the_quota(site: Site) -> None:
    """All sessions pass RCPT before any of them is charged."""
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(site.session("racing")) for _ in range(8)]
        for client in clients:
            client.mail("any@example.com")
            assert client.rcpt("to@example.net")[0] == 250
            assert client.docmd("DATA")[0] == 354
        for client in clients:
            client.send(b"Subject: race\r\n\r\nhello\r\n.\r\n")
        assert sorted(client.getreply()[0] for client in clients) == [250] * 5 + [450] * 3


@pytest.mark.parametrize(
    "message",
    [
        {"envelope": "boss@example.com", "mime": "From: ada@example.com\n\nx"},
        {"mime": "From: boss@example.com\n\nx"},
        {"mime": {"from": "boss@example.com", "text": "x"}},
        {"mime": {"from": "{$who}@example.com", "text": "x"}, "data": {"who": "boss"}},
        {"mime": {"text": "x"}, "headers": {"replace": {"from": "boss@example.com"}}},
        {"mime": {"text": "x"}, "headers": {"prepend": {"From": "boss@example.com"}}},
        {"mime": {"text": "x"}, "pool": "vip"},
        {"key": "uploaded.eml"},
    ],
)
def test_api_token_cannot_bypass_sender_permissions(site: Site, message: dict[str, Any]) -> None:
    """The API checks the message as it will be sent."""
    assert site.inject("shop", message) == 403
    assert site.inject("free", message, "?dry_run=true") == 202


def test_api_template_with_allowed_sender_is_delivered(site: Site) -> None:
    """Checking a message changes neither its From header nor its other header edits."""
    message = {"mime": {"from": "Zoë <{$who}@example.com>", "subject": "pinned", "text": "x"}, "data": {"who": "ada"}}
    message |= {"headers": {"replace": {"X-Kept": "yes"}}}
    assert site.inject("shop", message) == 202
    [content] = wait_until(lambda: [each for each in site.sink.contents() if b"pinned" in each], "the delivery")
    delivered = email.message_from_bytes(content, policy=email.policy.default)
    assert (delivered.get_all("From"), delivered["X-Kept"]) == (["Zoë <ada@example.com>"], "yes")


def test_api_token_over_quota_gets_429(site: Site) -> None:
    """Dry runs are checked but not charged."""
    queries = ("?dry_run=true", "", "", "", "?dry_run=true")
    assert [site.inject("metered", {"mime": {"text": "x"}}, query) for query in queries] == [202, 202, 202, 429, 429]


def test_sender_test_command_reports_permission_by_exit_status_and_add_requires_user_or_token(site: Site) -> None:
    assert site.command("test", "--user", "ada", "ada@example.com").returncode == 0
    assert site.command("test", "--token", "shop", "boss@example.com").returncode == 1
    assert site.command("add", "--per-day", "1").returncode == 64
