"""Classifying an attempt as delivered, deferred or failed."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import timedelta

import pytest

from mtaq.deliver.attempt_result import AttemptResult, PeerInfo, result_from_reply
from mtaq.deliver.classify import build_outcome
from mtaq.deliver.delays.schedule import Schedule
from mtaq.model.message import OutboxMessage
from mtaq.model.outcome import AttemptOutcome
from mtaq.model.reply import Reply
from tests.support.delivery import START, options

pytestmark = pytest.mark.compiled

MESSAGE = OutboxMessage(properties={}, message_id="", envelope="", recipient="", content=b"")


def outcome(
    attempt_result: AttemptResult, *, number: int = 1, life_s: float = 86400, message=MESSAGE, **changes
) -> AttemptOutcome:
    schedule = Schedule("attempt", START, START + timedelta(seconds=life_s))
    return build_outcome(
        attempt_result, replace(message, attempts=number - 1), schedule,
        duration_ms=5, now=START, options=options(**changes), rng=random.Random(1),
    )  # fmt: skip


def outcome_name(attempt_result: AttemptResult, **changes) -> str:
    return outcome(attempt_result, **changes).name


def refusal(state, code, status=None, text="") -> AttemptResult:
    return result_from_reply(state, Reply(code, status, (text,)))


@pytest.mark.parametrize("code", [250, 251, 252])
def test_2xx_means_delivered_only_after_message_content(code):
    assert outcome_name(refusal("message", code)) == "delivered"
    for state in ("intro", "ehlo", "mailfrom", "rcptto", "data"):
        assert outcome_name(refusal(state, code)) == "deferred"


@pytest.mark.parametrize("state", ["starttls", "mailfrom", "rcptto", "data", "message"])
def test_4xx_defers_and_5xx_fails(state):
    assert outcome_name(refusal(state, 450)) == "deferred"
    assert outcome_name(refusal(state, 550)) == "failed"


@pytest.mark.parametrize("state", ["intro", "ehlo", "auth"])
def test_5xx_before_mail_from_defers(state):
    """It concerns the connection, not the message."""
    assert outcome_name(refusal(state, 550)) == "deferred"


@pytest.mark.parametrize("result", ["timeout", "lost", "invalid", "error"])
def test_network_or_protocol_error_defers(result):
    for state in ("connect", "starttls", "message"):
        deferred = outcome(AttemptResult(state=state, result=result, description=""))
        assert deferred.name == "deferred"
        assert deferred.due_at == START + timedelta(seconds=600)


def test_huge_retry_interval_fails_message_without_overflow():
    message = replace(MESSAGE, retries_s=(10**30,))
    assert outcome_name(refusal("rcptto", 450), message=message, life_s=400 * 86400) == "failed"


def test_response_pattern_sets_retry_time_within_lifetime_and_attempt_limit():
    later = replace(refusal("rcptto", 450), retry_after_s=50)
    assert outcome(later).due_at == START + timedelta(seconds=50)
    assert outcome(replace(later, retry_after_s=10**6)).due_at == START + timedelta(days=1)
    assert outcome_name(later, max_attempts=1) == "failed"


def test_result_marked_as_final_fails_message_without_retry():
    assert outcome_name(AttemptResult(state="bind", result="error", description="", final=True)) == "failed"


def test_last_attempt_reports_expiry_reason_and_last_reply():
    failed = outcome(refusal("rcptto", 450, "4.2.0", "later"), life_s=599)
    assert (failed.name, failed.result["code"]) == ("failed", 450)
    assert "later" in failed.result["description"]
    assert len(failed.result["description"]) > len("later")
    assert outcome_name(refusal("rcptto", 450), number=3, max_attempts=3) == "failed"
    assert outcome_name(refusal("rcptto", 450), number=2, max_attempts=3) == "deferred"


def test_result_includes_connection_and_attempt_details():
    peer = PeerInfo(host="mx", mta="mx.test", source="192.0.2.1", destination="192.0.2.2", messages=3)
    result = outcome(result_from_reply("message", Reply(250, "2.0.0", ("x" * 2000,)), peer), number=4).result
    assert (result["attempt"], result["duration"], result["mta"], result["messages"]) == (4, 5, "mx.test", 3)
    assert len(result["description"]) == 1000
    assert "category" not in result
