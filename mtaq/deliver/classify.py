# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Classify an attempt result as delivered, deferred or failed.

4xx replies and failures without a reply are retried until the message expires or runs out of attempts. 5xx replies and
unusable source IPs are permanent. The time and random generator are arguments, so this module is pure.
"""

from __future__ import annotations

import random
from datetime import datetime, timedelta
from typing import Final

from mtaq.config import DeliverOptions
from mtaq.deliver.attempt_result import AttemptResult, PeerInfo
from mtaq.deliver.category import failure_category
from mtaq.deliver.delays.schedule import Schedule
from mtaq.limits.backoff import GiveUp, next_attempt
from mtaq.model.message import OutboxMessage
from mtaq.model.outcome import Outcome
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
) -> Outcome:
    """Return the outcome of an attempt, including the next retry time if it was deferred.

    Args:
        message: The message as sent; rewrite rules may have changed its retry settings.
        duration_ms: Time from consuming the message to the end of the attempt.
    """
    attempt_number, description = message.attempts + 1, attempt_result.description
    outcome: Outcome = {"outcome": "failed", "seen": format_time(schedule.seen_at)}
    if attempt_result.result == "accepted":
        outcome["outcome"] = "delivered"
    elif not attempt_result.final:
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
            outcome |= {"outcome": "deferred", "next": format_time(retry_at)}
            if attempt_result.site:
                outcome["site"] = attempt_result.site
    peer = attempt_result.peer or _NO_PEER
    bytes_sent = {"connection": peer.sent_connection, "data": peer.sent_data}
    result = {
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
        "category": None
        if attempt_result.result == "accepted"
        else failure_category(attempt_result, message.envelope, message.recipient),
    }
    outcome["result"] = {name: value for name, value in result.items() if value is not None}
    return outcome


def is_last_attempt(message: OutboxMessage, options: DeliverOptions, expires_in_s: float) -> bool:
    """Return whether ``build_outcome`` would give up on *message* if the current attempt failed now."""
    max_attempts = options.max_attempts if message.max_attempts is None else message.max_attempts
    retry_intervals_s = message.retries_s or options.retry_interval
    retry_in_s = retry_intervals_s[min(message.attempts, len(retry_intervals_s) - 1)]
    return 0 < max_attempts <= message.attempts + 1 or retry_in_s > expires_in_s


def id_seed(key: bytes, outcome: Outcome) -> bytes:
    """Return the value from which the IDs of retries, DSNs and results are derived.

    This is the journal key or, if other messages can have the same key, the outcome's unique ``identity``.
    """
    return bytes.fromhex(outcome["identity"]) if "identity" in outcome else key
