# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Decide what becomes of a message: delivered, failed, deferred or parked, and whether a DSN is due.

Nothing here does I/O or changes its arguments, and the time and the random generator are passed in.
"""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import datetime, timedelta

from mtaq.config import DeliverOptions
from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.bounces import plan_dsn, select_dsn_type
from mtaq.deliver.classify import MAX_RETRY_S, build_outcome
from mtaq.deliver.combine import count_copies
from mtaq.deliver.names import DeliveryNames
from mtaq.deliver.preparation import DeliveryAttempt, NotDue
from mtaq.deliver.routing.reroute import Rerouted
from mtaq.deliver.scheduler.backoff import early_retry_s
from mtaq.model.amqp_headers import GRACE_HEADER
from mtaq.model.outcome import Delivered, Outcome, Parked
from mtaq.model.parking import Postponed, build_parking_headers


def decide_outcome(
    attempt: DeliveryAttempt,
    result: AttemptResult | Postponed | NotDue,
    *,
    options: DeliverOptions,
    names: DeliveryNames,
    now: datetime,
    rng: random.Random,
) -> Outcome:
    """Return the outcome of an attempt, given its result or the reason why it was not made."""
    if isinstance(result, NotDue):
        return Parked(due_at=result.until)
    if isinstance(result, Rerouted):
        return _reroute(attempt, result, names.outbox, now)
    if isinstance(result, Postponed):
        return _park(attempt, result, now)

    claimed, sent, schedule = attempt.claimed, attempt.message, attempt.schedule
    if result.result != "accepted" and not result.final:
        if (retry_s := early_retry_s(result, sent, options)) is not None:
            result = replace(result, retry_after_s=retry_s)
        elif count_copies(sent, sent.content) != 1:
            # The recipients of one submission get the same jitter, so that their retries can be combined too.
            rng = random.Random(f"{sent.message_id.rpartition('.')[0]} {sent.attempts}")  # noqa: S311 - jitter
    outcome = build_outcome(result, sent, schedule, duration_ms=attempt.duration_ms, now=now, options=options, rng=rng)
    if isinstance(outcome, Delivered):
        outcome.result["recipient"] = claimed.message.recipient  # before any rewrite rule
    outcome.changes = result.changes or None
    if (dsn_type := select_dsn_type(outcome, result, claimed.message, options, now)) is not None:
        outcome.dsn = plan_dsn(dsn_type, outcome, result, claimed, schedule, options=options, names=names, now=now)
        if outcome.dsn is not None:
            outcome.result["notice"] = dsn_type
    return outcome


def _park(attempt: DeliveryAttempt, postponement: Postponed, now: datetime) -> Parked:
    """Park a message, at most until it expires."""
    schedule = attempt.schedule
    until = now + timedelta(seconds=min(postponement.wait_s, MAX_RETRY_S))
    is_held = postponement.is_held and attempt.claimed.message.expires_at is None
    if not is_held and schedule.action != "expire":  # cancelled mail may have to wait after it has expired
        until = min(until, schedule.parking_deadline)
    headers = build_parking_headers(postponement, until, schedule.seen_at, attempt.parked)
    return Parked(due_at=until, headers=GRACE_HEADER.write(schedule.grace_until) | headers)


def _reroute(attempt: DeliveryAttempt, rerouted: Rerouted, outbox: str, now: datetime) -> Parked:
    """Pass a message to the host that has its source IP."""
    claimed, schedule = attempt.claimed, attempt.schedule
    headers = rerouted.build_headers(
        claimed.delivery.headers, now=now, seen_at=schedule.seen_at, is_recorded=claimed.is_in_history
    )
    headers |= GRACE_HEADER.write(schedule.grace_until)
    return Parked(due_at=now, headers=headers, host_queue=rerouted.choose_queue(outbox, claimed.priority))
