"""The console's server-rendered HTML pages."""

from __future__ import annotations

from fastapi import APIRouter

from mtaq.console.pages import (
    beside,
    entries,
    mail,
    mail_actions,
    queue_actions,
    reader,
    reference,
    reports,
    secrets,
    settings,
    story,
    suppressed,
    tail,
    traffic,
    undo,
)

router = APIRouter()
_PARTS = (
    beside, traffic, queue_actions, mail, mail_actions, story, tail, suppressed, secrets, entries, reports, settings,
    reader, reference, undo,
)  # fmt: skip
for _part in _PARTS:
    router.include_router(_part.router)
