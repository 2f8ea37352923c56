"""Rerouting, with one delivery service per host and the test as their broker."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any

import pytest

from mtaq.model.amqp_headers import OWNER_HEADER, PARKED_REASON_HEADER, REDELIVERED_HEADER, REQUEUE_HEADER, SEEN_HEADER
from mtaq.model.queue_message import QueueMessage
from tests.support.delivery import DeliveryHarness, Stored, options, outbox_json
from tests.support.fake_mx import FakeMx, Script

pytestmark = pytest.mark.compiled

#: Any host can bind these, so the MX server would see mail that left from the wrong one.
A, B, C = "127.0.0.11", "127.0.0.12", "127.0.0.13"
UNBINDABLE = "192.0.2.1"


@dataclass
class View:
    """What ``ClusterHosts`` would know on one host. Owners are host numbers."""

    number: int
    owners: dict[str, set[int]]
    is_current: bool = True
    awaited: set[str] = field(default_factory=set)

    def is_local(self, ip: str) -> bool:
        return self.number in self.owners.get(ip, ())

    def has_had_owner(self, ip: str) -> bool:
        return ip in self.owners

    def mark_waiting(self, ip: str) -> None:
        self.awaited.add(ip)

    async def find_owners(self, ip: str) -> set[int]:
        return self.owners.get(ip, set()) - {self.number}

    def start(self, on_message: Callable[..., None]) -> None:
        """The test hands out the messages."""

    async def stop(self) -> None:
        """Nothing was started."""


class AcceptingKeys:
    async def claim(self, digest: bytes, owner_id: str, *, ttl_s: int) -> str:
        return owner_id


@contextlib.asynccontextmanager
async def hosts(mx: FakeMx, *views: View, **changes: Any) -> AsyncIterator[list[DeliveryHarness]]:
    async with mx, contextlib.AsyncExitStack() as stack:
        settings = options(smtp_sink_address="127.0.0.1", smtp_sink_port=mx.port, **changes)
        yield [
            await stack.enter_async_context(DeliveryHarness(options=settings, hosts=view, keys=AcceptingKeys()))
            for view in views
        ]


def take_rerouted(harness: DeliveryHarness) -> tuple[int, QueueMessage] | None:
    for queue, stored in harness.queues.stored.items():
        if ".host." in queue and stored:
            assert stored[0].delay_s == 0
            return int(queue.split(".")[2]), stored.pop().queue_message
    return None


async def follow(harnesses: list[DeliveryHarness], message: dict[str, Any], **properties: Any) -> list[int]:
    """Deliver *message* on host 1 and wherever it is rerouted to; return the hosts in order."""
    path = [1]
    assert await harnesses[0].deliver(message, **properties) == "ack"
    while (hop := take_rerouted(harnesses[path[-1] - 1])) is not None:
        number, copy = hop
        path.append(number)
        assert len(path) < 10, "a loop"
        assert await harnesses[number - 1].deliver(copy.body, publish_id=copy.publish_id, headers=copy.headers) == "ack"
    return path


def parked(harness: DeliveryHarness) -> Stored:
    [stored] = harness.queues.stored["outbox"]
    assert stored.delay_s > 0
    assert not stored.json.get("results")
    return stored


def mapped(ip: str) -> dict[str, Any]:
    return outbox_json(ips=[ip], connection={"local-ip": ip})


async def test_rerouted_copy_is_confirmed_before_ack_and_keeps_identity_and_state() -> None:
    waiting = {
        "parked-until": "2026-01-02T03:04:00Z", "parked-reason": "throttle", "parked-line": "abcd", "parked-source": B,
        SEEN_HEADER.name: "2026-01-01T00:00:00Z", REQUEUE_HEADER.name: True, OWNER_HEADER.name: "key:00:11",
    }  # fmt: skip
    message = outbox_json(ips=[B], idempotency_key="once")
    del message["message-id"]
    async with hosts(FakeMx(), View(1, {B: {2}})) as [harness]:
        consumed = harness.queues.dispatch(message, publish_id="original", headers=waiting)
        consumed.priority = 7
        await consumed.outcome()
    assert harness.history == ["publish outbox.host.2.urgent", "ack"]
    copy = harness.queues.stored["outbox.host.2.urgent"][0].queue_message
    assert (copy.body, copy.publish_id, copy.priority) == (consumed.body, "original", 7)
    assert copy.headers.items() >= (waiting | {REDELIVERED_HEADER.name: True}).items()


@pytest.mark.parametrize("publish_id", ["original", ""])
async def test_host_that_owns_source_ip_makes_first_attempt_and_records_message(publish_id: str) -> None:
    mx, owners = FakeMx(), {B: {2}}
    async with hosts(mx, View(1, owners), View(2, owners)) as harnesses:
        assert await follow(harnesses, mapped(B), publish_id=publish_id) == [1, 2]
    assert [mail.client_ip for mail in mx.mail] == [B]
    assert harnesses[1].result("success")["attempt"] == 1
    assert "ada@example.org" in repr([entry[-1] for entry in harnesses[1].kept])


async def test_source_ip_present_on_several_hosts_is_used_without_rerouting() -> None:
    mx = FakeMx()
    async with hosts(mx, View(1, {A: {1, 2}})) as harnesses:
        assert await follow(harnesses, mapped(A)) == [1]
    assert [mail.client_ip for mail in mx.mail] == [A]


async def test_message_lifetime_starts_before_rerouting() -> None:
    mx, owners = FakeMx(), {B: {2}}
    async with hosts(mx, View(1, owners), View(2, owners), max_delivertime=60) as harnesses:
        harnesses[1].clock.forward(61)
        await follow(harnesses, outbox_json(ips=[B]))
    assert (harnesses[1].result("failure")["status"], mx.mail) == ("5.4.7", [])


async def test_each_ip_is_tried_once_when_the_site_rejects_them_all() -> None:
    mx = FakeMx(Script(replies={"banner": b"554 5.7.1 Your IP is listed by zen.spamhaus.org\r\n"}))
    owners = {A: {1}, B: {2}, C: {3}}
    async with hosts(mx, *(View(number, owners) for number in (1, 2, 3))) as harnesses:
        path = await follow(harnesses, outbox_json(ips=[A, B, C]))
    assert len(mx.dialogs) == 3
    assert harnesses[path[-1] - 1].result("retry")["attempt"] == 1


async def test_mail_does_not_loop_between_hosts_that_disagree_on_who_has_its_source_ip() -> None:
    mx = FakeMx()
    async with hosts(mx, View(1, {B: {2}}), View(2, {B: {1}})) as harnesses:
        assert await follow(harnesses, mapped(B)) == [1, 2, 1]
    assert (parked(harnesses[0]).queue_message.headers[PARKED_REASON_HEADER.name], mx.mail) == ("source-ip", [])


@pytest.mark.parametrize("owners", [set(), {1}], ids=["owner down", "just removed from this host"])
@pytest.mark.parametrize("message", [mapped(UNBINDABLE), outbox_json(ips=[UNBINDABLE])], ids=["mapped", "ips"])
async def test_mail_is_parked_while_known_source_ip_is_unavailable(message: dict[str, Any], owners: set[int]) -> None:
    mx, view = FakeMx(), View(1, {UNBINDABLE: owners})
    async with hosts(mx, view) as [harness]:
        await harness.deliver(message)
    assert (parked(harness).queue_message.headers[PARKED_REASON_HEADER.name], mx.mail) == ("source-ip", [])
    assert view.awaited == {UNBINDABLE}


@pytest.mark.parametrize(("is_current", "queue"), [(True, "failure"), (False, "retry")])
async def test_unknown_ip_bounces_mail_only_if_the_database_is_reachable(is_current: bool, queue: str) -> None:
    async with hosts(FakeMx(), View(1, {}, is_current)) as [harness]:
        await harness.deliver(outbox_json(ips=[UNBINDABLE]))
    assert harness.result(queue)["state"] == "bind"


async def test_unusable_mapped_ip_falls_back_to_a_default_ip_on_another_host() -> None:
    """A mapped IP is the local IP on which the message was received."""
    mx, owners = FakeMx(), {"::1": {2}, A: {1}}
    async with hosts(mx, View(1, owners), View(2, owners), smtp_default_ips=(A,)) as harnesses:
        assert await follow(harnesses, mapped("::1")) == [1, 2, 1]
    assert [mail.client_ip for mail in mx.mail] == [A]


async def test_mail_returns_to_the_outbox_if_the_host_queue_is_gone() -> None:
    async with hosts(FakeMx(), View(1, {B: {2}})) as [harness]:
        harness.queues.missing.add("outbox.host.2")
        await harness.deliver(outbox_json(ips=[B]))
    assert harness.history == ["publish outbox", "ack"]
