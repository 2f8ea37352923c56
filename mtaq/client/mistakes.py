"""Warn about calls that are valid, but probably do not do what the script's author meant.

The texts never quote the message, because Python shows and remembers each distinct warning once.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Collection, Mapping
from typing import Any

import orjson

from mtaq.model.codec import CONTENT_PROPERTIES, STORED_PROPERTIES
from mtaq.model.script_decision import Action


def check_destination(queue: str, delay_s: float) -> None:
    """Check the arguments of a ``forward`` to a queue other than the outbox."""
    if "@" in queue:
        _warn("forward() takes the name of a queue, not an address; to redirect the mail, assign message.recipient")
    if delay_s > 0:
        _warn("forward() with a delay fails unless its queue is the outbox of a relay")


def check_cancelled_forwards(action: Action, count: int) -> None:
    """Check a decision that replaces *count* forwards to the outbox."""
    if count > 1 and action != "hold":
        _warn(f"{action}() cancels every forward() to the outbox; to leave out one recipient, skip its forward()")


def check_late_edits(names: Collection[str], properties: Mapping[str, Any], *earlier_bodies: bytes) -> None:
    """Check the properties that were assigned after the last ``forward``. Restoring an earlier value is fine."""
    names = [*names, *((*CONTENT_PROPERTIES, *STORED_PROPERTIES) if "mime" in names else ())]
    if all(any(properties.get(name) != old.get(name) for name in names) for old in map(orjson.loads, earlier_bodies)):
        _warn("an edit after the last forward() does not change the forwarded copies; edit first, and forward last")


def _warn(problem: str) -> None:
    """Issue a warning that points at the script's line, or at this one if the script has already returned."""
    frame, level = sys._getframe(), 1
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("mtaq.client."):
        if frame.f_code.co_name == "finish_message":
            level = 1
            break
        frame, level = frame.f_back, level + 1
    warnings.warn(problem, stacklevel=level)
