"""The journal entries of earlier releases stay readable, and those releases can read today's entries."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.integration.deliver.journal_entries.record import NAMES, list_published, run_case
from tests.support.delivery import DeliveryHarness, FakeEntry

pytestmark = pytest.mark.compiled


def recordings(release: str) -> list[Any]:
    lines = (Path(__file__).parent / "journal_entries" / f"{release}.jsonl").read_text().splitlines()
    return [pytest.param(each, id=f"{each['case']}, ID by {each['publisher']}") for each in map(json.loads, lines)]


async def resume(recording: dict[str, Any], *, settled: bool = False) -> list[dict[str, Any]]:
    """Redeliver a message after the release has journaled its outcome and crashed; return what is published."""
    consumed, key = recording["consumed"], bytes.fromhex(recording["key"])
    async with DeliveryHarness(names=NAMES) as harness:
        harness.journal.entries[key] = FakeEntry(recording["entry"], settled)
        harness.claims.increment_count(key)
        body, publish_id, headers = consumed["body"].encode(), consumed["publish_id"], consumed["headers"]
        assert await harness.deliver(body, publish_id=publish_id, headers=headers, redelivered=True) == "ack"
    [duplicate] = harness.lines.of("delivery.duplicate")
    assert duplicate["outcome"] == recording["entry"]["outcome"]
    assert harness.journal.entries == {key: FakeEntry(recording["entry"], settled=True)}
    return list_published(harness)


@pytest.mark.parametrize("recording", recordings("0.3.0"))
async def test_entry_of_0_3_yields_the_same_messages_byte_for_byte(recording):
    assert await resume(recording) == recording["published"]


@pytest.mark.parametrize("recording", recordings("0.2.0"))
async def test_entry_of_0_2_yields_the_same_messages_with_a_copy_id(recording):
    for ours, theirs in zip(await resume(recording), recording["published"], strict=True):
        assert ours["headers"].items() >= theirs["headers"].items()
        skipped = {"headers", "body"}
        if ours["queue"] == "dead":
            skipped.add("publish_id")  # 0.2 gave an undeliverable bounce none
        assert ours | dict.fromkeys(skipped) == theirs | dict.fromkeys(skipped)
        properties = json.loads(ours["body"])
        properties.pop("copy-id", None)
        assert properties == json.loads(theirs["body"])


@pytest.mark.parametrize("recording", [*recordings("0.2.0"), *recordings("0.3.0")])
async def test_settled_entry_yields_no_messages(recording):
    assert await resume(recording, settled=True) == []


def without_random_values(recording: dict[str, Any]) -> dict[str, Any]:
    """Return the entry with the type, instead of the value, of each field that differs between runs."""
    entry = json.loads(json.dumps(recording["entry"]))
    fields = [(entry.get("result", {}), "duration"), (entry, "key")]
    if recording["publisher"] == "nobody":
        fields += [(entry, "id"), (entry, "identity")]
    if recording["publisher"] != "other":  # derived from the AMQP ID, which now has a digest if mtaq chose it
        fields.append((entry.get("notice", {}), "message-id"))
    for parent, name in fields:
        if name in parent:
            parent[name] = type(parent[name])
    return entry


@pytest.mark.parametrize("recording", recordings("0.3.0"))
async def test_new_entry_is_what_0_3_writes(recording, tmp_path):
    ours = await run_case(recording["case"], recording["publisher"], tmp_path)
    assert without_random_values(ours) == without_random_values(recording)
    assert list(ours["entry"].get("result", ())) == list(recording["entry"].get("result", ()))  # the published order
