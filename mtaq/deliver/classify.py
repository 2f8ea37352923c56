# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""What does an ending mean for the message: delivered, deferred or failed?

4yz and everything without an answer is tried again while time and attempts last; 5yz and an unusable source address
are final. What an ending was caused by is ``deliver.category``'s. Pure: time and chance are arguments.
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

#: Longest wait that a message can ask for; no message lives so long, and ``datetime`` holds it (31 years).
MAX_RETRY_S: Final = 10**9
#: Peers write long explanations; a result keeps this much.
MAX_DESCRIPTION: Final = 1000

#: Between why a message was given up and what was said last.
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
    """
    Return what *ending* means for *message*.

    Args:
        message: As it was sent: rewrite rules may change how often it is tried.
        duration_ms: From consumption to the ending.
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
    """Return what all that follows from *outcome* is named after: its key, if no other message can have that."""
    return bytes.fromhex(outcome["identity"]) if "identity" in outcome else key
