"""Pause delivery."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from mtaq.config.smarthost import validate_route_name
from mtaq.rules.rule import (
    Row,
    Rule,
    RuleType,
    argument,
    cli_field,
    declared_arguments,
    format_sender,
    hash_rule_id,
    nested_field,
    sender_filter_field,
    tag_filter_field,
)
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.scopes import DeliveryPath, Scope, ScopeTable

_NEVER = datetime.max.replace(tzinfo=UTC)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pause(Rule):
    """A rule that suspends delivery of matching messages.

    Attributes:
        sender: Limits an automatic pause of a route to one envelope sender, in lower case.
    """

    scope: Scope = nested_field(Scope)
    tag: str | None = tag_filter_field()
    sender_domain: str | None = sender_filter_field()
    route: str | None = cli_field(
        "--route",
        "NAME",
        validate_route_name,
        "only mail that uses this route; use `default` for the smarthost in the configuration file",
        default=None,
    )
    sender: str | None = None

    def _compute_id(self) -> str:
        later_fields = (value for value in (self.route, self.sender) if value is not None)  # stored IDs must not change
        return hash_rule_id("pause", self.scope, self.tag, self.sender_domain, self.automatic, *later_fields)


CONDITIONS = {
    name: argument for name, argument in declared_arguments(Pause).items() if name not in declared_arguments(Rule)
}
"""The arguments that select the messages to pause."""


def find_pause(
    rules: LiveRules, path: DeliveryPath, *, tags: Sequence[str], sender_domain: str, sender: str | None = None
) -> Pause | None:
    """Return the matching pause that expires last, or ``None``. The sender arguments are empty for the null sender."""
    if "pauses" not in rules.tables:
        return None
    matching_pauses = rules.find_matching("pauses", path, tags, sender_domain)
    pauses = [
        pause for pause in matching_pauses if pause.route in (None, path.route) and pause.sender in (None, sender)
    ]
    return max(pauses, key=lambda pause: pause.expires_at or _NEVER, default=None)


def _convert_arguments(values: dict[str, Any]) -> dict[str, Any]:
    if ("all" in values) == bool(values.keys() & CONDITIONS.keys()):
        raise ValueError("specify what to pause, or use --all")
    return values


def _format_row(pause: Pause) -> Row:
    return {
        **pause.scope.row(),
        "tag": pause.tag,
        "sender": format_sender(pause.sender_domain if pause.sender is None else pause.sender),
        "route": pause.route,
        "automatic": pause.automatic,
    }


RuleType(
    name="pauses",
    rule_class=Pause,
    table=ScopeTable,
    command="pause",
    add_help="pause delivery of matching messages until the pause expires or is lifted with `mtaq resume`",
    singular_name="pause",
    empty_text="nothing is paused",
    row=_format_row,
    arguments={"all": argument("--all", "", None, "pause all delivery", action="store_true")},
    convert_arguments=_convert_arguments,
)
