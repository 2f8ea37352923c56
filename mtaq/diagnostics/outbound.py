"""Check that outbound mail can reach remote MX hosts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path

from mtaq.config import Settings
from mtaq.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.model.times import utc_now
from mtaq.telemetry.history_files import HistorySearch

_WINDOW = timedelta(hours=3)
_ATTEMPT_EVENTS = ("delivery.delivered", "delivery.deferred", "delivery.failed")
#: Attempts that end in these states never tried to connect.
_LOCAL_STATES = ("process", "suppression", "storage", "rewrite", "dns")
#: With fewer attempts than this, failures may be caused by a single remote server.
_MIN_ATTEMPTS = 5


async def check_outbound(settings: Settings, history_directory: Path) -> AsyncIterator[Finding]:
    """Without a smarthost, check whether recent delivery attempts were able to connect."""
    if settings.deliver.smarthost is not None:
        return
    states = await asyncio.to_thread(_read_attempt_states, history_directory)
    connected = sum(state not in ("bind", "connect") for state in states)
    text = f"{connected} of {len(states)} recent delivery attempts reached an MX host"
    severity = ERROR if len(states) >= _MIN_ATTEMPTS else WARNING
    if not states:
        yield Finding(OK, "no recent delivery attempts, so outbound connectivity was not checked")
    elif connected:
        yield Finding(OK, text)
    elif "connect" in states:
        fix = f"ask your hosting provider to unblock outbound port {settings.deliver.delivery_port}, or set smarthost"
        yield Finding(severity, text, fix)
    else:
        yield Finding(severity, f"{text}: the source IP could not be bound", "mtaq config show smtp-default-ips")


def _read_attempt_states(history_directory: Path) -> list[str]:
    """Return the stage at which each recent connection attempt ended."""
    now = utc_now()
    since = now - _WINDOW
    events = HistorySearch(history_directory, timeout_s=5, time_range=(since, now)).find(
        _ATTEMPT_EVENTS, shares=["mail"]
    )
    return [
        str(event["state"])
        for event in events
        if event.get("event") in _ATTEMPT_EVENTS
        and str(event.get("at")) >= since.isoformat()
        and event.get("state") not in (None, *_LOCAL_STATES)
    ]
