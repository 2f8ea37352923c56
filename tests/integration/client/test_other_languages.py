"""Failures, content edits and broker addresses in the Node.js and PHP example consumers."""

import asyncio
import base64
import contextlib
import json
import re
import ssl
from urllib.parse import urlsplit

import pytest
import trustme

from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.broker.retry_queues import RetryQueues, find_retry_queues
from mtaq.model.queue_message import INBOX_TYPE, QueueMessage, QueueSpec
from mtaq.model.script_decision import ScriptDecision, find_decision
from tests.integration.client.test_consumer_contract import api  # noqa: F401  # a fixture
from tests.support.instance import free_port
from tests.support.queues import Inbox
from tests.support.script_queues import EXAMPLE_CONSUMERS, mail, start_example_consumer
from tests.support.waiting import MAX_WAIT_S, until

pytestmark = [
    pytest.mark.rabbitmq,
    pytest.mark.parametrize(
        "program",
        [
            pytest.param("node", marks=pytest.mark.peers("node", "npm")),
            pytest.param("php", marks=pytest.mark.peers("php")),
        ],
    ),
]

#: The start of a ``handle`` function that does what the message's ``do`` property says.
HANDLERS = {
    "node": r"""
        if (message.do === "fail" && !require("node:fs").existsSync(process.env.FIXED)) {
          message.recipient = "edited@example.net";
          throw new TypeError("cannot reach sql://ann:s3cret@db/shop");
        }
        if (message.do === "crash") process.exit(3);
        if (message.do === "hold") decide(message, "hold", "Needs approval");
        if (message.do === "grow") message.padding = "x".repeat(129 << 20);
        if (message.do === "footer") await editContent(message, (content) => content + "5 € 📧\r\n");
        if (message.do === "header") await editContent(message, (content) => "X-Seen: yes\r\n" + content);
        return;
    """,
    "php": r"""
        $do = $message->do ?? "";
        if ($do === "fail" && !file_exists(getenv("FIXED"))) {
            $message->recipient = "edited@example.net";
            throw new TypeError("cannot reach sql://ann:s3cret@db/shop");
        }
        if ($do === "crash") exit(3);
        if ($do === "hold") decide($message, "hold", "Needs approval");
        if ($do === "grow") $message->padding = str_repeat("x", 129 << 20);
        if ($do === "footer") edit_content($message, fn($content) => $content . "5 € 📧\r\n");
        if ($do === "header") edit_content($message, fn($content) => "X-Seen: yes\r\n" . $content);
        return;
    """,
}


class Setup:
    """A virtual host with mtaq's queues, and a consumer with the ``handle`` function above."""

    def __init__(self, program, address, directory):
        self.program, self.address = program, address
        self.broker = open_broker(BrokerOptions(addresses=parse_addresses(address)))
        self.path, self.fixed, self.log = (directory / name for name in (EXAMPLE_CONSUMERS[program].name, "ok", "log"))
        source = EXAMPLE_CONSUMERS[program].read_text()
        self.path.write_text(re.sub(r"function handle\(.*\s*\{", lambda match: match[0] + HANDLERS[program], source))
        self.published = Inbox(ack=True)
        self.process = None

    def start(self, address=None, **environment):
        with self.log.open("ab") as log:
            self.process = start_example_consumer(
                self.program, address or self.address, path=self.path, stderr=log, FIXED=str(self.fixed), **environment
            )

    async def wait_for_exit(self):
        await until(lambda: self.process.poll() is not None)
        return self.process.returncode

    async def put(self, id, document, headers=None):
        body = json.dumps(document).encode()
        message = QueueMessage(body=body, type=INBOX_TYPE, publish_id=id, headers=headers or {})
        await self.broker.publish("inbox", message, timeout_s=MAX_WAIT_S)

    async def results(self, count):
        """Wait for *count* messages in the outbox and the dead-letter queue, and return them by ID."""
        await until(lambda: len(self.published.messages) >= count or self.process.poll() is not None)
        assert len(self.published.messages) == count, self.log.read_text()
        return {message.publish_id: message for message in self.published.messages}


@pytest.fixture
async def setup(program, rabbitmq, tmp_path):
    with rabbitmq.temporary_vhost() as node:
        setup = Setup(program, node.address, tmp_path)
        await setup.broker.start()
        try:
            await setup.broker.declare([QueueSpec(name=name) for name in ("inbox", "outbox", "dead")])
            await setup.broker.register_queues(())
            for queue in ("outbox", "dead"):
                setup.broker.consume(queue, prefetch=100, on_message=setup.published)
            yield setup
        finally:
            if setup.process is not None:
                setup.process.kill()
                setup.process.wait()
            await setup.broker.close()


