"""API routes that change rules and queues. Each accepts ``dry_run`` and returns an ``Effect``."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Annotated, Any

from fastapi import APIRouter, HTTPException, Path, Query, Request
from pydantic import BaseModel, ConfigDict, Field, create_model

from mtaq.console.api.idempotency import IdempotencyKey, IdempotentRoute, SharedKeyRoute
from mtaq.console.api.queries import ConsoleDep
from mtaq.console.schemas.rules import Effect, PurgeEffect
from mtaq.rules.rule import Argument, RuleType, get_rule_arguments
from mtaq.rules.types import RULE_TYPES

router = APIRouter(route_class=IdempotentRoute)
inject_router = APIRouter(route_class=SharedKeyRoute)

DryRun = Annotated[bool, Query(description="Preview the effect without changing anything.")]

_GENERATED_FIELDS = frozenset({"sha256"})
"""Fields that the console generates, which clients cannot set."""


@inject_router.post("/inject", status_code=202)
async def inject(
    request: Request, console: ConsoleDep, message: dict[str, Any], key: IdempotencyKey = "", dry_run: DryRun = False
) -> Effect:
    """Submit a message in the outbox JSON format.

    Instead of `recipient`, `recipients` may list up to 1,000 addresses. `ids` has the message ID of each.
    """
    return await console.inject(message, key, peer=request.client, dry_run=dry_run)


class DeadLetters(BaseModel):
    """A selection of dead letters."""

    model_config = ConfigDict(extra="forbid")

    reason: str = Field("", description="Select only the dead letters with this reason.")
    limit: int | None = Field(None, ge=1, le=2**31, description="The maximum number of messages to requeue.")


@router.post("/queues/dead/requeue")
async def requeue(console: ConsoleDep, which: DeadLetters, key: IdempotencyKey = "", dry_run: DryRun = False) -> Effect:
    """Return dead letters to their original queue."""
    return await console.requeue(which.reason, which.limit, dry_run=dry_run)


class OldMessages(BaseModel):
    """A selection of messages by age."""

    model_config = ConfigDict(extra="forbid")

    older_than: str = Field(max_length=100, description="An age, such as `30d`, or a UTC time.")


@router.post("/queues/{name:path}/purge")
async def purge(
    console: ConsoleDep, name: str, which: OldMessages, key: IdempotencyKey = "", dry_run: DryRun = False
) -> PurgeEffect:
    """Delete old dead letters, refused mail, reports or results. Use `dry_run` to get the count first."""
    return await console.purge(name, which.older_than, dry_run=dry_run)


class WaitingMessages(BaseModel):
    """A selection of deferred messages, by site or by ID."""

    model_config = ConfigDict(extra="forbid")

    site: str = Field("", max_length=1000, description="A site name, one of its MX hosts, or `*.example.com`.")
    ids: list[str] = Field([], max_length=1000, description="Message IDs.")


@router.post("/flush")
async def flush(
    console: ConsoleDep, which: WaitingMessages, key: IdempotencyKey = "", dry_run: DryRun = False
) -> Effect:
    """Retry deferred messages now. Throttles and pauses still apply."""
    return await console.flush(site=which.site, ids=which.ids, dry_run=dry_run)


def _build_field(argument: Argument) -> Any:
    """Return the pydantic type and field definition for a command-line argument."""
    options = argument.options
    field_type: Any = str | int | float
    if options.get("action") == "store_true":
        field_type = bool
    elif argument.is_list:
        field_type = list[str] | str
    description = options["help"] + (f" ({', '.join(map(str, options['choices']))})" if "choices" in options else "")
    return (
        (field_type, Field(description=description))
        if argument.is_required
        else (field_type | None, Field(None, description=description))
    )


def _to_form_values(values: Mapping[str, Any]) -> dict[str, str]:
    """Convert JSON values to form strings: lists become lines, and an empty string becomes ``<>``."""
    form = {}
    for name, value in values.items():
        if isinstance(value, list):
            form[name] = "\n".join(value)
        elif isinstance(value, bool):
            form |= {name: "on"} if value else {}
        elif value is not None:
            form[name] = ("<>" if value == "" else value) if isinstance(value, str) else json.dumps(value)
    return form


def _add_rule_routes(rule_type: RuleType) -> None:
    """Register the add, remove and test routes of a rule type."""
    path, noun = f"/{rule_type.name.replace('_', '-')}", rule_type.singular_name or rule_type.command.replace("-", " ")
    fields: dict[str, Any] = {
        name: _build_field(argument)
        for name, argument in get_rule_arguments(rule_type).items()
        if name not in _GENERATED_FIELDS
    }
    body: Any = create_model(
        f"New{rule_type.rule_class.__name__}",
        __config__=ConfigDict(extra="forbid"),
        __doc__=f"{rule_type.add_help}.",
        **fields,
    )

    async def add(console: ConsoleDep, entry: Any, key: IdempotencyKey = "", dry_run: DryRun = False) -> Effect:
        return await console.add_rule(
            rule_type.name, _to_form_values(entry.model_dump(exclude_unset=True)), dry_run=dry_run
        )

    add.__annotations__["entry"] = body  # a dynamic model cannot be named in an annotation
    router.post(path, name=f"add_{rule_type.name}", summary=f"Add: {rule_type.add_help}")(add)

    @router.delete(f"{path}/{{id:path}}", name=f"remove_{rule_type.name}", summary=f"Remove a {noun}")
    async def remove(
        console: ConsoleDep, id: Annotated[str, Path(min_length=1, max_length=400)], dry_run: DryRun = False
    ) -> Effect:
        effect: Effect | None = await console.remove_rule(rule_type.name, id, dry_run=dry_run)
        if effect is None:
            raise HTTPException(404, f"There is no {noun} {id}.")
        return effect

    if rule_type.test is not None:
        test_fields: dict[str, Any] = {
            name: _build_field(argument) for name, argument in rule_type.test.arguments.items()
        }
        test_model: Any = create_model(
            f"Test{rule_type.rule_class.__name__}", __config__=ConfigDict(extra="forbid"), **test_fields
        )

        async def test(console: ConsoleDep, values: Any) -> list[dict[str, Any]]:
            return await console.test_rules(rule_type.name, _to_form_values(values.model_dump(exclude_unset=True)))

        test.__annotations__["values"] = test_model
        router.post(f"{path}/test", name=f"test_{rule_type.name}", summary=f"Test: {rule_type.test.help}")(test)


for _rule_type in RULE_TYPES.values():
    _add_rule_routes(_rule_type)
