"""API routes that change rules and queues. Each accepts ``dry_run`` and returns an ``Effect``."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Annotated, Any

from fastapi import APIRouter, HTTPException, Path, Query
from pydantic import BaseModel, ConfigDict, Field, create_model

from mtaq.console.answers import Effect
from mtaq.console.api.once import Key, OnceRoute, SharedKeyRoute
from mtaq.console.api.reading import Asked
from mtaq.console.pages.sentences import arguments
from mtaq.state.entry import Argument, Kind
from mtaq.state.kinds import KINDS

router = APIRouter(route_class=OnceRoute)
mailing = APIRouter(route_class=SharedKeyRoute)

DryRun = Annotated[bool, Query(description="Preview the effect without changing anything.")]

_SECRETS = frozenset({"sha256"})
"""Fields that the console generates, which clients cannot set."""


@mailing.post("/inject", status_code=202)
async def inject(console: Asked, message: dict[str, Any], key: Key = "", dry_run: DryRun = False) -> Effect:
    """Submit a message in the [outbox JSON format](message-json.md)."""
    return await console.inject(message, key, dry_run=dry_run)


class DeadLetters(BaseModel):
    """A selection of dead letters."""

    model_config = ConfigDict(extra="forbid")

    reason: str = Field("", description="Only dead letters with this reason.")
    limit: int | None = Field(None, ge=1, le=2**31, description="The maximum number of messages.")


@router.post("/queues/dead/requeue")
async def requeue(console: Asked, which: DeadLetters, key: Key = "", dry_run: DryRun = False) -> Effect:
    """Return dead letters to their original queue."""
    return await console.requeue(which.reason, which.limit, dry_run=dry_run)


class WaitingMessages(BaseModel):
    """A selection of deferred messages, by site or by ID."""

    model_config = ConfigDict(extra="forbid")

    site: str = Field("", max_length=1000, description="A site name, one of its MX hosts, or `*.example.com`.")
    ids: list[str] = Field([], max_length=1000, description="Message IDs.")


@router.post("/flush")
async def flush(console: Asked, which: WaitingMessages, key: Key = "", dry_run: DryRun = False) -> Effect:
    """Retry deferred messages now. Throttles and pauses still apply."""
    return await console.flush(site=which.site, ids=which.ids, dry_run=dry_run)


def _field(argument: Argument) -> Any:
    """Return the pydantic type and field definition for a command-line argument."""
    how = argument.how
    kind: Any = str | int | float
    if how.get("action") == "store_true":
        kind = bool
    elif how.get("action") == "append" or how.get("nargs") == "+":
        kind = list[str] | str
    about = how["help"] + (f" ({', '.join(map(str, how['choices']))})" if "choices" in how else "")
    is_required = how.get("required", not argument.flags)
    return (kind, Field(description=about)) if is_required else (kind | None, Field(None, description=about))


def _texts(given: Mapping[str, Any]) -> dict[str, str]:
    """Convert JSON values to form strings: lists become lines, and an empty string becomes ``<>``."""
    found = {}
    for name, value in given.items():
        if isinstance(value, list):
            found[name] = "\n".join(value)
        elif isinstance(value, bool):
            found |= {name: "on"} if value else {}
        elif value is not None:
            found[name] = ("<>" if value == "" else value) if isinstance(value, str) else json.dumps(value)
    return found


def _add_kind(kind: Kind) -> None:
    """Register the add, remove and test routes of a rule type."""
    path, one = f"/{kind.name.replace('_', '-')}", kind.one or kind.verb.replace("-", " ")
    fields: dict[str, Any] = {name: _field(each) for name, each in arguments(kind).items() if name not in _SECRETS}
    body: Any = create_model(
        f"New{kind.entry.__name__}", __config__=ConfigDict(extra="forbid"), __doc__=f"{kind.adding}.", **fields
    )

    async def add(console: Asked, entry: Any, key: Key = "", dry_run: DryRun = False) -> Effect:
        return await console.add_entry(kind.name, _texts(entry.model_dump(exclude_unset=True)), dry_run=dry_run)

    add.__annotations__["entry"] = body  # a dynamic model cannot be named in an annotation
    router.post(path, name=f"add_{kind.name}", summary=f"Add: {kind.adding}")(add)

    @router.delete(f"{path}/{{id:path}}", name=f"remove_{kind.name}", summary=f"Remove a {one}")
    async def remove(
        console: Asked, id: Annotated[str, Path(min_length=1, max_length=400)], dry_run: DryRun = False
    ) -> Effect:
        effect: Effect | None = await console.remove_entry(kind.name, id, dry_run=dry_run)
        if effect is None:
            raise HTTPException(404, f"There is no {one} {id}.")
        return effect

    if kind.test is not None:
        asked: dict[str, Any] = {name: _field(each) for name, each in kind.test.arguments.items()}
        question: Any = create_model(f"Test{kind.entry.__name__}", __config__=ConfigDict(extra="forbid"), **asked)

        async def test(console: Asked, values: Any) -> list[dict[str, Any]]:
            return await console.test_entry(kind.name, _texts(values.model_dump(exclude_unset=True)))

        test.__annotations__["values"] = question
        router.post(f"{path}/test", name=f"test_{kind.name}", summary=f"Test: {kind.test.words}")(test)


for _kind in KINDS.values():
    _add_kind(_kind)