@contextlib.asynccontextmanager
async def proxy(address, context=None):
    """Yield the port of a proxy for the broker, and an event that silences the proxy."""
    silenced, writers = asyncio.Event(), []

    async def pump(reader, writer):
        writers.append(writer)
        with contextlib.suppress(OSError):
            while data := await reader.read(65536):
                if not silenced.is_set():
                    writer.write(data)

    async def serve(reader, writer):
        node_reader, node_writer = await asyncio.open_connection("127.0.0.1", urlsplit(address).port)
        await asyncio.gather(pump(reader, node_writer), pump(node_reader, writer))

    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
    try:
        yield server.sockets[0].getsockname()[1], silenced
    finally:
        server.close()
        for writer in writers:
            writer.transport.abort()


async def test_failing_messages_wait_in_the_retry_queues_until_they_succeed_or_expire(setup):
    for number in range(25):
        await setup.put(f"failing-{number}", mail(number, do="fail"))
    await setup.put("old", mail(97, do="fail"), {"tries": 20, "failing-since": 1000})
    await setup.put("patient", mail(98, do="fail"), {"tries": 10, "traceparent": "00-a-01"})
    await setup.put("good", mail(99))
    setup.start()
    results = await setup.results(2)
    assert json.loads(results["good"].body) == mail(99)
    decision = find_decision(results["old"].body)
    assert (decision.action, decision.status, "s3cret" in decision.reason) == ("reject", "5.4.7", False)
    assert json.loads(results["old"].body)["recipient"] == "bob@example.net"

    retry_queues = RetryQueues("inbox", is_embedded=False)
    await setup.broker.declare(retry_queues.list_specs("dead"))  # fails unless the arguments are the same
    waiting = Inbox(ack=True)
    setup.broker.consume("inbox.retry.300s", prefetch=1, on_message=waiting)
    [patient] = await waiting.wait(1)
    assert json.loads(patient.body) == mail(98, do="fail")
    assert (patient.publish_id, patient.headers["tries"], patient.headers["traceparent"]) == ("patient", 11, "00-a-01")
    assert patient.headers["failure"] == "TypeError: cannot reach sql://ann:***@db/shop"
    assert patient.headers["failing-since"] > 10**12
    assert find_retry_queues(await setup.broker.list_queues(), is_embedded=False) == [retry_queues]

    setup.fixed.touch()
    results = await setup.results(27)
    for number in range(25):
        result = results[f"failing-{number}"]
        assert (result.queue, json.loads(result.body), result.headers) == ("outbox", mail(number, do="fail"), {})


async def test_message_that_kills_the_script_or_outgrows_the_broker_blocks_no_other(setup):
    await setup.put("crash", mail(1, do="crash"), {"tries": 10})
    await setup.put("good", mail(2))

    def has_published(*ids):
        if setup.process is None or setup.process.poll() is not None:
            assert setup.process is None or setup.process.returncode == 3, setup.log.read_text()
            setup.start()  # as Docker would
        return {message.publish_id for message in setup.published.messages} >= set(ids)

    await until(lambda: has_published("good") and "stopped repeatedly" in setup.log.read_text())
    await setup.put("grow", mail(3, do="grow"))
    await setup.put("next", mail(4))
    await until(lambda: has_published("grow", "next"))
    results = {message.publish_id: message for message in setup.published.messages}
    assert {id: message.queue for id, message in results.items()} == {
        "good": "outbox", "grow": "dead", "next": "outbox",
    }  # fmt: skip
    assert json.loads(results["grow"].body) == mail(3, do="grow")
    assert (await setup.broker.depths(["inbox.retry.300s"]))["inbox.retry.300s"].ready


