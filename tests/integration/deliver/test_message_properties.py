"""The effect of every outbox JSON property, observed at the remote server or in the result queues.

Each property in the schema needs a function with ``@case``. The remote server is ``mtaq sink``, and the queues are in
memory. ``test_x_mq_headers.py`` does the same for ``x-mq-*`` headers.
"""

from __future__ import annotations

import base64
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from reference.forms import Property
from reference.schema import OUTBOX

from mtaq.config.storage import StorageOptions, parse_storage_address
from mtaq.model.times import format_time
from mtaq.net.tls import client_context
from mtaq.rules.types.pool import Pool, PoolMember
from mtaq.rules.types.route import RouteRule
from mtaq.storage.content.directory import prepare_directory
from mtaq.storage.content.store import MessageStore, open_message_store
from mtaq.storage.idempotency.local import IdempotencyKeys
from tests.support.delivery import NAMES, START, DeliveryHarness, network_context, options, outbox_json, set_rules
from tests.support.in_process_sink import InProcessSink, scripted
from tests.support.keys import ed25519_pem, rsa_pem

pytestmark = pytest.mark.compiled


class Harness:
    """A delivery service that sends all mail to one sink."""

    def __init__(self, delivery: DeliveryHarness, sink: InProcessSink) -> None:
        self.delivery = delivery
        self.sink = sink

    async def deliver(self, **properties: Any) -> tuple[dict[str, Any], bytes]:
        """Deliver one message, and return the sink's record of it and its content."""
        message = {**outbox_json(), **{name.replace("_", "-"): value for name, value in properties.items()}}
        assert (
            await self.delivery.deliver({name: value for name, value in message.items() if value is not None}) == "ack"
        )
        return self.sink.notes()[-1], self.sink.contents()[-1]

    async def outcome(self, queue: str, **properties: Any) -> dict[str, Any]:
        """Deliver one message that the sink may reject, and return its last attempt as published to *queue*."""
        with_dashes = {name.replace("_", "-"): value for name, value in properties.items()}
        assert await self.delivery.deliver(outbox_json() | with_dashes) == "ack"
        result: dict[str, Any] = self.delivery.queues.stored[queue][-1].json["results"][-1]
        return result


@asynccontextmanager
async def harness(
    directory: Path, script: str = "", *, store: MessageStore | None = None, storage: StorageOptions | None = None,
    **changes: Any,
) -> AsyncIterator[Harness]:  # fmt: skip
    """Run a sink with *script*, and a delivery service that uses it as its smarthost."""
    async with scripted(directory, script) as sink:
        keys = IdempotencyKeys(directory / "keys")
        defaults = {"smarthost": "127.0.0.1", "smarthost_port": sink.port}
        names = replace(NAMES, dsn="notices", server_id="relay1")
        network = network_context(verified_tls=client_context(verified=True))
        stored = {} if storage is None else {"store": store, "storage": storage}
        async with DeliveryHarness(
            options=options(**defaults, **changes), names=names, keys=keys, network=network, **stored
        ) as delivery:
            yield Harness(delivery, sink)
        await keys.close()


Case = Callable[[Path], Awaitable[None]]
CASES: dict[str, Case] = {}

DEFER = "rcpt: 451 4.2.0 later"
REJECT = "rcpt: 550 5.1.1 no such user"


def case(*names: str) -> Callable[[Case], Case]:
    """Register a function as the test case for these properties."""

    def register(function: Case) -> Case:
        for name in names:
            assert name not in CASES
            CASES[name] = function
        return function

    return register


@case("recipient", "envelope", "mime")
async def _envelope_and_content(directory: Path) -> None:
    async with harness(directory) as scenario:
        note, content = await scenario.deliver(
            recipient="eve@example.net", envelope="joan@example.org", mime="A: b\n\nc\n"
        )
        assert (note["reverse-path"], note["forward-paths"]) == ("joan@example.org", ["eve@example.net"])
        assert content == b"A: b\r\n\r\nc\r\n"
        note, _ = await scenario.deliver(envelope="")
        assert note["reverse-path"] == ""


@case("mime-base64")
async def _content_in_base64(directory: Path) -> None:
    async with harness(directory) as scenario:
        raw = b"Subject: hi\r\n\r\n\xff\xfe\r\n"
        _, content = await scenario.deliver(mime=None, mime_base64=base64.b64encode(raw).decode())
        assert content == raw


