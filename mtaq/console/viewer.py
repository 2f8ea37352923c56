"""The current request's user or API client, used to filter responses and attribute changes."""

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
    """Return a token's scopes together with those that they imply."""
    found: set[Scope] = {"send"} if "send" in words else set()
    if "inject" in words:
        found |= {"send", "inject"}
    for role in ROLES:
        if role in words:
            found |= SCOPES_OF[role]
    return frozenset(found)


class Viewer(NamedTuple):
    """A console user or API client.

    Attributes:
        name: The user or token name; empty when authentication is disabled.
        scopes: The granted permissions.
        domains: The domains that the viewer is restricted to, or ``None`` if unrestricted.
        is_api_client: Whether the request was authenticated with a token.
    """

    name: str = ""
    scopes: frozenset[Scope] = SCOPES_OF["admin"]
    domains: tuple[str, ...] | None = None
    is_program: bool = False

    @property
    def role(self) -> Role:
        """The highest role whose scopes have all been granted."""
        return next((role for role in reversed(ROLES) if SCOPES_OF[role] <= self.scopes), "view")


ANYBODY = Viewer()
"""The viewer for local requests when authentication is disabled."""

viewer: ContextVar[Viewer] = ContextVar("viewer", default=ANYBODY)
"""The viewer of the current request."""


def author() -> Author:
    """Return the current viewer as an author for the audit log."""
    who = viewer.get()
    return Author(who.name, "API" if who.is_program else "console")
