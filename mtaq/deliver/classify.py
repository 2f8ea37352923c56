# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Classify an attempt result as delivered, deferred or failed.

4xx replies and failures without a reply are retried until the message expires or runs out of attempts. 5xx replies and
unusable source IPs are permanent. The time and random generator are arguments, so this module is pure.
"""

from __future__ import annotations

import random
from datetime import datetime, timedelta
from typing import Final, cast

from mtaq.config import DeliverOptions
from mtaq.deliver.attempt_result import AttemptResult, PeerInfo
from mtaq.deliver.category import failure_category
from mtaq.deliver.delays.schedule import Schedule
from mtaq.limits.backoff import GiveUp, next_attempt
from mtaq.model.message import OutboxMessage
from mtaq.model.outcome import AttemptOutcome, Deferred, Delivered, Failed, ResultItem
from mtaq.model.times import format_time

#: Cap on a message's retry interval (31 years), to prevent ``datetime`` overflow.
MAX_RETRY_S: Final = 10**9
#: Reply text in a result is truncated to this length.
MAX_DESCRIPTION_CHARS: Final = 1000

#: Separates the reason for giving up from the last error.
LAST_ERROR_SEPARATOR: Final = "; last: "


_NO_PEER: Final = PeerInfo("")


def build_outcome(
    attempt_result: AttemptResult,
    message: OutboxMessage,
    schedule: Schedule,
    *,
    duration_ms: int,
    now: datetime,
    options: DeliverOptions,
    rng: random.Random,
) -> AttemptOutcome:
    """Return the outcome of an attempt, including the next retry time if it was deferred.

    Args:
        message: The message as sent; rewrite rules may have changed its retry settings.
        duration_ms: Time from consuming the message to the end of the attempt.
    """
    attempt_number, description = message.attempts + 1, attempt_result.description
    is_accepted = attempt_result.result == "accepted"
    retry_at: datetime | None = None
    if not is_accepted and not attempt_result.final:
        retry_intervals_s = message.retries_s or options.retry_interval
        decision = next_attempt(
            attempt_number,
            now=now,
            deadline=schedule.expires_at,
            intervals=[timedelta(seconds=min(wait_s, MAX_RETRY_S)) for wait_s in retry_intervals_s],
            max_attempts=options.max_attempts if message.max_attempts is None else message.max_attempts,
            jitter=options.retry_jitter / 100,
            rng=rng,
        )
        if isinstance(decision, GiveUp):
            description = f"{decision.reason}{LAST_ERROR_SEPARATOR}{description}"
        else:
            retry_at = decision.at
            if attempt_result.retry_after_s is not None:
                retry_at = min(now + timedelta(seconds=attempt_result.retry_after_s), schedule.expires_at)
    peer = attempt_result.peer or _NO_PEER
    bytes_sent = {"connection": peer.sent_connection, "data": peer.sent_data}
    fields: ResultItem = {
        "attempt": attempt_number,
        "time": format_time(now),
        "state": attempt_result.state,
        "result": attempt_result.result,
        "mta": peer.mta,
        "from": peer.source,
        "to": peer.destination,
        "code": attempt_result.code,
        "status": attempt_result.status,
        "description": description[:MAX_DESCRIPTION_CHARS],
        "cipher": peer.cipher,
        "certificate": peer.certificate,
        "tls-policy": peer.tls_policy,
        "authentication": peer.authentication,
        "messages": peer.messages,
        "sent": bytes_sent if peer.sent_connection is not None else None,
        "duration": duration_ms,
        "dsn": peer.dsn,
        "category": None if is_accepted else failure_category(attempt_result, message.envelope, message.recipient),
    }
    result = cast(ResultItem, {name: value for name, value in fields.items() if value is not None})
    if is_accepted:
        return Delivered(result=result, seen_at=schedule.seen_at)
    if retry_at is None:
        return Failed(result=result, seen_at=schedule.seen_at)
    due_at = retry_at.replace(microsecond=0)
    return Deferred(result=result, seen_at=schedule.seen_at, due_at=due_at, site=attempt_result.site)


def is_last_attempt(message: OutboxMessage, options: DeliverOptions, expires_in_s: float) -> bool:
    """Return whether ``build_outcome`` would give up on *message* if the current attempt failed now."""
    max_attempts = options.max_attempts if message.max_attempts is None else message.max_attempts
    retry_intervals_s = message.retries_s or options.retry_interval
    retry_in_s = retry_intervals_s[min(message.attempts, len(retry_intervals_s) - 1)]
    return 0 < max_attempts <= message.attempts + 1 or retry_in_s > expires_in_s
