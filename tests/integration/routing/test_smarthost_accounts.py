"""A smarthost's rejection of the account holds mail instead of bouncing it."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from mtaq.rules.replies import ReplyPattern
from mtaq.rules.types.response import ResponsePattern
from mtaq.rules.types.route import RouteRule
from tests.support.delivery import START, DeliveryHarness, options, outbox_json, set_rules
from tests.support.fake_mx import OK, FakeMx, Script

MANY = 25
UNKNOWN_REPLY = "554 5.7.9000 Subscription lapsed for <{recipient}>, reference Xq{number}b"
ACCOUNT_REPLIES = [
    "554 Access denied: User `arn:aws:iam::1:user/smtp' is not authorized to perform `ses:SendRawEmail' on resource",
    "554 Configuration Set does not exist: Configuration set <marketing> does not exist.",
    "554 Message rejected: Sending paused for this account.",
    "554 5.2.0 STOREDRV.Submission.Exception:OutboundSpamException; WASCL UserAction verdict is not None.",
    "550 5.2.254 Sender throttled due to continuous too many recipients errors.",
    "550 5.7.30 Basic authentication is not supported for Client Submission.",
]


class Smarthost:
    """A delivery service, and a smarthost whose reply to the content can be changed."""

    def __init__(self, harness: DeliveryHarness, mx: FakeMx) -> None:
        self.harness, self.mx, self.count = harness, mx, 0

    def answer(self, reply: str | None) -> None:
        self.mx.scripts[0].replies["content"] = OK["content"] if reply is None else f"{reply}\r\n".encode()

    async def send(
        self, reply: str | None, sender: str = "ada@example.org", recipient: str | None = None, **properties
    ) -> str:
        """Send a new message, and return ``success``, ``failure``, ``retry`` or, if it was not attempted, ``held``."""
        self.count += 1
        recipient = recipient or f"r{self.count}@example.com"
        self.answer(reply and reply.format(recipient=recipient, number=self.count))
        self.harness.queues.stored.clear()
        await self.harness.deliver(
            outbox_json(recipient, envelope=sender, mime=f"Subject: {self.count}\r\n\r\nhi\r\n") | properties
        )
        return next((queue for queue in ("success", "failure", "retry") if self.harness.queues.stored[queue]), "held")

    @property
    def pause_count(self) -> int:
        return len(self.harness.lines.of("delivery.route_paused"))


@asynccontextmanager
async def smarthost(**changes):
    async with FakeMx() as mx, DeliveryHarness(options=options(smarthost=f"127.0.0.1:{mx.port}", **changes)) as harness:
        yield Smarthost(harness, mx)
        assert not harness.lines.of("bug")


@pytest.mark.parametrize("reply", ACCOUNT_REPLIES)
async def test_known_account_level_rejection_pauses_sender_and_then_whole_route(reply: str):
    async with smarthost() as host:
        assert await host.send(reply) == "retry"
        assert host.harness.result("retry")["category"] not in ("bad-mailbox", "bad-domain", "tls")
        assert await host.send(reply, "ADA@example.org") == "held"
        assert await host.send(reply, "bob@example.org") == "retry"
        assert await host.send(reply, "cat@example.org") == "held"
        assert host.pause_count == 2
        host.harness.clock.forward(601)
        assert await host.send(None) == "success"


async def test_paused_sender_uses_fallback_while_other_senders_keep_primary_route():
    async with FakeMx() as backup, smarthost(smarthost_fallback="backup") as host:
        fallback = RouteRule(name="backup", hosts=(f"127.0.0.1:{backup.port}",), created_at=START)
        set_rules(host.harness.control, "routes", fallback)
        assert await host.send(ACCOUNT_REPLIES[0]) == "retry"
        assert [await host.send(None), await host.send(None, "bob@example.org")] == ["success", "success"]
        assert ["ada@" in mail.commands[0] for mail in (*backup.mail, *host.mx.mail)] == [True, False]


@pytest.mark.parametrize(("reply", "expected_queue"), [(ACCOUNT_REPLIES[4], "retry"), ("554 5.7.1 spam", "failure")])
async def test_rejected_multi_recipient_message_is_submitted_to_smarthost_only_once(reply: str, expected_queue: str):
    async with smarthost(delivery_max_recipients=100) as host:
        host.answer(reply)
        messages = [outbox_json(f"r{n}@example.com", message_id=f"test.{'0' * 26}.{n + 2}") for n in range(30)]
        await asyncio.gather(*map(host.harness.deliver, messages))
        assert len(host.harness.queues.stored[expected_queue]) == 30
        assert sum(dialog.count("DATA") for dialog in host.mx.dialogs) == 1


@pytest.mark.parametrize("reply", [UNKNOWN_REPLY, "554 5.7.1 Rejected as spam", "550 Account is disabled"])
@pytest.mark.parametrize("sender_count", [1, MANY])
async def test_unrecognized_rejections_fail_only_the_mail_that_got_them(reply: str, sender_count: int):
    async with FakeMx() as backup, smarthost(smarthost_fallback="backup") as host:
        fallback = RouteRule(name="backup", hosts=(f"127.0.0.1:{backup.port}",), created_at=START)
        set_rules(host.harness.control, "routes", fallback)
        assert {await host.send(reply, f"s{n % sender_count}@example.org") for n in range(MANY)} == {"failure"}
        assert await host.send(None, "s0@example.org") == "success"
        assert (host.pause_count, backup.mail) == (0, [])


async def test_account_errors_do_not_pause_route_that_accepted_mail_in_between():
    async with smarthost() as host:
        for sender in ("ada@example.org", "bob@example.org"):
            assert await host.send(ACCOUNT_REPLIES[3], sender) == "retry"
            assert await host.send(None, "cat@example.org") == "success"


async def test_account_errors_for_untrusted_mail_pause_only_its_senders():
    async with smarthost() as host:
        for number in range(3):
            assert (
                await host.send(ACCOUNT_REPLIES[0], f"s{number}@example.net", connection={"trusted": False}) == "retry"
            )
        assert await host.send(None) == "success"


@pytest.mark.parametrize(
    ("recipient", "echo"),
    [
        ('"sending disabled now"@example.com', '"sending disabled now"@example.com...'),
        ('"sending disabled now"@example.com', "<sending disabled now@example.com>:"),
        ("SubmissionQuotaExceeded@example.com", "SubmissionQuotaExceeded@example.com"),
    ],
)
async def test_recipient_address_echoed_in_reply_cannot_trigger_route_pause(recipient: str, echo: str):
    async with smarthost(smarthost_provider="microsoft365", smarthost_security="optional") as host:
        assert await host.send(f"550 5.1.1 {echo} user unknown", recipient=recipient) == "failure"
        assert not host.pause_count


@pytest.mark.parametrize(
    ("reply", "recipient"),
    [
        ("550 5.1.1 <{recipient}>: user unknown", None),
        ("550 5.2.1 The email account that you tried to reach is disabled", None),
        ("552 5.3.4 message too big", None),
        (UNKNOWN_REPLY, "always@example.com"),
    ],
)
async def test_repeated_recipient_or_message_rejections_bounce_without_pausing_route(reply: str, recipient: str | None):
    async with smarthost() as host:
        assert {await host.send(reply, recipient=recipient) for _ in range(MANY)} == {"failure"}
        assert not host.pause_count


async def test_response_pattern_overrides_automatic_smarthost_pause():
    async with smarthost() as host:
        pattern = ResponsePattern(position=1, reply=ReplyPattern(code="554"), action="fail", created_at=START)
        set_rules(host.harness.control, "response_patterns", pattern)
        assert {await host.send(ACCOUNT_REPLIES[0]) for _ in range(3)} == {"failure"}
        assert not host.pause_count


async def test_repeated_rejections_by_mx_host_never_pause_direct_delivery():
    rejecting = Script(replies={"content": b"554 5.7.1 no\r\n"})
    async with FakeMx(rejecting) as mx, DeliveryHarness(options=options(delivery_port=mx.port)) as harness:
        harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
        for number in range(MANY):
            await harness.deliver(outbox_json(f"r{number}@example.com"))
        assert len(harness.queues.stored["failure"]) == MANY
