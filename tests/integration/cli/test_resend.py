"""``mtaq resend``: what has ended goes out once more, from what is left of it in the queues."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from mtaq.admin.resend import resend_messages
from mtaq.broker.setup import create_broker, required_queues
from mtaq.config import load
from mtaq.model.queue_message import OUTBOX_TYPE, RESULT_TYPE, QueueMessage

WHOLE: dict[str, object] = {"message-id": "a.1", "recipient": "ann@example.com", "mime": "Subject: x\r\n\r\nx\r\n"}


async def again(directory: Path, queue: str, message: dict[str, object], kind: str) -> tuple[str, str, list[str]]:
    """Return the new id and the note for a *message* that was in *queue*, and the ids that are in the outbox then."""
    overrides = [
        f"--data-directory={directory}", f"--rabbitmq-address=embedded://{directory}/queue",
        "--rabbitmq-results=results", "--rabbitmq-dead=dead",
    ]  # fmt: skip
    settings = load(path=None, environ={}, overrides=overrides)
    broker = create_broker(settings, "test")
    await broker.start()
    try:
        await broker.declare(required_queues(settings))
        body = json.dumps(message).encode()
        await broker.publish(queue, QueueMessage(body=body, type=kind, headers={"reason": "x"}), timeout_s=30)
        [done] = await resend_messages(broker, settings, ["a.1"])
        found: list[str] = []
        await broker.scan("outbox", lambda waiting: found.append(json.loads(waiting.body)["message-id"]))
        return done.new_id, done.note, found
    finally:
        await broker.close()


async def test_a_dead_letter_goes_back_as_it_is(tmp_path: Path) -> None:
    """It was never sent, so it keeps its id."""
    new, _, found = await again(tmp_path, "dead", WHOLE, OUTBOX_TYPE)
    assert (new, found) == ("a.1", ["a.1"])


async def test_a_result_makes_a_new_message(tmp_path: Path) -> None:
    """Under the old id delivery would know it as sent."""
    new, _, found = await again(tmp_path, "results", WHOLE | {"results": [{"code": 250}]}, RESULT_TYPE)
    assert new != "a.1"
    assert found == [new]


@pytest.mark.parametrize(
    ("lost", "word"),
    [
        ({"mime": None}, "keepmime"),
        ({"dkim": {"domain": "example.com", "selector": "s"}}, "key"),
        ({"smarthost": {"hostname": "mx.example.com", "username": "a", "password": "********"}}, "password"),
        ({"mime": None, "key": "0" * 32}, "store"),
    ],
)
async def test_what_a_result_lacks_is_said(tmp_path: Path, lost: dict[str, object], word: str) -> None:
    """Nothing is sent that would differ from the first time."""
    new, note, found = await again(tmp_path, "results", WHOLE | lost, RESULT_TYPE)
    assert (new, found) == ("", [])
    assert word in note


async def test_a_long_queue_is_not_searched_to_its_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Then nobody says that the content is gone."""
    monkeypatch.setattr("mtaq.admin.resend_search.MAX_SCANNED_MESSAGES", 1)
    _, note, _ = await again(tmp_path, "results", WHOLE | {"message-id": "b.1"}, RESULT_TYPE)
    assert "among the first 1 messages of results" in note
