"""The API's content endpoint, and the Node.js and PHP example consumers that use it."""

import asyncio
import base64
import hashlib
import json
import smtplib

import httpx
import pytest

from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.broker.connect import connection
from mtaq.config import load
from mtaq.model.queue_message import INBOX_TYPE, QueueMessage, QueueSpec
from tests.support.cli import run_cli
from tests.support.instance import Relay, free_port, wait_until
from tests.support.queues import Inbox
from tests.support.script_queues import start_example_consumer
from tests.support.waiting import MAX_WAIT_S, until

BODY = (b"caf\xe9 " * 15 + b"\r\n") * 55_000
CONTENT = b"From: ann@example.org\r\nX-MQ-Tag: secret\r\nSubject: Large\r\n\r\n" + BODY


class Api:
    """A relay that stores large content, and the JSON of a 4 MB message in its inbox."""

    def __init__(self, directory):
        port = free_port()
        self.url, self.store = f"http://127.0.0.1:{port}", directory / "store"
        self.relay = Relay(
            directory, f"embedded://{directory}/queue", www_port=port, smtp_threads=1, rabbitmq_inbox="inbox",
            storage_address=f"dir://{self.store}",
        )  # fmt: skip

    def run(self, *arguments):
        return run_cli(*arguments, "--config", str(self.relay.configuration)).stdout

    def receive(self):
        with smtplib.SMTP("127.0.0.1", self.relay.port, timeout=MAX_WAIT_S) as client:
            client.sendmail("ann@example.org", ["bob@example.net"], CONTENT)
        return json.loads(asyncio.run(self.read_inbox()))

    async def read_inbox(self):
        bodies = []
        async with connection(load(path=self.relay.configuration, environ={}, overrides=[])) as broker:
            await broker.scan("inbox", lambda message: bodies.append(message.body))
        return bodies[0]

    def request(self, path, scope="content", **body):
        headers = {"Authorization": f"Bearer {self.tokens[scope]}"}
        method = "POST" if body else "GET"
        return httpx.request(method, f"{self.url}/api/v1/{path}", headers=headers, trust_env=False, timeout=60, **body)

    def is_up(self):
        try:
            return self.request("now", "view").is_success
        except httpx.TransportError:
            return False


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    api = Api(tmp_path_factory.mktemp("contract"))
    try:
        api.relay.start()
        api.relay.wait_ready()
        api.tokens = {
            scope: api.run("token", "make", scope, "--scope", scope).split()[0]
            for scope in ("content", "inject", "view")
        }
        wait_until(api.is_up, "the console")
        api.message = api.receive()
        yield api
    finally:
        api.relay.cleanup()


def test_content_endpoint_returns_stored_message_as_it_would_be_delivered(api):
    assert "key" in api.message
    content = api.request("content", json=api.message | {"headers": {"prepend": {"X-Seen": "yes"}}}).content
    header, _, body = content.partition(b"\r\n\r\n")
    assert body == BODY
    assert header.startswith(b"X-Seen: yes\r\nReceived:")
    assert b"secret" not in header


@pytest.mark.parametrize(
    ("properties", "expected"),
    [
        ({"mime": "Subject: x\n\nhi\n"}, b"Subject: x\r\n\r\nhi\r\n"),
        ({"mime-base64": base64.b64encode(b"Subject: x\r\n\r\n\xe9\r\n").decode()}, b"\r\n\r\n\xe9\r\n"),
        ({"mime": "Subject: x\r\n\r\nHi {$name}\r\n", "data": {"name": "Bob"}}, b"Hi Bob"),
    ],
)
def test_content_endpoint_returns_inline_and_templated_content(api, properties, expected):
    assert expected in api.request("content", json={"recipient": "bob@example.net", **properties}).content


def test_content_token_scope_grants_only_the_content_endpoint(api):
    assert [api.request("content", scope, json=api.message).status_code for scope in ("view", "inject")] == [403, 403]
    assert [api.request(path).status_code for path in ("now", "messages", "queues/inbox")] == [403, 403, 403]
    assert api.request("inject", json=api.message).status_code == 403


def test_content_endpoint_status_distinguishes_bad_request_missing_content_and_store_outage(api):
    assert api.request("content", content=b"[").status_code == 422
    assert api.request("content", json=api.message | {"key": "../mtaq.conf"}).status_code == 422
    assert api.request("content", json={"recipient": "bob@example.net", "key": "missing"}).status_code == 410
    unmounted = api.store.rename(api.store.with_name("unmounted"))
    try:
        assert api.request("content", json=api.message).status_code == 503
    finally:
        unmounted.rename(api.store)


def test_content_endpoint_aborts_response_on_checksum_mismatch(api):
    key = api.message["key"][:-64] + "0" * 64
    with pytest.raises(httpx.RemoteProtocolError):
        api.request("content", json=api.message | {"key": key})


@pytest.mark.rabbitmq
@pytest.mark.parametrize(
    "program",
    [pytest.param("node", marks=pytest.mark.peers("node", "npm")), pytest.param("php", marks=pytest.mark.peers("php"))],
)
async def test_node_and_php_example_consumers_forward_and_dead_letter_correctly(api, rabbitmq, program):
    with rabbitmq.temporary_vhost() as node:
        broker = open_broker(BrokerOptions(addresses=parse_addresses(node.address), encoding="gzip"))
        await broker.start()
        await broker.declare([QueueSpec(name=name) for name in ("inbox", "outbox.urgent", "dead")])
        urgent = {"recipient": "bob@example.net", "mime": "Subject: x\r\n\r\n", "priority": 5, "custom": {}}
        lost = {"recipient": "bob@example.net", "key": "missing"}

        async def publish(document, id):
            headers = {} if id == "urgent" else {"traceparent": f"00-{id}-01", "tries": 1}
            message = QueueMessage(body=json.dumps(document).encode(), type=INBOX_TYPE, publish_id=id, headers=headers)
            await broker.publish("inbox", message, timeout_s=MAX_WAIT_S)

        def start():
            return start_example_consumer(
                program, node.address, CONSOLE_URL=api.url, CONSOLE_TOKEN=api.tokens["content"]
            )

        await publish(api.message, "stored")
        script = start()
        try:
            assert await asyncio.to_thread(script.wait, MAX_WAIT_S) != 0  # there is no outbox
            await broker.declare([QueueSpec(name="outbox")])
            for document, id in ((urgent, "urgent"), (lost, "lost"), ([], "array")):
                await publish(document, id)
            script, published = start(), Inbox(ack=True)
            for queue in ("outbox", "outbox.urgent", "dead"):
                broker.consume(queue, prefetch=10, on_message=published)
            await until(lambda: len(published.messages) == 4)
        finally:
            script.kill()
            script.wait()
            await broker.close()
    by_id = {message.publish_id: message for message in published.messages}
    assert {id: message.queue for id, message in by_id.items()} == {
        "stored": "outbox", "urgent": "outbox.urgent", "lost": "dead", "array": "dead",
    }  # fmt: skip
    digest = hashlib.sha256(api.request("content", json=api.message).content).hexdigest()
    assert json.loads(by_id["stored"].body) == api.message | {"content-sha256": digest}
    assert json.loads(by_id["urgent"].body)["custom"] == {}
    assert (json.loads(by_id["lost"].body), by_id["lost"].headers["queue"]) == (lost, "inbox")
    assert (by_id["stored"].headers, by_id["urgent"].headers) == ({"traceparent": "00-stored-01"}, {})
    assert by_id["lost"].headers["traceparent"] == "00-lost-01"
