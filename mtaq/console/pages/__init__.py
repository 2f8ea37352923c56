"""The console's server-rendered HTML pages."""

from __future__ import annotations

from fastapi import APIRouter

from mtaq.console.pages import (
    content,
    mail,
    mail_actions,
    preferences,
    queue_actions,
    reference,
    reports,
    rules,
    secrets,
    settings,
    side_panels,
    suppressions,
    tail,
    trace,
    traffic,
    undo,
)

router = APIRouter()
_MODULES = (
    side_panels,
    traffic,
    queue_actions,
    mail,
    mail_actions,
    content,
    trace,
    tail,
    suppressions,
    secrets,
    rules,
    reports,
    settings,
    preferences,
    reference,
    undo,
)
for _module in _MODULES:
    router.include_router(_module.router)