@case("key", "mime-header", "mime-header-base64")
async def _content_in_the_store(directory: Path) -> None:
    prepare_directory(directory / "store", directory / "note")
    storage = StorageOptions(storage_address=parse_storage_address(f"dir://{directory / 'store'}"))
    store = open_message_store(storage)
    assert store is not None
    key = str(await store.put(b"Subject: hi\r\n\r\nbody\r\n", header_bytes=15, copies=1))
    async with harness(directory, store=store, storage=storage) as scenario:
        _, content = await scenario.deliver(mime=None, key=key, mime_header="A: b\r\n\r\n")
        assert content == b"A: b\r\n\r\nbody\r\n"
        _, content = await scenario.deliver(
            mime=None, key=key, mime_header_base64=base64.b64encode(b"C: d\r\n\r\n").decode()
        )
        assert content == b"C: d\r\n\r\nbody\r\n"
    await store.close()


@case("message-id")
async def _message_id(directory: Path) -> None:
    async with harness(directory) as scenario:
        await scenario.deliver(message_id="order-1")
        [stored] = scenario.delivery.queues.stored["success"]
        assert (stored.json["message-id"], stored.queue_message.correlation_id) == ("order-1", "order-1")


@case("ips")
async def _source_ips(directory: Path) -> None:
    async with harness(directory, smtp_default_ips=("127.0.0.8",)) as scenario:
        assert (await scenario.deliver(ips=["127.0.0.5"]))[0]["remote-ip"] == "127.0.0.5"
        assert (await scenario.deliver())[0]["remote-ip"] == "127.0.0.8"


@case("connection")
async def _inbound_connection(directory: Path) -> None:
    async with harness(directory, smtp_default_ips=("127.0.0.8",)) as scenario:
        properties = {"ips": ["198.51.100.1"], "connection": {"local-ip": "198.51.100.1"}}
        assert (await scenario.deliver(**properties))[0]["remote-ip"] == "127.0.0.8"


@case("pool")
async def _pool(directory: Path) -> None:
    async with harness(directory) as scenario:
        bulk = Pool(created_at=START, name="bulk", members=(PoolMember("127.0.0.6"),))
        set_rules(scenario.delivery.control, "pools", bulk)
        assert (await scenario.deliver(pool="bulk"))[0]["remote-ip"] == "127.0.0.6"


@case("route")
async def _route(directory: Path) -> None:
    async with harness(directory) as scenario:
        hosts = (f"127.0.0.1:{scenario.sink.port}",)
        news = RouteRule(created_at=START, name="news", hosts=hosts, replace_sender="news@example.org")
        set_rules(scenario.delivery.control, "routes", news)
        assert (await scenario.deliver(route="news"))[0]["reverse-path"] == "news@example.org"


@case("tags")
async def _tags(directory: Path) -> None:
    async with harness(directory) as scenario:
        await scenario.deliver(tags=["spring", "bulk"])
        assert scenario.delivery.queues.stored["success"][0].json["tags"] == ["spring", "bulk"]


@case("nextattempt.time", "delayed")
async def _scheduled_time(directory: Path) -> None:
    async with harness(directory) as scenario:
        later = format_time(START + timedelta(hours=1))
        for properties in ({"nextattempt": {"time": later}}, {"delayed": later}):
            await scenario.delivery.deliver(outbox_json(**properties))
            assert scenario.sink.notes() == []
            [parked] = scenario.delivery.queues.stored.pop("outbox")
            assert parked.delay_s == 3600
        scenario.delivery.clock.forward(3600)
        await scenario.delivery.deliver(parked.queue_message.body, publish_id=parked.queue_message.publish_id)
        assert len(scenario.sink.notes()) == 1


@case("maxdelivertime")
async def _deadline(directory: Path) -> None:
    async with harness(directory, DEFER) as scenario:
        soon = format_time(START + timedelta(seconds=10))
        result = await scenario.outcome("failure", maxdelivertime=soon)
        assert (result["code"], "could not be delivered by" in result["description"]) == (451, True)
        expired = await scenario.outcome("failure", maxdelivertime=format_time(START))
        assert (expired["state"], expired["result"]) == ("process", "timeout")


@case("maxattempts")
async def _max_attempts(directory: Path) -> None:
    async with harness(directory, DEFER) as scenario:
        assert (await scenario.outcome("failure", maxattempts=1))["attempt"] == 1


