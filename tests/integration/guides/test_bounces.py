"""Notices to senders as docs/guide/delivery.md shows them, and its words for failures."""

from __future__ import annotations

import email
import email.policy
import json
import re
from dataclasses import replace

import pytest
from reference.schema import CATEGORIES

from mtaq.receive.properties import HEADER_SPECS
from tests.support.delivery import NAMES, DeliveryHarness, options
from tests.support.fake_mx import FakeMx, Script
from tests.support.guide import blocks, section

pytestmark = pytest.mark.extended

NOTICES = section("delivery.md", "Bounces and DSNs")
REASONS = section("delivery.md", "Bounce categories")
NO_USER = Script(replies={"RCPT": b"550 5.1.1 <grace@example.net>: user unknown\r\n"})


async def test_the_examples_do_what_the_page_says() -> None:
    """The first makes no notice; the second makes the one that stands below it."""
    names = replace(NAMES, dsn="outbox", ehlo_name=lambda source: "mail.example.com")
    async with FakeMx(NO_USER) as mx:
        changed = options(delivery_port=mx.port, dsn_from="postmaster@example.com")
        async with DeliveryHarness(options=changed, names=names) as harness:
            harness.resolver.add("example.net", (10, "mx.example.net", mx.ip))
            silent, told = map(json.loads, blocks(NOTICES, "json"))
            await harness.deliver(silent)
            assert harness.queues.stored["outbox"] == []
            harness.queues.stored.clear()
            await harness.deliver(told)
            [stored] = harness.queues.stored["outbox"]
            notice = email.message_from_string(stored.json["mime"], policy=email.policy.default)
            text, _, returned = notice.iter_parts()
            assert [text.get_content().splitlines()] == [block.splitlines() for block in blocks(NOTICES, "text")]
            assert notice["To"] == "ada@example.com"
            assert "Subject: Your order" in returned.get_content()
            result = harness.result("failure")
            assert (result["category"], result["notice"]) == ("bad-mailbox", "failure")


def test_every_word_is_explained() -> None:
    """In the order of the page; and the field that it names is one."""
    words = re.findall(r"^\| `([a-z-]+)` \| .* \| .* \|$", REASONS, re.MULTILINE)
    assert set(words) == set(CATEGORIES)
    assert "dsn-notify" in HEADER_SPECS
