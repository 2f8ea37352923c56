"""The AMQP ``message_id`` that a script gives to its copy of a consumed message."""

from types import SimpleNamespace

import pytest

from mtaq.client import Message
from mtaq.model.queue_message import INBOX_TYPE, OUTBOX_TYPE

BODY = bytes(20_000)


def copy_id(body, message_type, publish_id="1"):
    consumed = SimpleNamespace(body=body, type=message_type, publish_id=publish_id, queue="inbox", headers={})
    return Message(consumed, {"recipient": "bob@example.com"}, None).next_message_id("outbox")


@pytest.mark.parametrize("message_type", [INBOX_TYPE, OUTBOX_TYPE, ""])
def test_only_a_redelivery_gets_the_same_id(message_type):
    edited_bodies = [BODY[:offset] + b"x" + BODY[offset + 1 :] for offset in (0, 2047, 5119, 5120, 19_999)]
    ids = [copy_id(body, message_type) for body in (BODY, BODY + b"\0", *edited_bodies)]
    assert len({*ids, copy_id(BODY, message_type, "2")}) == len(ids) + 1
    assert copy_id(BODY, message_type) == ids[0]