@case("retries")
async def _retry_intervals(directory: Path) -> None:
    async with harness(directory, DEFER) as scenario:
        await scenario.outcome("retry", retries=[77])
        assert scenario.delivery.queues.stored["outbox"][0].delay_s == 77


@case("seen")
async def _first_seen_time(directory: Path) -> None:
    async with harness(directory) as scenario:
        result = await scenario.outcome("failure", seen=format_time(START - timedelta(days=6)))
        assert (result["state"], result["result"]) == ("process", "timeout")


@case("results")
async def _earlier_results(directory: Path) -> None:
    async with harness(directory) as scenario:
        before = {"attempt": 1, "category": "greylist", "from": "127.0.0.7"}
        note, _ = await scenario.deliver(results=[before], ips=["127.0.0.5", "127.0.0.6", "127.0.0.7"])
        results = scenario.delivery.queues.stored["success"][0].json["results"]
        assert [results[0], results[1]["attempt"], note["remote-ip"]] == [before, 2, "127.0.0.7"]


@case("data", "inlinecss")
async def _template_data(directory: Path) -> None:
    async with harness(directory) as scenario:
        html = "Content-Type: text/html\r\n\r\n<style>p {color: red}</style><p>{$firstname}</p>"
        _, content = await scenario.deliver(mime=html, data={"firstname": "Ada"}, inlinecss=True)
        assert b'<p style="color: red;">Ada</p>' in content


@case("priority")
async def _priority(directory: Path) -> None:
    async with harness(directory) as scenario:
        await scenario.deliver(priority=9)
        assert scenario.delivery.queues.stored["success"][0].json["priority"] == 9


@case("security")
async def _tls_security(directory: Path) -> None:
    async with harness(directory, "certificate: self-signed") as scenario:
        assert (await scenario.deliver(security="optional"))[0]["tls"] is None
        assert (await scenario.deliver(security="required"))[0]["tls"]["version"] == "TLSv1.3"
        assert (await scenario.outcome("retry", security="verified"))["state"] == "starttls"


@case(
    "smarthost.hostname", "smarthost.port", "smarthost.username", "smarthost.password", "smarthost.security"
)  # fmt: skip
async def _smarthost(directory: Path) -> None:
    async with (
        scripted(directory / "other", "certificate: self-signed\nlogin: ada:secret") as other,
        harness(directory) as scenario,
    ):
        smarthost = {"hostname": "127.0.0.1", "port": other.port, "security": "optional"}
        await scenario.delivery.deliver(outbox_json(smarthost=smarthost))
        assert [(note["forward-paths"], note["tls"]) for note in other.notes()] == [(["bob@example.com"], None)]
        login = {"hostname": "127.0.0.1", "port": other.port, "username": "ada", "password": "secret"}
        await scenario.delivery.deliver(outbox_json(smarthost=login))
        assert (other.notes()[1]["user"], other.notes()[1]["tls"] is not None) == ("ada", True)
        assert scenario.delivery.queues.stored["success"][1].json["smarthost"]["password"] == "***"
        assert (await scenario.outcome("retry", smarthost=login | {"password": "wrong"}))["state"] == "auth"
        assert (await scenario.outcome("retry", smarthost=smarthost | {"security": "verified"}))["state"] == "starttls"
        assert scenario.sink.notes() == []


@case("queues.results", "queues.success")
async def _success_queues(directory: Path) -> None:
    async with harness(directory) as scenario:
        await scenario.deliver(queues={"results": "mine", "success": None})
        assert set(scenario.delivery.queues.stored) == {"mine"}


@case("queues.failure", "queues.dsn")
async def _failure_queues(directory: Path) -> None:
    async with harness(directory, REJECT) as scenario:
        await scenario.outcome("mine", queues={"failure": "mine", "results": None, "dsn": "told"})
        assert set(scenario.delivery.queues.stored) == {"mine", "told"}


@case("queues.retry")
async def _retry_queue(directory: Path) -> None:
    async with harness(directory, DEFER) as scenario:
        assert (await scenario.outcome("mine", queues={"retry": "mine"}))["code"] == 451


