"""The scripts in ``mtaq.examples``, on both brokers; most are stopped and restarted partway through."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import hmac
import json
import sqlite3
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import orjson
import pytest

from mtaq.client import ConfigError
from mtaq.examples.webhook import check_url, post, read_key
from tests.support.instance import free_port
from tests.support.queues import Inbox, queue_message
from tests.support.script_queues import PROJECT, ScriptQueues, mail, script_queues
from tests.support.waiting import MAX_WAIT_S, until


@pytest.fixture(params=["embedded", "rabbitmq"])
async def relay(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[ScriptQueues]:
    is_embedded = request.param == "embedded"
    address = f"embedded://{tmp_path / 'queues'}" if is_embedded else request.getfixturevalue("rabbitmq").address
    async with script_queues(address) as queues:
        yield queues


def rows(database: Path, sql: str) -> list[Any]:
    """Return the rows that *sql* selects, or none if the table does not exist yet."""
    with (
        contextlib.closing(sqlite3.connect(database, timeout=MAX_WAIT_S)) as connection,
        contextlib.suppress(sqlite3.OperationalError),
        connection,
    ):
        return connection.execute(sql).fetchall()
    return []


async def test_inbox_to_sqlite_stores_each_message_once_across_restart_and_purges_done_rows(
    relay: ScriptQueues, tmp_path: Path
) -> None:
    database = tmp_path / "mail.db"
    arguments = (str(database), "--inbox", relay.names["inbox"])
    await relay.put("inbox", map(mail, range(200)))
    async with relay.script("inbox_to_sqlite", *arguments):
        await until(lambda: rows(database, "SELECT 1 FROM mtaq_mail"))
    assert rows(database, "SELECT subject, text, recipient FROM mtaq_mail LIMIT 1") == [
        ("0", "body\r\n", "bob@example.net")
    ]
    rows(database, "UPDATE mtaq_mail SET done = 1 WHERE id = 'srv.0'")
    await relay.put("inbox", [mail(0), mail(200)])  # the first as if it had not been acknowledged
    async with relay.script("inbox_to_sqlite", *arguments):
        # RabbitMQ may put the messages that the first run had prefetched behind the new ones.
        await until(lambda: len(rows(database, "SELECT DISTINCT id FROM mtaq_mail WHERE id != 'srv.0'")) == 200)
    assert sorted(rows(database, "SELECT id FROM mtaq_mail")) == sorted((f"srv.{n}",) for n in range(1, 201))
    assert await relay.is_empty("inbox")


async def test_inbox_to_sqlite_with_custom_insert_keeps_mail_until_table_exists_and_decodes_text(
    relay: ScriptQueues, tmp_path: Path
) -> None:
    database = tmp_path / "shop.db"
    insert = "INSERT INTO tickets (title, body) VALUES (:subject, :text)"
    arguments = (str(database), "--inbox", relay.names["inbox"], "--insert", insert)
    unusual_mime = "Subject: =?utf-8?q?Gr=C3=BC=C3=9Fe?=\r\nContent-Type: text/plain; charset=no-such\r\n\r\nhello"
    await relay.put("inbox", [mail(1, mime=unusual_mime)])
    async with relay.script("inbox_to_sqlite", *arguments, status=1) as process:
        await process.wait()
    [message] = await relay.take("inbox", 1)
    assert message.headers == {}
    await relay.put("inbox", [mail(1, mime=unusual_mime, subject="set by X-MQ-Subject")])
    rows(database, "CREATE TABLE tickets (title, body)")
    async with relay.script("inbox_to_sqlite", *arguments):
        await until(lambda: rows(database, "SELECT 1 FROM tickets"))
    assert rows(database, "SELECT * FROM tickets") == [("Grüße", "hello")]
    markup = "Subject: 2\r\nContent-Type: text/html\r\n\r\n<style>p{color:red}</style><p>good &amp; bad</p>"
    await relay.put("inbox", [mail(2, mime=markup)])
    async with relay.script("inbox_to_sqlite", *arguments):
        await until(lambda: rows(database, "SELECT 1 FROM tickets WHERE title = '2'"))
    [(text,)] = rows(database, "SELECT body FROM tickets WHERE title = '2'")
    assert text.strip() == "good & bad"
    assert await relay.is_empty("inbox")


class WebService:
    """An HTTP endpoint that verifies Standard Webhooks signatures and responds with the code that *status* returns."""

    def __init__(self, secret: bytes) -> None:
        self.accepted: list[str] = []
        self.bodies: list[Any] = []
        self.rejected = 0
        self.authorization: str | None = None
        self.status: Callable[[list[dict[str, Any]]], int] = lambda _messages: 200
        service = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                service.authorization = self.headers["Authorization"]
                signed = f"{self.headers['webhook-id']}.{self.headers['webhook-timestamp']}.".encode() + body
                digest = base64.b64encode(hmac.new(secret, signed, hashlib.sha256).digest()).decode()
                service.bodies.append(messages := json.loads(body))
                messages = messages if isinstance(messages, list) else [messages]
                status = service.status(messages) if self.headers["webhook-signature"] == f"v1,{digest}" else 401
                if status == 200:
                    service.accepted += [message["message-id"] for message in messages]
                else:
                    service.rejected += 1
                if status == 0:
                    return  # close without a response
                self.send_response(status)
                self.send_header("Location", "/elsewhere")
                self.end_headers()

            def do_GET(self) -> None:  # where a followed redirect would end up
                self.send_response(200)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server.server_port}/mail?from=mtaq"
        threading.Thread(target=self.server.serve_forever, daemon=True).start()


@pytest.fixture
def service(tmp_path: Path) -> Iterator[WebService]:
    """A web service whose secret is in the file ``key``."""
    secret = b"0123456789abcdef01234567"
    (tmp_path / "key").write_text(f"whsec_{base64.b64encode(secret).decode()}\n")
    service = WebService(secret)
    yield service
    service.server.shutdown()
    service.server.server_close()


@pytest.mark.parametrize(("script", "queue"), [("inbox_to_webhook", "inbox"), ("results_to_webhook", "results")])
async def test_webhook_script_posts_each_message_once_despite_restart_and_server_error(
    relay: ScriptQueues, service: WebService, tmp_path: Path, script: str, queue: str
) -> None:
    arguments = (service.url, "--key", str(tmp_path / "key"), "--queue", relay.names[queue], "--batch", "20")
    requests: list[int] = []

    def status(messages: list[dict[str, Any]]) -> int:
        requests.append(len(messages))
        return 500 if len(requests) == 4 else 200

    service.status = status
    await relay.put(queue, map(mail, range(300)))
    async with relay.script(script, *arguments):
        await until(lambda: service.accepted)
    assert len(service.accepted) < 300
    async with relay.script(script, *arguments):
        await until(lambda: len(service.accepted) >= 300)
    assert sorted(service.accepted) == sorted(f"srv.{n}" for n in range(300))
    assert 1 < max(requests) <= 20
    assert await relay.is_empty(queue)


@pytest.mark.parametrize("relay", ["embedded"], indirect=True)
async def test_parsed_webhook_posts_one_flat_object_per_message(relay, service, tmp_path):
    content = (
        "From: Ann <ann@example.org>\r\nSubject: =?utf-8?q?Gr=C3=BC=C3=9Fe?=\r\n"
        "Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\nContent-Type: text/html\r\n\r\n12<div>34\r\n"
        "--b\r\nContent-Type: image/png; name=a.png\r\nContent-Transfer-Encoding: base64\r\n\r\nAP8=\r\n--b--\r\n"
    )
    await relay.put("inbox", [mail(1, mime=content, connection={"remote-ip": "192.0.2.7"}), mail(2), mail(3)])
    arguments = (service.url, f"--key={tmp_path}/key", f"--queue={relay.names['inbox']}", "--format=parsed")
    async with relay.script("inbox_to_webhook", *arguments):
        await until(lambda: len(service.accepted) == 3)
    assert [body["message-id"] for body in service.bodies] == ["srv.1", "srv.2", "srv.3"]
    assert service.bodies[0].pop("headers")["from"] == "Ann <ann@example.org>"
    assert service.bodies[0] == {
        "message-id": "srv.1",
        "envelope": mail(1)["envelope"],
        "from": "ann@example.org",
        "to": "bob@example.net",
        "subject": "Grüße",
        "body": "12\n34",
        "html": "12<div>34",
        "remoteAddr": "192.0.2.7",
        "attachments": [
            {
                "filename": "a.png",
                "content_type": "image/png",
                "content_id": "",
                "disposition": "attachment",
                "content": "AP8=",
            }
        ],
    }
    assert await relay.is_empty("inbox")


@pytest.mark.parametrize("relay", ["embedded"], indirect=True)
async def test_webhook_outage_dead_letters_nothing_and_all_mail_is_posted_afterwards(relay, service, tmp_path):
    statuses = {f"srv.{number}": status for number, status in enumerate([0, 302, 401, 404, 500, 503])}
    service.status = lambda messages: statuses.pop(messages[0]["message-id"], 200)
    await relay.put("inbox", map(mail, range(6)), tries=4)
    async with relay.script(
        "inbox_to_webhook", service.url, f"--key={tmp_path}/key", f"--queue={relay.names['inbox']}"
    ):
        await until(lambda: len(service.accepted) == 6)
    assert (sorted(service.accepted), service.rejected) == ([f"srv.{number}" for number in range(6)], 6)
    assert await relay.is_empty("dead")


async def test_more_failing_messages_than_the_prefetch_wait_outside_the_queue_of_the_webhook_script(
    relay, service, tmp_path
):
    service.status = lambda messages: 404 if any("gone" in message for message in messages) else 200
    await relay.put("inbox", [mail(number) if number % 20 == 0 else mail(number, gone=1) for number in range(121)])
    async with relay.script(
        "inbox_to_webhook", service.url, f"--key={tmp_path}/key", f"--queue={relay.names['inbox']}"
    ):
        await until(lambda: len(service.accepted) == 7 and service.rejected >= 114)
        await until(lambda: sum(body == [mail(1, gone=1)] for body in service.bodies) >= 2)
    assert sorted(service.accepted) == sorted(f"srv.{number}" for number in range(0, 121, 20))
    assert await relay.is_empty("inbox")


@pytest.mark.parametrize("relay", ["embedded"], indirect=True)
async def test_message_that_hangs_the_webhook_blocks_no_other(relay, service, tmp_path):
    released = threading.Event()
    service.status = lambda messages: 200 if messages != [mail(1)] or released.wait(MAX_WAIT_S) else 500
    await relay.put("inbox", [mail(1), mail(2)])
    async with relay.script(
        "inbox_to_webhook", service.url, f"--key={tmp_path}/key", f"--queue={relay.names['inbox']}"
    ):
        await until(lambda: service.accepted)
        released.set()
    assert (service.accepted, len(service.bodies)) == (["srv.2", "srv.1"], 2)
    assert await relay.is_empty("inbox")


@pytest.mark.parametrize("relay", ["embedded"], indirect=True)
async def test_long_failing_message_is_dead_lettered_only_if_the_webhook_accepts_others(relay, service, tmp_path):
    service.status = lambda messages: 200 if messages == [mail(2)] else 404
    for number in (1, 2, 3):
        message = queue_message(orjson.dumps(mail(number)), headers={"failure": "404", "failing-since": 1000})
        await relay.broker.publish(relay.names["inbox"], message, timeout_s=MAX_WAIT_S)
    async with relay.script(
        "inbox_to_webhook", service.url, f"--key={tmp_path}/key", f"--queue={relay.names['inbox']}"
    ):
        [dead] = await relay.take("dead", 1)
    assert (orjson.loads(dead.body), dead.headers["queue"]) == (mail(3), relay.names["inbox"])
    assert "404" in dead.headers["reason"]


@pytest.mark.parametrize("relay", ["embedded"], indirect=True)
async def test_unreachable_webhook_leaves_mail_in_its_queue_and_logs_the_reason_without_the_password(
    relay, service, tmp_path
):
    (tmp_path / "url").write_text(f"http://ann:s3cret@127.0.0.1:{free_port()}/\n")
    await relay.put("inbox", [mail(1)])
    arguments = (f"--url-file={tmp_path}/url", f"--key={tmp_path}/key", f"--queue={relay.names['inbox']}")
    async with relay.script("inbox_to_webhook", *arguments, stdout=subprocess.PIPE) as process:
        line = await asyncio.wait_for(process.stdout.readline(), MAX_WAIT_S)
    assert (b"refused" in line, b"s3cret" in line) == (True, False)
    [message] = await relay.take("inbox", 1)
    assert (orjson.loads(message.body), message.headers) == (mail(1), {})


def test_credentials_in_webhook_url_are_sent_with_basic_authentication(service, tmp_path):
    assert post(service.url.replace("//", "//m%40il:p%C3%A4%2F:ss@"), read_key(tmp_path / "key"), b"[]") == 200
    assert service.authorization == "Basic " + base64.b64encode("m@il:pä/:ss".encode()).decode()


@pytest.mark.parametrize("url", ["shop.example/s3cret", "http://a:s3cret/@h/", "file:///s3cret", "http://h/s3cret ä"])
def test_invalid_webhook_url_is_rejected_without_being_quoted(url):
    with pytest.raises(ConfigError) as caught:
        check_url(url)
    assert "s3cret" not in str(caught.value)


async def test_webhook_script_waits_for_pending_response_before_stopping(
    relay: ScriptQueues, service: WebService, tmp_path: Path
) -> None:
    requested, released = threading.Event(), threading.Event()

    def status(_messages: list[dict[str, Any]]) -> int:
        requested.set()
        released.wait(MAX_WAIT_S)
        return 200

    service.status = status
    await relay.put("inbox", [mail(1)])
    async with relay.script(
        "inbox_to_webhook", service.url, f"--key={tmp_path}/key", f"--queue={relay.names['inbox']}"
    ) as process:
        await until(requested.is_set)
        process.terminate()
        await asyncio.sleep(0.2)
        released.set()
        await process.wait()
    assert service.accepted == ["srv.1"]
    assert await relay.is_empty("inbox")


@pytest.mark.parametrize("relay", ["embedded"], indirect=True)
async def test_message_rejected_by_webhook_is_dead_lettered_without_blocking_others(
    relay: ScriptQueues, service: WebService, tmp_path: Path
) -> None:
    rejected = {"srv.3", "srv.4"}
    service.status = lambda messages: 400 if rejected & {message["message-id"] for message in messages} else 200
    await relay.put("inbox", map(mail, range(3)))
    await relay.put("inbox", [mail(3)], tries=4)  # start at the last try, because retries are minutes apart
    await relay.put("inbox", map(mail, range(4, 50)))
    async with relay.script(
        "inbox_to_webhook", service.url, f"--key={tmp_path}/key", f"--queue={relay.names['inbox']}"
    ):
        [dead] = await relay.take("dead", 1)
        await until(lambda: len(service.accepted) == 48)
        rejected.clear()
        await until(lambda: "srv.4" in service.accepted)
    assert orjson.loads(dead.body) == mail(3)


def failure(recipient: str, category: str = "bad-mailbox") -> dict[str, Any]:
    last = {"state": "rcptto", "result": "error", "code": 550, "status": "5.1.1", "category": category}
    results = [{"state": "connect", "result": "timeout"}, last]
    return {"envelope": "ada@example.org", "recipient": recipient, "results": results}


async def test_failures_to_suppression_script_suppresses_only_nonexistent_mailboxes(
    relay: ScriptQueues, tmp_path: Path
) -> None:
    config = tmp_path / "mtaq.conf"
    config.write_text(f"data-directory: {tmp_path / 'data'}\nrabbitmq-address: {relay.address}\n")
    command = (sys.executable, "-m", "mtaq", "suppress", "export", "--config", str(config))

    def suppressed() -> list[str]:
        lines = subprocess.run(command, cwd=PROJECT, capture_output=True, text=True, check=True).stdout.splitlines()
        return [line.rpartition(",20")[0].removeprefix("'") for line in lines[1:]]  # the export escapes formulas

    addresses = ["ann@gone.example", "--json@gone.example", "eve@gone.example"]
    others = [failure("*@good.example"), failure("bob@good.example", "policy"), failure("full@good.example", "quota")]
    for last in ({"state": "process", "code": 553}, {"state": "rcptto", "code": 450}):
        others.append({"recipient": "cem@good.example", "results": [last | {"category": "bad-mailbox"}]})
    others.append(failure("forwarded@good.example") | {"connection": {"trusted": False}})
    for text in ("Account disabled", "<member@gone.example>: no such user"):
        others.append(failure("dan@good.example"))
        others[-1]["results"][-1]["description"] = text
    await relay.put("failure", [*others, *map(failure, addresses)])
    arguments = ("--config", str(config), "--queue", relay.names["failure"])
    async with relay.script("failures_to_suppression", *arguments):
        while not await asyncio.to_thread(suppressed):
            pass
    async with relay.script("failures_to_suppression", *arguments):
        while len(await asyncio.to_thread(suppressed)) < len(addresses):
            pass
    assert sorted(suppressed()) == sorted(f"{person},bad-mailbox 5.1.1" for person in addresses)
    assert await relay.is_empty("failure")


AUTOMATED_MAIL = [
    {"envelope": ""},
    {"envelope": "MAILER-DAEMON@example.org"},
    {"envelope": "owner-list@example.org"},
    {"envelope": "list-bounces+bob=example.net@example.org"},
    {"checks": [{"spf": "fail"}]},
    {"checks": [{"spf": "pass"}, {"spam": "spam", "score": 9}]},
    {"mime": "To: list@example.org\r\n\r\n"},
    *(
        {"mime": f"To: bob@example.net\r\n{field}\r\n\r\n"}
        for field in (
            "Auto-Submitted: auto-replied; x=y", "AUTO-SUBMITTED:\r\n auto-generated", "List-Id: <a.example.org>",
            "Precedence: list", "X-Auto-Response-Suppress: DR, OOF", "X-Autoreply: yes",
            "Content-Type: multipart/report; report-type=delivery-status",
        )
    ),
]  # fmt: skip


async def test_autoreply_script_forwards_everything_and_never_answers_automated_mail(
    relay: ScriptQueues, tmp_path: Path
) -> None:
    (tmp_path / "text").write_text("I am away.\n")
    unusual_mime = (
        "to: Bob <BOB@example.net>\r\nAuto-Submitted: no\r\nMessage-ID: <1@a>\r\nSubject: =?utf-8?q?a=0AB:_b?=\r\n\r\n"
    )
    messages = [
        mail(number, **changes)
        for number, changes in enumerate([{"mime": unusual_mime, "recipient": "Bob@example.net"}, *AUTOMATED_MAIL])
    ]
    messages.append(mail(99, recipient="carol@example.net"))
    arguments = ("bob@example.net", str(tmp_path / "text"), "--inbox", relay.names["inbox"], "--outbox")
    forwarded = Inbox(ack=True)
    relay.broker.consume(relay.names["outbox"], prefetch=100, on_message=forwarded)
    await relay.put("inbox", messages)
    for count in (1, len(messages) + 1):
        async with relay.script("autoreply", *arguments, relay.names["outbox"]):
            await forwarded.wait(count)
    assert await relay.is_empty("inbox")
    reply, *others = map(orjson.loads, forwarded.bodies)
    assert sorted(others, key=lambda message: int(message["message-id"][4:])) == messages
    assert reply == {
        "recipient": "ann@example.org",
        "mime": {
            "from": "Bob@example.net",
            "subject": "Auto: a B: b",
            "text": "I am away.\n",
            "headers": {"Auto-Submitted": "auto-replied", "In-Reply-To": "<1@a>", "References": "<1@a>"},
        },
        "idempotency-key": "autoreply bob@example.net",
    }


@pytest.mark.parametrize("relay", ["embedded"], indirect=True)
async def test_missing_stored_content_is_dead_lettered_without_stopping_webhook_script(
    relay: ScriptQueues, service: WebService, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "store").mkdir()
    (tmp_path / "store" / ".mtaq-store").touch()
    monkeypatch.setenv("MTAQ_STORAGE_ADDRESS", f"dir://{tmp_path / 'store'}")
    await relay.put("inbox", [{"recipient": "bob@example.net", "key": "lost.eml"}], tries=4)
    await relay.put("inbox", map(mail, range(3)))
    async with relay.script(
        "inbox_to_webhook", service.url, f"--key={tmp_path}/key", f"--queue={relay.names['inbox']}"
    ):
        await relay.take("dead", 1)
        await until(lambda: len(service.accepted) == 3)
