"""The bounce examples and bounce categories in docs/guide/delivery.md."""

from __future__ import annotations

import email
import email.policy
import json
import re
from dataclasses import replace

from reference.schema import CATEGORIES

from mtaq.receive.properties import HEADER_SPECS
from tests.support.delivery import NAMES, DeliveryHarness, options
from tests.support.fake_mx import FakeMx, Script
from tests.support.guide import blocks, section

DSN_SECTION = section("delivery.md", "Bounces and DSNs")
CATEGORY_SECTION = section("delivery.md", "Bounce categories")
NO_USER = Script(replies={"RCPT": b"550 5.1.1 <grace@example.net>: user unknown\r\n"})


async def test_delivery_guide_dsn_examples_suppress_or_produce_the_documented_bounce() -> None:
    names = replace(NAMES, dsn="outbox", ehlo_name=lambda source: "mail.example.com")
    async with FakeMx(NO_USER) as mx:
        settings = options(delivery_port=mx.port, dsn_from="postmaster@example.com")
        async with DeliveryHarness(options=settings, names=names) as harness:
            harness.resolver.add("example.net", (10, "mx.example.net", mx.ip))
            without_dsn, with_dsn = map(json.loads, blocks(DSN_SECTION, "json"))
            await harness.deliver(without_dsn)
            assert harness.queues.stored["outbox"] == []
            harness.queues.stored.clear()
            await harness.deliver(with_dsn)
            [stored] = harness.queues.stored["outbox"]
            bounce = email.message_from_string(stored.json["mime"], policy=email.policy.default)
            text, _, returned = bounce.iter_parts()
            assert [text.get_content().splitlines()] == [block.splitlines() for block in blocks(DSN_SECTION, "text")]
            assert bounce["To"] == "ada@example.com"
            assert "Subject: Your order" in returned.get_content()
            result = harness.result("failure")
            assert (result["category"], result["notice"]) == ("bad-mailbox", "failure")


def test_delivery_guide_documents_every_bounce_category() -> None:
    documented = re.findall(r"^\| `([a-z-]+)` \| .* \| .* \|$", CATEGORY_SECTION, re.MULTILINE)
    assert set(documented) == set(CATEGORIES)
    assert "dsn-notify" in HEADER_SPECS
