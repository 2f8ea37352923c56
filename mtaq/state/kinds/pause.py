"""Pause delivery."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from mtaq.state.control import LiveControl
from mtaq.state.entry import Entry, Kind, Row, argument, arguments_of, digest, only_sender, only_tag, part, spelled
from mtaq.state.scopes import Scope, ScopeTable, Way

_NEVER = datetime.max.replace(tzinfo=UTC)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pause(Entry):
    """A rule that suspends delivery of matching messages."""

    scope: Scope = part(Scope)
    tag: str | None = only_tag()
    sender_domain: str | None = only_sender()

    def _id(self) -> str:
        return digest("pause", self.scope, self.tag, self.sender_domain, self.automatic)


CONDITIONS = {name: each for name, each in arguments_of(Pause).items() if name not in arguments_of(Entry)}
"""The arguments that select the messages to pause."""


def pause_for(control: LiveControl, way: Way, *, tags: Sequence[str], sender_domain: str) -> Pause | None:
    """Return the matching pause that expires last, or ``None``. *sender_domain* is empty for the null sender."""
    if "pauses" not in control.tables:
        return None
    found = control.holding("pauses", way, tags, sender_domain)
    return max(found, key=lambda pause: pause.expires_at or _NEVER, default=None)


def _read(values: dict[str, Any]) -> dict[str, Any]:
    if ("all" in values) == bool(values.keys() & CONDITIONS.keys()):
        raise ValueError("specify what to pause, or use --all")
    return values


def _row(pause: Pause) -> Row:
    return {**pause.scope.row(), "tag": pause.tag, "sender": spelled(pause.sender_domain), "automatic": pause.automatic}


Kind(
    name="pauses",
    entry=Pause,
    table=ScopeTable,
    verb="pause",
    adding="pause delivery of matching messages until the pause expires or is lifted with `mtaq resume`",
    one="pause",
    nothing="nothing is paused",
    row=_row,
    arguments={"all": argument("--all", "", None, "pause all delivery", action="store_true")},
    read=_read,
)
