"""Messages that earlier releases queued mean the same today, and lead to the same messages.

``recorded/record.py`` made the recordings by running 0.2.0 (a1fa9b2f) and 0.3.0 (b27726ce). Never edit them.
"""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from mtaq.broker.requeue import QueuedMail
from mtaq.model.amqp_headers import HEADERS
from mtaq.model.copies import identify_body
from mtaq.model.legacy_ids import legacy_journal_key, list_former_keys
from mtaq.model.queue_message import INBOX_TYPE
from tests.unit.model.recorded.steps import STEPS, Queued, read

pytestmark = pytest.mark.compiled

RELEASES = ("0.2.0", "0.3.0")
LINES = [
    (release, json.loads(line))
    for release in RELEASES
    for line in (Path(__file__).parent / "recorded" / f"{release}.jsonl").read_text().splitlines()
]
RECORDS = {(release, line["name"]): line for release, line in LINES if "name" in line}
#: When a step sets one of these, its value depends on the time or on chance.
UNREPEATABLE = ("script", "arrived", "imported", "due", "parked-until", "idempotency-owner")
#: Headers that no recorded release sets.
ADDED_SINCE = {"failure", "failing-since", "dead-expired", "dead-since", "replaced-key"}
#: Headers that these steps keep, and that 0.3.0 dropped by mistake.
KEPT_SINCE = {
    "forward": ("hold", "pause automatically", "throttle"),
    "outcome": ("script retry", "script gives up", "script wait"),
}


def load(release, name):
    return Queued.from_record(RECORDS[release, name])


def list_transitions(release, step):
    """Return the name of each message that *step* was recorded for, the message, and the messages that it led to."""
    return [
        (line["from"], load(release, line["from"]), [load(release, name) for name in line["to"]])
        for each, line in LINES
        if each == release and line.get("step") == step
    ]


def summarize(message, source):
    """Return what must not depend on the release, given the message that *message* was made from."""
    headers = {
        name: f"new {type(value).__name__}"
        if name in UNREPEATABLE and value != source.headers.get(name)
        else json.dumps(value)
        for name, value in message.headers.items()
    }
    properties = QueuedMail(message).properties
    return {
        "queue": message.queue,
        "type": message.type,
        "priority": message.priority,
        "is_delayed": message.delay_s > 0,
        "has_same_id": message.publish_id == source.publish_id,
        "has_same_body": message.body == source.body,
        "recipient": properties.get("recipient"),
        "results": [(result["state"], result["result"]) for result in properties.get("results", ())],
        "headers": headers,
    }


@pytest.mark.parametrize("release", RELEASES)
def test_recorded_messages_have_the_same_meaning(release):
    for name in (name for each, name in RECORDS if each == release):
        message, expected = load(release, name), RECORDS[release, name]["meaning"]
        if release == "0.2.0" and expected["cause"] == "other" and message.delay_s:  # it had no cause for these
            expected = expected | {"cause": "scheduled"}
        assert read(message) == expected, name


@pytest.mark.parametrize("release", RELEASES)
def test_recorded_messages_keep_their_copy_ids_and_are_found_under_their_journal_keys(release):
    for name in (name for each, name in RECORDS if each == release):
        record, message = RECORDS[release, name], load(release, name)
        identity, message.redelivered = identify_body(message.publish_id, message.body), True
        assert bytes.fromhex(record["journal-key"]) in (identity.key, *list_former_keys(message, identity)), name
        if release == "0.2.0":
            assert legacy_journal_key(message).hex() == record["journal-key"], name
        else:
            assert identity.id == record["copy-id"], name


def test_recordings_have_every_header():
    recorded = {name for record in RECORDS.values() for name in record["message"]["headers"]}
    surviving = {name for name, header in HEADERS.items() if header.survives} - ADDED_SINCE
    assert surviving - {"priority"} == recorded - {"x-own"}  # the RabbitMQ adapter hides `priority`


@pytest.mark.parametrize("step", STEPS)
async def test_step_publishes_what_0_3_0_published(step):
    transitions = list_transitions("0.3.0", step)
    assert transitions
    for name, source, recorded in transitions:
        kept = {key: value for key, value in source.headers.items() if step in KEPT_SINCE.get(key, ())}
        expected = [summarize(replace(message, headers=message.headers | kept), source) for message in recorded]
        assert [summarize(message, source) for message in await STEPS[step](source)] == expected, name


@pytest.mark.parametrize("release", RELEASES)
async def test_script_gives_its_copy_the_id_that_the_older_client_gave_it(release):
    """Otherwise mail would be sent twice if the older script forwarded it and died before its acknowledgement."""
    transitions = [each for each in list_transitions(release, "forward") if each[1].type == INBOX_TYPE]
    assert transitions
    for name, source, [recorded] in transitions:
        [copy] = await STEPS["forward"](source)
        assert copy.publish_id == recorded.publish_id, name
