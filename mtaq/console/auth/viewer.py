"""The current request's user or API client, used to filter responses and attribute changes."""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import ContextVar
from typing import NamedTuple

from mtaq.config.console import ROLES, Role
from mtaq.console.auth.permissions import Scope
from mtaq.rules.audit_log import Author

ROLE_SCOPES: dict[Role, frozenset[Scope]] = {
    "view": frozenset({"view"}),
    "operate": frozenset({"view", "send", "inject", "content", "operate"}),
    "admin": frozenset({"view", "send", "inject", "content", "operate", "admin"}),
}


def expand_scopes(names: Iterable[str]) -> frozenset[Scope]:
    """Return an API token's scopes, including the implied ones."""
    scopes: set[Scope] = {"send"} if "send" in names else set()
    if "content" in names:
        scopes.add("content")
    if "inject" in names:
        scopes |= {"send", "inject"}
    for role in ROLES:
        if role in names:
            scopes |= ROLE_SCOPES[role]
    return frozenset(scopes)


class Viewer(NamedTuple):
    """A console user or API client.

    Attributes:
        name: The user or token name; empty when authentication is disabled.
        scopes: The granted permissions.
        domains: The domains that the viewer is restricted to, or ``None`` if unrestricted.
        is_api_client: Whether the request was authenticated with a token.
    """

    name: str = ""
    scopes: frozenset[Scope] = ROLE_SCOPES["admin"]
    domains: tuple[str, ...] | None = None
    is_api_client: bool = False

    @property
    def role(self) -> Role:
        """The highest role whose scopes have all been granted."""
        return next((role for role in reversed(ROLES) if ROLE_SCOPES[role] <= self.scopes), "view")


ANONYMOUS = Viewer()
"""The viewer for local requests when authentication is disabled."""

viewer: ContextVar[Viewer] = ContextVar("viewer", default=ANONYMOUS)
"""The viewer of the current request."""


def get_current_author() -> Author:
    """Return the current viewer as an author for the audit log."""
    caller = viewer.get()
    return Author(caller.name, "API" if caller.is_api_client else "console")
