"""Reading delivery results with ``queues.results()``."""

from __future__ import annotations

import asyncio
import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from mtaq.client import connect
from mtaq.client import sync as plain
from mtaq.client.results import KNOWN_PROPERTIES
from mtaq.model.queue_message import RESULT_TYPE
from tests.integration.client.test_client import address, names, operator, put, take
from tests.support.waiting import MAX_WAIT_S

__all__ = ["address", "names"]  # fixtures

ACCEPTED = {"attempt": 1, "time": "2026-03-01 12:00:00", "state": "message", "result": "accepted", "code": 250}
REJECTED = {
    "attempt": 2,
    "time": "2026-03-01 12:00:00",
    "state": "rcptto",
    "result": "error",
    "code": 452,
    "description": "mailbox full",
    "category": "quota",
}


def result_json(last: dict[str, Any], **changes: Any) -> dict[str, Any]:
    return {"recipient": "b@example.net", "message-id": "srv.1", "results": [{"attempt": 0}, last], **changes}


async def test_delivery_result_exposes_typed_fields_and_custom_properties(address: str, names: dict[str, str]) -> None:
    body = result_json(REJECTED, order=4711, tags=["invoice"], nextattempt={"time": "2026-03-01 13:00:00"})
    async with operator(address, names) as broker, connect(address) as queues, asyncio.timeout(MAX_WAIT_S):
        await put(broker, names["inbox"], body, type=RESULT_TYPE, headers={"outcome": "failed"})
        result = await anext(queues.results(names["inbox"]))
        async with result:
            assert (result.recipient, result.state, result.code) == ("b@example.net", "failed", 452)
            assert (result.text, result.category, result.attempt) == ("mailbox full", "quota", 2)
            assert result.time == datetime(2026, 3, 1, 12, tzinfo=UTC)
            assert (result.message_id, result.tags, result.properties) == ("srv.1", ("invoice",), {"order": 4711})
            assert result.message["results"][-1] == REJECTED


async def test_results_consumer_reports_delivered_deferred_or_failed_and_dead_letters_other_json(
    address: str, names: dict[str, str]
) -> None:

    def script() -> list[str]:
        states = []
        with plain.connect(address) as queues:
            for result in queues.results(names["inbox"], dead=names["dead"]):
                with result:
                    states.append(result.state)
                    if len(states) == 3:
                        queues.stop()
        return states

    async with operator(address, names) as broker:
        await put(broker, names["inbox"], {"recipient": "b@example.net"})
        await put(broker, names["inbox"], result_json(ACCEPTED, nextattempt={"time": "2026-03-01 11:00:00"}))
        await put(broker, names["inbox"], result_json(REJECTED, nextattempt={"time": "2026-03-01 13:00:00"}))
        await put(broker, names["inbox"], result_json(REJECTED, nextattempt={"time": "2026-03-01 11:00:00"}))
        assert await asyncio.to_thread(script) == ["delivered", "deferred", "failed"]
        (dead,) = await take(broker, names["dead"])
        assert "result" in str(dead.headers["reason"])
        assert await take(broker, names["inbox"], 0) == []


@pytest.mark.parametrize("kind", ["inbox", "outbox", "result"])
def test_documented_json_properties_are_not_treated_as_custom_properties(kind: str) -> None:
    schema = json.loads((Path(__file__).parents[3] / f"docs/schema/{kind}.json").read_text("utf-8"))
    newer_names = {"route", "http", "list", "feedback"}  # released scripts may have their own
    assert schema["properties"].keys() - newer_names <= KNOWN_PROPERTIES
