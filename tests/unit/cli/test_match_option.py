"""Which messages ``--match`` selects."""

import orjson

from mtaq.broker.requeue import QueuedMail
from mtaq.cli.queue.requeue import parse_match
from mtaq.model.queue_message import OUTBOX_TYPE, QueueMessage


def test_match_option_prefers_nested_property_to_one_with_a_dotted_name():
    properties = {"connection": {"user": "stolen"}, "connection.user": "ann", "app.version": "2"}
    mail = QueuedMail(QueueMessage(body=orjson.dumps(properties), type=OUTBOX_TYPE))
    assert parse_match("connection.user=stolen")(mail)
    assert not parse_match("connection.user=ann")(mail)
    assert parse_match("app.version=2")(mail)
