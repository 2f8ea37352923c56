"""Copies that a script published twice, with different JSON, stay recognisable through retries and bounces."""

from __future__ import annotations

from dataclasses import replace

import pytest

from mtaq.model.queue_message import STABLE_ID_PREFIX
from tests.support.delivery import NAMES, World, options, outbox_json
from tests.support.fake_mx import OK, FakeMx, Script


@pytest.mark.parametrize("reply", [b"451 4.3.0 later\r\n", b"550 5.1.1 no such user\r\n"])
async def test_a_follow_up_that_each_copy_published_is_sent_once(reply: bytes):
    async with (
        FakeMx(Script(replies={"RCPT": [reply, OK["RCPT"]], "DATA": [b"554 no\r\n", OK["DATA"]]})) as mx,
        World(
            options=options(smarthost="127.0.0.1", smarthost_port=mx.port), names=replace(NAMES, dsn="outbox")
        ) as world,
    ):
        for stamp in ("first", "second"):
            message = outbox_json(mime=f"Subject: {stamp}\r\n\r\nhello\r\n")
            await world.deliver(message, publish_id=f"{STABLE_ID_PREFIX}1", redelivered=True)
            for entry in world.journal.entries.values():
                entry.settled = False  # as after a crash, so that the second copy publishes the follow-up again
        follow_ups = [stored.queue_message for stored in world.queues.stored["outbox"]]
        assert len({follow_up.body for follow_up in follow_ups}) == 2

        world.clock.forward(3600)
        for follow_up in follow_ups:
            await world.deliver(follow_up.body, publish_id=follow_up.publish_id, headers=follow_up.headers)
        assert len(mx.mail) == 1
