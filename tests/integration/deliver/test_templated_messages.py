"""Delivery of templated messages."""

from __future__ import annotations

import email
import email.policy
from typing import Any

import pytest

from tests.integration.deliver.test_deliver import relay
from tests.support.delivery import outbox_json
from tests.support.fake_mx import Script

TEMPLATED: dict[str, Any] = {
    "mime": {"from": "Shop <shop@example.org>", "subject": "Hi {$name}", "text": "Hi {$name}, {$recipient}"},
    "data": {"name": "{$secret}", "secret": "s3cret"},
}
BUSY = Script(replies={"content": (b"451 4.3.0 later\r\n", b"250 2.0.0 ok\r\n")})


@pytest.mark.parametrize("named", [True, False])
async def test_templated_message_renders_identically_on_retry(named):
    """Message-ID and Date stay the same, and data values are never expanded as templates."""
    async with relay(BUSY) as (harness, mx):
        message = outbox_json(**TEMPLATED, keepmime=True, inlinecss=False)
        if not named:
            del message["message-id"]
        assert await harness.deliver(message) == "ack"
        [waiting] = harness.queues.stored["outbox"]
        assert {name: waiting.json[name] for name in TEMPLATED} == TEMPLATED
        [retry] = harness.queues.stored["retry"]
        harness.clock.forward(100_000)
        assert await harness.deliver(waiting.json) == "ack"
        [result] = harness.queues.stored["success"]
        for published in (retry.json, result.json):
            assert published["extracted"]["subject"] == "Hi {$secret}"
            assert published["mime"] == TEMPLATED["mime"]
        [arrived] = [email.message_from_bytes(mail.content, policy=email.policy.default) for mail in mx.mail]
        assert arrived["to"] == "bob@example.com"
        assert arrived.get_content().strip() == "Hi {$secret}, bob@example.com"
        assert result.json["extracted"]["headers"]["message-id"] == retry.json["extracted"]["headers"]["message-id"]
        assert arrived["message-id"] == retry.json["extracted"]["headers"]["message-id"]
        assert arrived["date"] == retry.json["extracted"]["headers"]["date"]


async def test_template_data_and_css_inlining_apply_to_raw_mime():
    mime = "Subject: x\r\nContent-Type: text/html\r\n\r\n<style>p {color: red}</style><p>{$name}</p>\r\n"
    async with relay() as (harness, mx):
        assert await harness.deliver(outbox_json(mime=mime, data={"name": "Ann"}, inlinecss=True)) == "ack"
        assert b'<p style="color: red;">Ann</p>' in mx.mail[0].content


@pytest.mark.parametrize(
    ("properties", "named"),
    [
        ({"mime": {"from": "a@example.org", "text": "Hi {$name}"}, "data": {}}, "name"),
        ({"mime": "Subject: Hi {$name}\r\n\r\n", "data": []}, "name"),
        ({"mime": {"from": "a@example.org"}}, "text"),
        ({"mime": {"from": "a@example.org", "text": "{foreach $a in $l}{foreach $b in $l}{/foreach}{/foreach}"},
          "data": {"l": [0] * 3000}}, "text"),
    ],
)  # fmt: skip
async def test_message_that_cannot_be_rendered_is_dead_lettered_with_reason(properties, named):
    async with relay() as (harness, mx):
        assert await harness.deliver(outbox_json(**properties)) == "ack"
        [dead] = harness.queues.stored["dead"]
        assert named in dead.queue_message.headers["reason"]
        assert dead.json["mime"] == properties["mime"]
        assert mx.mail == []