@case("headers.remove", "headers.replace", "headers.update", "headers.prepend", "headers.append")
async def _header_edits(directory: Path) -> None:
    async with harness(directory) as scenario:
        edits = {
            "remove": "X-Gone", "replace": {"X-Set": "new"}, "update": {"X-There": "updated", "X-Not": "no"},
            "prepend": {"X-First": "1"}, "append": {"X-Last": ["2", "3"]},
        }  # fmt: skip
        mime = "X-Gone: a\r\nX-Set: old\r\nX-There: b\r\n\r\nbody\r\n"
        _, content = await scenario.deliver(mime=mime, headers=edits)
        assert content == (
            b"X-First: 1\r\nX-Set: new\r\nX-There: updated\r\nX-Last: 2\r\nX-Last: 3\r\n\r\nbody\r\n"
        )  # fmt: skip


@case("keepmime")
async def _kept_content(directory: Path) -> None:
    async with harness(directory) as scenario:
        await scenario.deliver(keepmime=True)
        assert scenario.delivery.queues.stored["success"][0].json["mime"] == outbox_json()["mime"]


@case("body")
async def _body_type(directory: Path) -> None:
    async with harness(directory) as scenario:
        note, _ = await scenario.deliver(body="8bitmime")
        assert note["body"] == "8bitmime"
        note, content = await scenario.deliver(body="binarymime", mime="A: b\r\n\r\na\nb\rc\0")
        assert (note["body"], content) == ("binarymime", b"A: b\r\n\r\na\nb\rc\0")


@case("smtputf8")
async def _utf8(directory: Path) -> None:
    async with harness(directory) as scenario:
        header = "Subject: Grüße\r\n\r\nbody\r\n"
        assert [
            (await scenario.deliver(mime=header, smtputf8=requested))[0]["smtputf8"] for requested in (True, False)
        ] == [
            True,
            False,
        ]


@case("requiretls")
async def _require_tls(directory: Path) -> None:
    async with harness(directory) as scenario:
        result = await scenario.outcome("failure", requiretls=True)
        assert (result["state"], result["category"]) == ("starttls", "tls")


@case("dsn.notify", "dsn.ret", "dsn.orcpt", "dsn.envid")
async def _dsn_parameters(directory: Path) -> None:
    requested = {"notify": "SUCCESS,FAILURE", "ret": "FULL", "orcpt": "rfc822;robert@example.com", "envid": "q-1"}
    async with harness(directory) as scenario:
        received = (await scenario.deliver(dsn=requested))[0]["dsn"]
        assert (received["ret"], received["envid"]) == ("FULL", "q-1")
        assert received["recipients"]["bob@example.com"] == {
            "notify": ["SUCCESS", "FAILURE"], "orcpt": "rfc822;robert@example.com",
        }  # fmt: skip
    async with harness(directory, REJECT) as scenario:
        await scenario.outcome("failure", dsn=requested)
        await scenario.outcome("failure", dsn={"notify": "NEVER"})
        [bounce] = scenario.delivery.queues.stored["notices"]
        for text in ("Original-Envelope-Id: q-1", "Original-Recipient: rfc822; robert@example.com", "hello"):
            assert text in bounce.json["mime"]


@case("idempotency-key")
async def _idempotency_key(directory: Path) -> None:
    async with harness(directory) as scenario:
        await scenario.deliver(message_id="one", idempotency_key="k")
        result = await scenario.outcome("failure", message_id="two", idempotency_key="k")
        assert (result["state"], result["result"], len(scenario.sink.notes())) == ("process", "invalid", 1)


@case("idempotency-scope")
async def _idempotency_scope(directory: Path) -> None:
    async with harness(directory) as scenario:
        await scenario.deliver(message_id="one", idempotency_key="k", idempotency_scope="shop")
        await scenario.deliver(message_id="two", idempotency_key="k", idempotency_scope="blog")
        await scenario.outcome("failure", message_id="three", idempotency_key="k", idempotency_scope="shop")
        assert len(scenario.sink.notes()) == 2


@case("mtaq:decision.action", "mtaq:decision.reason", "mtaq:decision.status", "mtaq:notes")
async def _decision(directory: Path) -> None:
    async with harness(directory) as scenario:
        decision = {"action": "reject", "reason": "No such user", "status": "5.1.1"}
        result = await scenario.outcome("failure", **{"mtaq:decision": decision, "mtaq:notes": ["checked"]})
        assert (result["status"], result["description"], result["category"]) == ("5.1.1", "No such user", "policy")
        published = scenario.delivery.queues.stored["failure"][0].json
        assert ("mtaq:decision" in published, published["mtaq:notes"], scenario.sink.notes()) == (
            False,
            ["checked"],
            [],
        )


