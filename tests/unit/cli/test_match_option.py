"""Which messages ``--match`` selects."""

import orjson

from mtaq.cli.queue.requeue import parse_match
from mtaq.deliver.delays.requeue import QueuedMail
from mtaq.model.queue_message import OUTBOX_TYPE, QueueMessage


def test_dotted_property_name_does_not_hide_nested_property():
    properties = {"connection": {"user": "stolen"}, "connection.user": "ann", "app.version": "2"}
    mail = QueuedMail(QueueMessage(body=orjson.dumps(properties), type=OUTBOX_TYPE))
    assert parse_match("connection.user=stolen")(mail)
    assert not parse_match("connection.user=ann")(mail)
    assert parse_match("app.version=2")(mail)