async def test_one_call_edits_content_in_any_form_and_other_properties_survive(setup, api):  # noqa: F811
    edits = {"headers": {"prepend": {"X-Once": "yes"}}}
    legacy = base64.b64encode(b"Subject: x\r\n\r\ncaf\xe9\r\n").decode()
    originals = {
        "stored": api.message | edits,
        "stored-header": api.message,
        "text": mail(1, mime="Subject: x\r\n\r\ncafé\r\n"),
        "legacy": {"recipient": "bob@example.net", "mime-base64": legacy, "key": "the user's own"},
    }
    custom = {"ids": [1234567890123456789, -(2**53) - 1, 1.5], "text": '\\": 12345678901234567/', "constructor": {}}
    for id, original in originals.items():
        await setup.put(id, original | {"do": "header" if id == "stored-header" else "footer"})
    await setup.put("custom", mail(2, **custom))
    await setup.put("held", mail(3, do="hold"))
    setup.start(CONSOLE_URL=api.url, CONSOLE_TOKEN=api.tokens["content"])
    results = await setup.results(6)
    edited = {id: json.loads(results[id].body) for id in originals}
    for id, original in originals.items():
        before, after = (api.request("content", json=each).content for each in (original, edited[id]))
        is_right = after == (b"X-Seen: yes\r\n" + before if id == "stored-header" else before + "5 € 📧\r\n".encode())
        assert is_right, (id, after[:200], after[-50:])
    assert [edited[id].get("key") for id in originals] == [None, api.message["key"], None, "the user's own"]
    assert json.loads(results["custom"].body) == mail(2, **custom)
    assert b"\\/" not in results["custom"].body
    assert find_decision(results["held"].body) == ScriptDecision("hold", "Needs approval")


async def test_consumer_tries_each_node_and_verifies_tls_without_showing_the_password(setup, tmp_path):
    authority, context = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    authority.issue_cert("127.0.0.1").configure_cert(context)
    vhost, down = urlsplit(setup.address).path, f"127.0.0.1:{free_port()}"
    await setup.put("good", mail(1))
    async with proxy(setup.address, context) as (port, _):
        for address in (
            f"amqps://guest:guest@127.0.0.1:{port}{vhost}",  # an unknown CA
            f"amqp://guest:s3cret@{down}/,{setup.address.replace(':guest', ':s3cret')}",
            f"amqp://guest:s3cret/@{down}/",
        ):
            setup.start(address)
            assert await setup.wait_for_exit() == 1
        assert "s3cret" not in setup.log.read_text()
        suffix = f"{vhost}?cafile={tmp_path / 'ca.pem'}"
        setup.start(f"amqps://guest:%67uest@{down}{suffix}, amqps://guest:%67uest@{down};127.0.0.1:{port}{suffix}")
        assert (await setup.results(1))["good"].queue == "outbox"


async def test_consumer_exits_when_its_connection_goes_silent(setup):
    setup.path.write_text(re.sub(r"\b(IDLE_CHECK_S|TIMEOUT_S) = \d+", r"\1 = 10", setup.path.read_text()))
    await setup.put("good", mail(1))
    async with proxy(setup.address) as (port, silenced):
        setup.start(f"amqp://guest:guest@127.0.0.1:{port}{urlsplit(setup.address).path}?heartbeat=5")
        await setup.results(1)
        silenced.set()
        assert await setup.wait_for_exit() == 1


async def test_consumer_that_may_not_declare_retry_queues_moves_failing_mail_to_the_back(setup, rabbitmq):
    vhost = urlsplit(setup.address).path[1:]
    arguments = ", ".join(f'<<"{text}">>' for text in ("guest", vhost, "^$", ".*", ".*", "test"))
    await asyncio.to_thread(rabbitmq.evaluate, f"ok = rabbit_auth_backend_internal:set_permissions({arguments}).")
    for number in range(21):
        await setup.put(f"failing-{number}", mail(number, do="fail"))
    await setup.put("good", mail(99))
    setup.start()
    assert list(await setup.results(1)) == ["good"]
    setup.fixed.touch()
    assert {message.queue for message in (await setup.results(22)).values()} == {"outbox"}


async def test_scanning_a_retry_queue_does_not_make_its_messages_look_like_crashes(setup):
    await setup.broker.declare(RetryQueues("inbox", is_embedded=False).list_specs("dead"))
    message = QueueMessage(body=json.dumps(mail(1)).encode(), type=INBOX_TYPE, publish_id="due", headers={"tries": 10})
    await setup.broker.publish("inbox.retry.5s", message, timeout_s=MAX_WAIT_S)
    for _ in range(3):  # as the health assessment does
        await setup.broker.scan("inbox.retry.5s", lambda _: None, limit=1)
    setup.start()
    await until(lambda: setup.published.messages or "retrying" in setup.log.read_text())
    assert [message.publish_id for message in setup.published.messages] == ["due"]
    assert setup.published.messages[0].queue == "outbox"
