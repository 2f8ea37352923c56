"""The identity that a script gives to its copy of a consumed message."""

from types import SimpleNamespace

import orjson
import pytest

from mtaq.client import Message
from mtaq.client.encoding import encode_new_message, new_copy_id
from mtaq.deliver.cancellation import Candidate
from mtaq.model.amqp_headers import IMPORT_HEADER
from mtaq.model.copies import compute_checksum, identify_body
from mtaq.model.queue_message import INBOX_TYPE
from mtaq.model.times import to_unix_ms, utc_now
from mtaq.rules.cancellations import Cancellation

MAIL = {"envelope": "ada@example.org", "recipient": "bob@example.com", "mime": "Subject: contract\r\n\r\nSigned.\r\n"}
NOTIFICATION = "Subject: notice\r\n\r\nA message is being scanned.\r\n"
RECEIVED = encode_new_message(MAIL, new_copy_id())


def consume(amqp_id=RECEIVED.publish_id, body=RECEIVED.body, **headers):
    delivery = SimpleNamespace(
        body=body, type=INBOX_TYPE, publish_id=amqp_id, queue="inbox", headers=headers, redelivered=False,
        correlation_id="", priority=0,
    )  # fmt: skip
    return Message(delivery, orjson.loads(body), None)


def publish(message, **changes):
    message.update(MAIL | changes)
    encoded = message.encode("outbox")
    return identify_body(encoded.publish_id, encoded.body)


def test_copy_published_by_script_keeps_parent_id_and_arrival_time():
    message = consume()
    copy, original = publish(message, recipient="ann@example.com"), identify_body(RECEIVED.publish_id, RECEIVED.body)
    assert copy.id != copy.parent_id == message.copy_id == original.id
    assert copy.arrived_at == original.arrived_at


def test_publishing_the_same_mail_twice_gives_two_copy_ids():
    """A copy ID tells apart the messages that a consumer script publishes for one received message."""
    message = consume()
    assert publish(message).id != publish(message).id


def test_copy_id_is_stable_when_rerun_script_skips_an_earlier_publish():
    first_try = consume()
    notification, original = publish(first_try, mime=NOTIFICATION), publish(first_try)
    assert publish(consume(), tags=["second try"]) == original != notification


def test_rerun_script_that_skips_its_archive_copy_still_sends_the_other_once():
    first_try = consume()
    archived, original = publish(first_try, route="archive"), publish(first_try, route=None)
    assert publish(consume(), route=None) == original != archived


def test_copy_of_mail_received_by_version_0_3_has_the_id_that_the_old_client_gave_it():
    amqp_id = f"mtaq/{compute_checksum(MAIL)}/in/relay.1/"
    assert (
        consume(amqp_id).next_message_id("outbox") == "mtaq/5bac7e22089cd5ee//copy.0000000000ud3goa1ih9imq5es.1/relay.1"
    )


def test_messages_that_share_an_amqp_id_get_different_copy_ids():
    """A copy ID tells apart the messages that a consumer script publishes for one received message."""
    bodies = [orjson.dumps(MAIL | {"recipient": f"member{number}@example.com"}) for number in range(2)]
    for amqp_id in (RECEIVED.publish_id, "order-1"):
        assert len({publish(consume(amqp_id, body)).key for body in bodies}) == 2


@pytest.mark.parametrize(("amqp_id", "headers"), [("uuid-1", {}), ("uuid-2", {"origin": "uuid-1"})])
def test_copy_id_of_mail_received_by_version_0_2_matches_old_client(amqp_id, headers):
    assert consume(amqp_id, **headers).next_message_id("outbox") == "mtaq-copy-969bae75b41d713f6be7f083261f447f"


def test_mail_imported_after_a_cancellation_stays_uncancelled_when_script_forwards_it():
    cancellation = Cancellation("request", to_unix_ms(utc_now()), ids=frozenset({consume().copy_id}))
    assert Candidate(consume().encode("outbox")).matches(cancellation)
    copy = consume(arrived=cancellation.cutoff_ms + 1, imported="import-1").encode("outbox")
    assert not Candidate(copy).matches(cancellation)
    assert (
        copy.headers[IMPORT_HEADER.name] == "import-1"
    )  # or the journal would drop it as a duplicate of the failed copy


@pytest.mark.parametrize("received", [MAIL, MAIL | {"headers": {"prepend": {"X-A": "1"}}, "ips": ["192.0.2.1"]}])
@pytest.mark.parametrize(
    "change",
    [
        lambda message: None,
        lambda message: message.update(recipient="ann@example.com"),
        lambda message: message.update(envelope=""),
        lambda message: message.update(mime=MAIL["mime"].replace("Signed", "Sealed")),
        lambda message: message.update(route="backup"),
        lambda message: message.setdefault("ips", []).append("192.0.2.2"),
        lambda message: message.setdefault("headers", {}).update(replace={"Subject": "other"}),
    ],
)
def test_amqp_id_of_copy_matches_its_body_after_any_change(received, change):
    queued = encode_new_message(received, new_copy_id())
    message = consume(queued.publish_id, queued.body)
    change(message)
    encoded = message.encode("outbox")
    copy = identify_body(encoded.publish_id, encoded.body)
    assert encoded.publish_id == f"mtaq/{copy.checksum}/cp{copy.digest}/{copy.id}/{message.copy_id}"
