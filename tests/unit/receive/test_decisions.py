"""Running the message hook and the pipeline."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from mtaq.model.address import Address
from mtaq.model.decision import Decision, accept, defer, drop, reject
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive.decisions import call_message_hooks
from mtaq.receive.message import MessageDropped, MessageRejected, ReceivedMessage, SessionContext
from tests.unit.receive.fakes import NOW, facts, policy

pytestmark = pytest.mark.compiled


class ScriptedHook:
    """A hook or pipeline that returns *answer*, or merges it into the message if it is a dictionary."""

    def __init__(self, answer: Decision | dict[str, Any]) -> None:
        self.answer = answer
        self.asked: list[dict[str, Any]] = []

    async def message(self, message: dict[str, Any]) -> Decision:
        """Record the message and return the scripted answer."""
        self.asked.append(message)
        return accept({**message, **self.answer}) if isinstance(self.answer, dict) else self.answer

    run = message

    async def sender(self, session: dict[str, Any]) -> Decision:
        """Accept."""
        return accept()

    recipient = sender


def harness(
    hook: ScriptedHook | None = None, pipeline: ScriptedHook | None = None
) -> tuple[ReceivedMessage, SessionContext]:
    """Return a message for one recipient, and a session with this hook and pipeline."""
    port = policy()
    port.hook, port.pipeline = hook, pipeline
    session = facts(port)
    transaction = MailTransaction(reverse_path=None, forward_paths=[Address("grace", "example.com")])
    return ReceivedMessage.from_transaction(
        transaction, b"Subject: a\r\n\r\n", session, transaction_id="srv.id", now=NOW
    ), session


async def test_message_is_unchanged_without_hook_or_pipeline() -> None:
    draft, session = harness()
    before = replace(draft)
    await call_message_hooks(draft, session)
    assert draft == before


async def test_pipeline_sees_changes_made_by_hook() -> None:
    hook, pipeline = (
        ScriptedHook({"tags": ["a"], "recipients": ["new@example.com"]}),
        ScriptedHook({"mime": "Subject: b\r\n\r\n"}),
    )
    draft, session = harness(hook, pipeline)
    await call_message_hooks(draft, session)
    assert (pipeline.asked[0]["tags"], pipeline.asked[0]["recipients"]) == (["a"], ["new@example.com"])
    assert draft.content == b"Subject: b\r\n\r\n"
    assert [(one.message_id, str(one.address)) for one in draft.recipients] == [("srv.id.2", "new@example.com")]


@pytest.mark.parametrize(("answer", "code"), [(reject("no"), 550), (defer("later"), 451)])
async def test_hook_rejection_skips_pipeline(answer: Decision, code: int) -> None:
    pipeline = ScriptedHook(accept())
    draft, session = harness(ScriptedHook(answer), pipeline)
    with pytest.raises(MessageRejected) as caught:
        await call_message_hooks(draft, session)
    assert (caught.value.reply.code, caught.value.stage) == (code, "hook")
    assert caught.value.reason == f"smtp-hook: {answer.text}"
    assert pipeline.asked == []


async def test_pipeline_deferral_is_attributed_to_pipeline() -> None:
    draft, session = harness(ScriptedHook(accept()), ScriptedHook(defer("later")))
    with pytest.raises(MessageRejected, match="smtp-pipeline: later"):
        await call_message_hooks(draft, session)


@pytest.mark.parametrize("point", ["message", "pipeline"])
async def test_dropped_message_records_which_hook_dropped_it(point: str) -> None:
    dropping, passing = ScriptedHook(replace(drop(), decided_by="exec:///x")), ScriptedHook(accept())
    draft, session = harness(*((dropping, passing) if point == "message" else (passing, dropping)))
    with pytest.raises(MessageDropped) as caught:
        await call_message_hooks(draft, session)
    assert (caught.value.hook, caught.value.point) == ("exec:///x", point)
    assert len(passing.asked) == (point == "pipeline")
