"""``mtaq resend`` rebuilds a finished message from its result or dead letter."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from mtaq.admin.resend import choose_copies, resend_messages
from mtaq.admin.resend_search import Copy
from mtaq.broker.setup import create_broker, required_queues
from mtaq.config import load
from mtaq.model.queue_message import INBOX_TYPE, OUTBOX_TYPE, RESULT_TYPE, QueueMessage

MESSAGE: dict[str, object] = {"message-id": "a.1", "recipient": "ann@example.com", "mime": "Subject: x\r\n\r\nx\r\n"}


async def resend(
    directory: Path, queue: str, message: dict[str, object], kind: str, known=(), searched_ids=()
) -> tuple[str, str, list[str]]:
    """Publish *message* to *queue* and resend it. Return the new ID, the note and the IDs in the outbox."""
    overrides = [
        f"--data-directory={directory}", f"--rabbitmq-address=embedded://{directory}/queue",
        "--rabbitmq-results=results", "--rabbitmq-dead=dead", "--smtp-archive=archive",
    ]  # fmt: skip
    settings = load(path=None, environ={}, overrides=overrides)
    broker = create_broker(settings, "test")
    await broker.start()
    try:
        await broker.declare(required_queues(settings))
        body = json.dumps(message).encode()
        await broker.publish(
            queue, QueueMessage(body=body, type=kind, correlation_id="a.1", headers={"reason": "x"}), timeout_s=30
        )
        [outcome] = await resend_messages(broker, settings, ["a.1"], known, searched_ids=searched_ids)
        outbox_ids: list[str] = []
        await broker.scan("outbox", lambda waiting: outbox_ids.append(json.loads(waiting.body)["message-id"]))
        return outcome.new_id, outcome.note, outbox_ids
    finally:
        await broker.close()


async def test_resent_dead_letter_keeps_its_message_id(tmp_path: Path) -> None:
    """It was never delivered, so it cannot be mistaken for a duplicate."""
    new_id, _, outbox_ids = await resend(tmp_path, "dead", MESSAGE, OUTBOX_TYPE)
    assert (new_id, outbox_ids) == ("a.1", ["a.1"])


async def test_resending_from_result_assigns_new_message_id(tmp_path: Path) -> None:
    """With the old ID, delivery would treat it as already sent."""
    new_id, _, outbox_ids = await resend(tmp_path, "results", MESSAGE | {"results": [{"code": 250}]}, RESULT_TYPE)
    assert new_id != "a.1"
    assert outbox_ids == [new_id]


@pytest.mark.parametrize(
    ("changes", "expected_text"),
    [
        ({"mime": None}, "keepmime"),
        ({"dkim": {"domain": "example.com", "selector": "s"}}, "key"),
        ({"smarthost": {"hostname": "mx.example.com", "username": "a", "password": "********"}}, "password"),
        ({"mime": None, "key": "0" * 32}, "store"),
        ({"mime": None, "key": "0" * 32, "mime-header": "Subject: replaced by a script\r\n\r\n"}, "keepmime"),
    ],
)
async def test_resend_explains_why_incomplete_result_cannot_be_resent(
    tmp_path: Path, changes: dict[str, object], expected_text: str
) -> None:
    """A result may lack the content, the DKIM key or the smarthost password."""
    new_id, note, outbox_ids = await resend(tmp_path, "results", MESSAGE | changes, RESULT_TYPE)
    assert (new_id, outbox_ids) == ("", [])
    assert expected_text in note


async def test_resend_reports_when_search_stopped_at_scan_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The note must not claim that the content is gone."""
    monkeypatch.setattr("mtaq.admin.resend_search.MAX_SCANNED_MESSAGES", 1)
    _, note, _ = await resend(tmp_path, "results", MESSAGE | {"message-id": "b.1"}, RESULT_TYPE)
    assert "among the first 1 messages of results" in note


@pytest.mark.parametrize(("recipient", "is_resent"), [("Ann@example.com", True), ("pager@example.net", False)])
async def test_archived_original_is_resent_only_to_its_own_recipient(tmp_path: Path, recipient, is_resent) -> None:
    copy = Copy("copy.1", "a.1", recipient, "failed")
    new_id, note, outbox_ids = await resend(tmp_path, "archive", MESSAGE, INBOX_TYPE, [copy])
    assert (bool(new_id), len(outbox_ids), "someone else" in note) == (is_resent, is_resent, not is_resent)


@pytest.mark.parametrize(
    ("status", "attempt", "is_resent"),
    [
        ("queued", {"state": "process", "result": "error", "code": 550, "status": "5.4.7"}, False),
        ("cancelling", {"state": "process", "result": "error", "description": "cancelled by the operator"}, False),
        ("failed", {"state": "process", "result": "timeout", "code": 554, "status": "5.4.7"}, True),
        ("failed", {"state": "rcptto", "result": "error", "code": 550, "status": "5.7.1"}, True),
    ],
)
async def test_search_skips_stopped_mail_even_if_the_history_lags(tmp_path: Path, status, attempt, is_resent) -> None:
    copy = Copy.from_status("c.1", "a.1", "ann@example.com", status)
    result = MESSAGE | {"copy-id": "c.1", "results": [attempt]}
    _, _, outbox_ids = await resend(tmp_path, "results", result, RESULT_TYPE, [copy], searched_ids=["a.1"])
    assert (len(outbox_ids), copy.is_stopped) == (is_resent, not is_resent)


@pytest.mark.parametrize(("other", "expected"), [("failed", "failed"), ("delivered", "discarded")])
def test_shared_id_means_a_stopped_copy_only_if_no_other_failed(other, expected) -> None:
    copies = [Copy.from_status(status, "a.1", f"{status}@example.com", status) for status in ("discarded", other)]
    assert [copy.id for copy in choose_copies(copies)] == [expected]