@case("mtaq:notice")
async def _notice(directory: Path) -> None:
    async with harness(directory) as scenario:
        await scenario.outcome("failure", **{"mtaq:decision": {"action": "reject"}, "mtaq:notice": 2})
        assert scenario.delivery.queues.stored["failure"][0].json["mtaq:notice"] == 2


def signature_tags(content: bytes, name: bytes) -> list[dict[str, str]]:
    """Return the tags of each header called *name*."""
    unfolded = content.partition(b"\r\n\r\n")[0].replace(b"\r\n ", b" ").replace(b"\r\n\t", b" ")
    found = [line.partition(b":")[2].decode() for line in unfolded.split(b"\r\n") if line.startswith(name + b":")]
    return [
        {key.strip(): re.sub(r"\s", "", value) for key, _, value in (tag.partition("=") for tag in text.split(";"))}
        for text in found
    ]


@case(
    "dkim.domain", "dkim.selector", "dkim.key", "dkim.headers", "dkim.expire", "dkim.canonicalization",
    "dkim.protocols", "dkim.oversign",
)  # fmt: skip
async def _signatures(directory: Path) -> None:
    first = {
        "domain": "example.org", "selector": "s1", "key": rsa_pem(), "headers": ["X-Mine"], "expire": 3600,
        "canonicalization": "simple/simple", "oversign": ["subject"],
    }  # fmt: skip
    second = {"domain": "example.net", "selector": "s2", "key": ed25519_pem(), "protocols": ["dkim", "arc"]}
    async with harness(directory) as scenario:
        mime = "From: <ada@example.org>\r\nSubject: hi\r\nX-Mine: yes\r\n\r\nbody\r\n"
        _, content = await scenario.deliver(mime=mime, dkim=[first, second])
        rsa, ed25519 = sorted(signature_tags(content, b"DKIM-Signature"), key=lambda tags: tags["s"])
        assert [(tags["d"], tags["s"], tags["a"]) for tags in (rsa, ed25519)] == [
            ("example.org", "s1", "rsa-sha256"), ("example.net", "s2", "ed25519-sha256"),
        ]  # fmt: skip
        signed = rsa["h"].lower().split(":")
        assert (rsa["c"], "x-mine" in signed, signed.count("subject")) == ("simple/simple", True, 2)
        assert int(rsa["x"]) == int(START.timestamp()) + 3600
        assert [tags["d"] for tags in signature_tags(content, b"ARC-Seal")] == ["example.net"]
        assert "BEGIN" not in str(scenario.delivery.queues.stored["success"][0].json["dkim"])


#: Properties whose members need no case of their own: mtaq writes them, or the templating tests cover them.
OPAQUE = {"mime", "connection", "results"}


def property_names(rows: Sequence[Property], before: str = "") -> Iterator[str]:
    """Yield the dotted name of every property."""
    for row in rows:
        if row.properties and row.name not in OPAQUE:
            yield from property_names(row.properties, f"{row.name}.")
        else:
            yield before + row.name


def test_every_outbox_json_property_has_a_test_case() -> None:
    assert set(CASES) == set(property_names(OUTBOX)) - {"feedback", "list"}  # see test_feedback.py


@pytest.mark.parametrize("function", dict.fromkeys(CASES.values()), ids=lambda function: function.__name__)
async def test_outbox_json_property_affects_delivery_or_results(function: Case, tmp_path: Path) -> None:
    await function(tmp_path)


async def test_unknown_outbox_properties_are_copied_to_the_result(tmp_path: Path) -> None:
    async with harness(tmp_path) as scenario:
        await scenario.deliver(order={"number": 4711})
        assert scenario.delivery.queues.stored["success"][0].json["order"] == {"number": 4711}


@pytest.mark.parametrize("bcc", ["books@example.org", None])
async def test_bcc_in_outbox_message_is_hidden_and_logged(tmp_path: Path, bcc: str | None) -> None:
    async with harness(tmp_path) as scenario:
        _, content = await scenario.deliver(mime={"text": "hi", "bcc": bcc})
        assert b"books@" not in content
        assert ("delivery.bcc_ignored" in [line["event"] for line in scenario.delivery.lines.records]) == bool(bcc)
