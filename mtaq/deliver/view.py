"""Read-only views of a delivery process's sites and connections, for ``mtaq show``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import fields
from typing import Any

from mtaq.deliver.dispatch import Dispatcher
from mtaq.deliver.ready import ReadyQueue
from mtaq.state.control import LiveControl
from mtaq.state.kinds.pause import pause_for
from mtaq.state.scopes import Way

#: Listings are truncated to this many rows.
MOST_ROWS = 5000

Row = Mapping[str, Any]


def sites(dispatcher: Dispatcher, offline: Sequence[tuple[str | None, str, float]], control: LiveControl) -> list[Row]:
    """Return a row for each active site and source IP, and for each item of *offline*.

    Args:
        offline: Tuples of source IP, skipped address or site, and remaining seconds.
    """
    rows = [_site(queue, control) for queue in dispatcher.queues()]
    rows += [{"offline": ip, "source": source, "seconds": round(left_s)} for source, ip, left_s in offline]
    return rows[:MOST_ROWS]


def connections(dispatcher: Dispatcher, now: float) -> list[Row]:
    """Return a row for each outbound connection; *now* is the event loop time."""
    rows: list[Row] = []
    for queue in dispatcher.queues():
        for connection, since in queue.connections.items():
            facts = connection.facts
            rows.append(
                {
                    "direction": "out",
                    "site": queue.route.site,
                    "remote": facts.destination,
                    "host": facts.host,
                    "local": facts.source,
                    "state": "busy" if connection.is_busy else "idle",
                    "seconds": round(now - since, 1),
                    "messages": connection.messages,
                    "tls": facts.cipher["version"] if facts.cipher is not None else None,
                }
            )
    return rows[:MOST_ROWS]


def _site(queue: ReadyQueue, control: LiveControl) -> Row:
    limits = queue.limiter.limits
    pause = pause_for(control, Way("", queue.route.site, queue.source), tags=(), sender_domain="")
    in_force = {each.name: getattr(limits, each.name) for each in fields(limits)}
    return {
        "site": queue.route.site,
        "source": queue.source,
        "ready": len(queue.jobs),
        "connections": len(queue.connections),
        "opening": queue.opening,
        "idle": len(queue.idle),
        "messages-per-minute": round(queue.pace * 60, 1),
        "limits": {name.replace("_", "-"): limit.amount for name, limit in in_force.items() if limit is not None},
        "paused": pause is not None,
    }
