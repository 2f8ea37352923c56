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
from mtaq.deliver.category import category
from mtaq.deliver.ending import Ending, PeerFacts
from mtaq.deliver.schedule import Schedule
from mtaq.limits.backoff import GiveUp, next_attempt
from mtaq.model.message import OutboxMessage
from mtaq.model.outcome import Outcome
from mtaq.model.times import format_time

#: Cap on a message's retry interval (31 years), to prevent ``datetime`` overflow.
MAX_RETRY_S: Final = 10**9
#: Reply text in a result is truncated to this length.
MAX_DESCRIPTION: Final = 1000

#: Separates the reason for giving up from the last error.
GIVEN_UP: Final = "; last: "


_NOBODY: Final = PeerFacts("")


def conclude(
    ending: Ending,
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
    attempt, description = message.attempts + 1, ending.description
    outcome: Outcome = {"outcome": "failed", "seen": format_time(schedule.seen_at)}
    if ending.result == "accepted":
        outcome["outcome"] = "delivered"
    elif not ending.final:
        retries_s = message.retries_s or options.retry_interval
        follows = next_attempt(
            attempt,
            now=now,
            deadline=schedule.expires_at,
            intervals=[timedelta(seconds=min(wait_s, MAX_RETRY_S)) for wait_s in retries_s],
            max_attempts=options.max_attempts if message.max_attempts is None else message.max_attempts,
            jitter=options.retry_jitter / 100,
            rng=rng,
        )
        if isinstance(follows, GiveUp):
            description = f"{follows.reason}{GIVEN_UP}{description}"
        else:
            again_at = follows.at
            if ending.retry_after_s is not None:
                again_at = min(now + timedelta(seconds=ending.retry_after_s), schedule.expires_at)
            outcome |= {"outcome": "deferred", "next": format_time(again_at)}
            if ending.site:
                outcome["site"] = ending.site
    peer = ending.peer or _NOBODY
    sent = {"connection": peer.sent_connection, "data": peer.sent_data}
    result = {
        "attempt": attempt,
        "time": format_time(now),
        "state": ending.state,
        "result": ending.result,
        "mta": peer.mta,
        "from": peer.source,
        "to": peer.destination,
        "code": ending.code,
        "status": ending.status,
        "description": description[:MAX_DESCRIPTION],
        "cipher": peer.cipher,
        "certificate": peer.certificate,
        "tls-policy": peer.tls_policy,
        "authentication": peer.authentication,
        "messages": peer.messages,
        "sent": sent if peer.sent_connection is not None else None,
        "duration": duration_ms,
        "dsn": peer.dsn,
        "category": None if ending.result == "accepted" else category(ending, message.envelope, message.recipient),
    }
    outcome["result"] = {name: value for name, value in result.items() if value is not None}
    return outcome


def identity_of(key: bytes, outcome: Outcome) -> bytes:
    """Return the seed for IDs derived from *outcome*; this is *key* unless other messages can share that key."""
    return bytes.fromhex(outcome["identity"]) if "identity" in outcome else key
