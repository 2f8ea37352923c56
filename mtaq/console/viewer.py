"""Who asks: set for each request, so that every answer holds what its reader may see."""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import ContextVar
from typing import NamedTuple

from mtaq.config.console import ROLES, Role
from mtaq.console.rights import Scope
from mtaq.state.change_log import Author

SCOPES_OF: dict[Role, frozenset[Scope]] = {
    "view": frozenset({"view"}),
    "operate": frozenset({"view", "send", "inject", "operate"}),
    "admin": frozenset({"view", "send", "inject", "operate", "admin"}),
}


def scopes_of(words: Iterable[str]) -> frozenset[Scope]:
    """Return all that a token may do with these scopes: who may change something may look at it."""
    found: set[Scope] = {"send"} if "send" in words else set()
    if "inject" in words:
        found |= {"send", "inject"}
    for role in ROLES:
        if role in words:
            found |= SCOPES_OF[role]
    return frozenset(found)


class Viewer(NamedTuple):
    """Somebody who uses the console, or a program.

    Attributes:
        name: Empty where no login is needed.
        scopes: What they may do.
        domains: The only ones whose mail is shown; ``None`` for all.
        is_program: Did they come with a token?
    """

    name: str = ""
    scopes: frozenset[Scope] = SCOPES_OF["admin"]
    domains: tuple[str, ...] | None = None
    is_program: bool = False

    @property
    def role(self) -> Role:
        """The highest role all of whose rights they have."""
        return next((role for role in reversed(ROLES) if SCOPES_OF[role] <= self.scopes), "view")


ANYBODY = Viewer()
"""Whoever is at this machine, where no login is needed."""

viewer: ContextVar[Viewer] = ContextVar("viewer", default=ANYBODY)
"""Who asks now."""


def author() -> Author:
    """Return who asks now, for what they change."""
    who = viewer.get()
    return Author(who.name, "API" if who.is_program else "console")
