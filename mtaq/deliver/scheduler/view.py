"""Read-only views of a delivery process's sites and connections, for ``mtaq show``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import fields
from typing import Any

from mtaq.config import DeliverOptions
from mtaq.deliver.scheduler.dispatch import Dispatcher
from mtaq.deliver.scheduler.ready import ReadyQueue
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.scopes import DeliveryPath
from mtaq.rules.types.pause import find_pause

#: Listings are truncated to this many rows.
MAX_ROWS = 5000

Row = Mapping[str, Any]


def site_rows(
    dispatcher: Dispatcher, offline_addresses: Sequence[tuple[str | None, str, float]], rules: LiveRules
) -> list[Row]:
    """Return a row for each active pair of site and source IP, and for each offline address.

    Args:
        offline_addresses: Tuples of source IP, skipped address or site, and remaining seconds.
    """
    rows = [_build_site_row(queue, rules, dispatcher.options.current) for queue in dispatcher.queues()]
    rows += [
        {"offline": ip, "source": source, "seconds": round(remaining_s)}
        for source, ip, remaining_s in offline_addresses
    ]
    return rows[:MAX_ROWS]


def connection_rows(dispatcher: Dispatcher, now: float) -> list[Row]:
    """Return a row for each outbound connection; *now* is the event loop time."""
    rows: list[Row] = []
    for queue in dispatcher.queues():
        for connection, opened_at in queue.pool.connections.items():
            peer_info = connection.peer_info
            rows.append(
                {
                    "direction": "out",
                    "site": queue.route.site,
                    "remote": peer_info.destination,
                    "host": peer_info.host,
                    "local": peer_info.source,
                    "state": "busy" if connection.is_busy else "idle",
                    "seconds": round(now - opened_at, 1),
                    "messages": connection.message_count,
                    "tls": peer_info.cipher["version"] if peer_info.cipher is not None else None,
                }
            )
    return rows[:MAX_ROWS]


def _build_site_row(queue: ReadyQueue, rules: LiveRules, options: DeliverOptions) -> Row:
    limits = queue.limiter.limits
    path = DeliveryPath("", queue.route.site, queue.source, route=queue.route.name)
    pause = find_pause(rules, path, tags=(), sender_domain="")
    active_limits = {field.name: getattr(limits, field.name) for field in fields(limits)}
    is_backing_off = queue.backoff_limit < queue.group.configured_connections(options)
    return {
        "site": queue.route.site,
        "source": queue.source,
        "ready": queue.jobs.recipient_count,
        "connections": len(queue.pool.connections),
        "opening": queue.pool.opening,
        "idle": len(queue.pool.idle),
        "messages-per-minute": round(queue.throughput * 60, 1),
        "limits": {name.replace("_", "-"): limit.amount for name, limit in active_limits.items() if limit is not None},
        "paused": pause is not None,
        "backoff": int(queue.backoff_limit) if is_backing_off else None,
    }
