"""Decide when to retry a message that a script has failed on, and describe the failure."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

from mtaq.broker.retry_queues import RETRY_DELAYS_S
from mtaq.config.addresses import mask_url
from mtaq.model.times import parse_time

#: The delay during an outage of the message store.
OUTAGE_DELAY_S = RETRY_DELAYS_S[1]

#: How many failures are followed by the first delay, and by the first or second.
_FAILURE_LIMITS = (2, 10)
_MAX_DESCRIPTION_CHARS = 1000


def choose_retry_delay_s(failure_count: int, remaining_s: float) -> int | None:
    """Return the delay before the next try, or ``None`` if the message has expired. It shrinks before the expiry."""
    if remaining_s <= 0:
        return None
    level = sum(failure_count > limit for limit in _FAILURE_LIMITS)
    return max((each for each in RETRY_DELAYS_S[: level + 1] if each <= remaining_s), default=RETRY_DELAYS_S[0])


def find_expiry(properties: Mapping[str, Any], default: float) -> float:
    """Return the Unix time in a message's own ``maxdelivertime``, or else *default*."""
    with contextlib.suppress(ValueError, OverflowError):
        return parse_time(str(properties.get("maxdelivertime"))).timestamp()
    return default


def describe_exception(error: BaseException) -> str:
    """Return the type and text of *error* for an AMQP header, without the passwords of URLs."""
    text = ""
    with contextlib.suppress(Exception):  # the script's own __str__
        text = str(error)[:_MAX_DESCRIPTION_CHARS]
    words = [mask_url(word) if "://" in word else word for word in text.split()]
    return " ".join([type(error).__name__ + (":" if words else ""), *words]).encode(errors="replace").decode()
