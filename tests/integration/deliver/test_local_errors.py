"""A problem on our side defers mail instead of bouncing it, and an undeliverable bounce is kept."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.delivery import NAMES, DeliveryHarness, options, outbox_json
from tests.support.fake_mx import FakeMx, Script

pytestmark = pytest.mark.compiled


@pytest.mark.parametrize(
    ("stage", "reply", "queue"),
    [
        ("MAIL", "530 5.7.0 Authentication required", "retry"),
        ("MAIL", "530 5.7.0 Must issue a STARTTLS command first", "retry"),
        ("MAIL", "550 Unauthenticated senders not allowed", "retry"),
        ("RCPT", "554 5.7.1 <bob@example.com>: Relay access denied", "retry"),
        ("RCPT", "550 Domain has exceeded the max emails per hour", "retry"),
        ("DATA", "550 5.4.5 Daily user sending limit exceeded", "retry"),
        ("DATA", "554 5.2.0 STOREDRV.Submission.Exception:SubmissionQuotaExceededException", "retry"),
        ("DATA", "554 Message rejected: Sending paused for this account", "retry"),
        ("RCPT", "550 5.1.1 <credentials@example.com>: user unknown", "failure"),
        ("RCPT", "552 5.2.2 mailbox over quota", "failure"),
        ("MAIL", "552 5.3.4 Outgoing message size limit exceeded", "failure"),
        ("MAIL", "553 5.7.1 Sender address rejected: not owned by user", "failure"),
    ],
)
async def test_smarthost_account_errors_defer_instead_of_bouncing(stage: str, reply: str, queue: str) -> None:
    """The same reply from the recipient's own MX host is permanent."""
    script = Script(replies={stage: f"{reply}\r\n".encode()})
    async with FakeMx(script) as mx:
        async with DeliveryHarness(options=options(smarthost=mx.ip, smarthost_port=mx.port)) as harness:
            await harness.deliver(outbox_json())
            assert harness.result(queue)["code"] == int(reply[:3])
        async with DeliveryHarness(options=options(delivery_port=mx.port)) as harness:
            harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
            await harness.deliver(outbox_json())
            assert harness.result("failure")["code"] == int(reply[:3])


async def test_unresolvable_smarthost_defers_as_network_error() -> None:
    async with DeliveryHarness(options=options(smarthost="gone.example.net")) as harness:
        await harness.deliver(outbox_json())
        assert harness.result("retry")["category"] == "network"


async def test_mail_received_over_ipv6_is_delivered_to_ipv4_only_host() -> None:
    async with FakeMx() as mx, DeliveryHarness(options=options(smarthost=mx.ip, smarthost_port=mx.port)) as harness:
        await harness.deliver(outbox_json(ips=["::1"], connection={"local-ip": "::1"}))
        assert len(mx.mail) == 1


async def test_undeliverable_bounce_is_dead_lettered_and_can_be_requeued() -> None:
    async with (
        FakeMx() as mx,
        DeliveryHarness(options=options(delivery_port=mx.port), names=replace(NAMES, dsn="dsn")) as harness,
    ):
        await harness.deliver(outbox_json())
        await harness.deliver(outbox_json(envelope=""))
        assert not harness.queues.stored["dead"]
        [bounce] = harness.queues.stored["dsn"]
        await harness.deliver(bounce.json | {"seen": "2001-01-01 00:00:00", "results": [{"attempt": 1}]})
        [dead] = harness.queues.stored["dead"]
        assert dead.json == bounce.json
        assert len(harness.lines.of("outbox.dead")) == 1
        harness.resolver.add("example.org", (10, "mx.example.org", mx.ip))
        await harness.deliver(dead.json)
        assert len(mx.mail) == 1
