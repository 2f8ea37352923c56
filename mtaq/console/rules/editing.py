"""List, change and test rules of any type. New types in ``mtaq.rules.types`` need no code here."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple, TypeVar

from mtaq.console.auth.viewer import get_current_author
from mtaq.console.formatting import spell_count
from mtaq.console.rules.nouns import get_rule_noun
from mtaq.console.schemas.common import Headline
from mtaq.console.schemas.rules import RuleField, RuleList, RuleRow
from mtaq.model.masking import mask_properties
from mtaq.model.times import utc_now
from mtaq.rules.database import Database, Versions, run_with_database
from mtaq.rules.rows import to_json
from mtaq.rules.rule import Argument, Row, Rule, RuleType, get_rule_arguments, restore_secrets
from mtaq.rules.rule_set import build_live_rules
from mtaq.rules.scopes import DeliveryPath
from mtaq.rules.types import RULE_TYPES
from mtaq.rules.types.dkim import generate, parse_key_fields

T = TypeVar("T")

RulesByType = dict[str, list[Any]]
"""Rules by the name of their type."""

#: Database timeout.
QUERY_TIMEOUT_S = 10.0

#: Rule fields that are never displayed.
SECRET_FIELDS = frozenset({"pem", "sha256"})


class RuleUpdate(NamedTuple):
    """The arguments of one ``RuleService.change`` call."""

    type_name: str
    put: tuple[Rule, ...]
    remove: tuple[str, ...]


class RuleService:
    """Access to the rule database at *address*.

    All methods raise ``StateUnavailable`` or ``TimeoutError`` if the database is unreachable.

    Args:
        on_change: Awaited after each change, so that cached rules are current before it is reported as done.
    """

    def __init__(self, address: str, *, on_change: Callable[[], Awaitable[None]], recipient_delimiter: str) -> None:
        self._address = address
        self._on_change = on_change
        self._recipient_delimiter = recipient_delimiter

    async def list(self, type_name: str) -> RuleList:
        """Return the unexpired rules of one type, formatted for display."""
        now, rule_type = utc_now(), RULE_TYPES[type_name]
        stored_rules = await self._with_database(lambda database: database.list_rules(type_name))
        rules = sorted((rule for rule in stored_rules if not rule.is_expired(now)), key=rule_type.sort_key)
        return RuleList(
            kind=type_name,
            verb=rule_type.command,
            headline=Headline(text=_format_headline(rule_type, len(rules))),
            rows=[format_rule_row(rule_type, rule) for rule in rules],
            fields=list_input_fields(rule_type),
            test=None
            if rule_type.test is None
            else [_build_field(*named_argument) for named_argument in rule_type.test.arguments.items()],
        )

    async def read(self, *type_names: str) -> Mapping[str, Sequence[Rule]]:
        """Return the unexpired rules of the given types."""
        now = utc_now()
        _, rules_by_type = await self._with_database(lambda database: database.read(type_names))
        return {
            type_name: [rule for rule in rules if not rule.is_expired(now)]
            for type_name, rules in rules_by_type.items()
        }

    async def read_changed(
        self, type_names: Sequence[str], known_versions: Versions | None
    ) -> tuple[Versions, RulesByType]:
        """Return the version counters, and all rules (even expired ones) of each type whose version changed."""
        return await self._with_database(lambda database: database.read(type_names, known_versions=known_versions))

    async def list_site_pauses(self, site: str) -> Sequence[RuleRow]:
        """Return the pauses that apply to all mail for *site*, regardless of sender."""
        rules = build_live_rules(await self.read("pauses"), utc_now)
        if "pauses" not in rules.tables:
            return []
        path = DeliveryPath(site[1:]) if site.startswith("@") else DeliveryPath("", site)
        return [format_rule_row(RULE_TYPES["pauses"], pause) for pause in rules.find_matching("pauses", path)]

    async def change(self, type_name: str, put: Sequence[Rule] = (), remove: Sequence[str] = ()) -> RuleUpdate:
        """Add, replace and delete rules, and return a ``RuleUpdate`` that undoes the change.

        Raises:
            TooManyRules: Nothing was changed.
            ValueError: A masked password cannot be restored; nothing was changed.
        """
        changed_ids = {*remove, *(rule.id for rule in put)}

        def operation(database: Database) -> RuleUpdate:
            now = utc_now()
            existing_rules = [
                rule for rule in database.list_rules(type_name) if rule.id in changed_ids and not rule.is_expired(now)
            ]
            if put:
                stored_rules = {rule.id: rule for rule in existing_rules}
                # Editing a rule's conditions changes its ID, so the old version is the one being removed.
                restored_rules = [
                    restore_secrets(rule, stored_rules.get(remove[0] if remove else rule.id)) for rule in put
                ]
                database.put(restored_rules, now=now)
            if remove:
                database.remove(type_name, remove, now=now)
            return RuleUpdate(
                type_name, tuple(existing_rules), tuple(changed_ids - {rule.id for rule in existing_rules})
            )

        undo = await self._with_database(operation)
        await self._on_change()
        return undo

    async def test(self, type_name: str, values: Mapping[str, Any]) -> Sequence[Row]:
        """Run the test command of a rule type on *values* and return its rows."""
        rule_type = RULE_TYPES[type_name]
        assert rule_type.test is not None, "only called for rule types that have a test"
        _, rules_by_type = await self._with_database(lambda database: database.read())
        values = {**values, "recipient_delimiter": self._recipient_delimiter}
        result = rule_type.test.run(build_live_rules(rules_by_type, utc_now), values)
        results = [result] if isinstance(result, Mapping) else list(result)
        return [
            {"id": matched_rule.id, **rule_type.row(matched_rule)} if isinstance(matched_rule, Rule) else matched_rule
            for matched_rule in results
        ]

    async def _with_database(self, operation: Callable[[Database], T]) -> T:
        return await run_with_database(self._address, operation, author=get_current_author(), timeout_s=QUERY_TIMEOUT_S)


def _format_headline(rule_type: RuleType, count: int) -> str:
    if not count:
        return f"{rule_type.empty_text[0].upper()}{rule_type.empty_text[1:]}."
    return f"{spell_count(count, get_rule_noun(rule_type.name))} {'is' if count == 1 else 'are'} active."


def build_rule(rule_type: RuleType, values: Mapping[str, Any]) -> Any:
    """Build a rule from parsed form values.

    Unlike on the command line, a DKIM ``key`` is the PEM text, because remote users must not be able to read local
    files. If it is omitted, a key is generated.

    Raises:
        ValueError: The combination of values is invalid.
    """
    if "oauth2_token_file" in values:  # its content would be sent to a host of the user's choice
        raise ValueError("a route with a token file can only be added or changed from the command line")
    if rule_type.name == "dkim_keys":
        options = dict(values)
        pem = str(options.pop("key", None) or generate("rsa-sha256"))
        values = options | parse_key_fields(pem)
    return rule_type.build_rule(values, utc_now())


def format_rule_row(rule_type: RuleType, rule: Any) -> RuleRow:
    """Format *rule* as a row of a listing."""
    columns: dict[str, str | bool | datetime | None] = dict(rule_type.row(rule))
    values = {name: value for name, value in _flatten(to_json(rule.masked())).items() if name not in SECRET_FIELDS}
    if "properties" in values:
        values["properties"] = mask_properties(values["properties"])
    return RuleRow(
        id=rule.id, cells=columns, values=values, expires_at=rule.expires_at, reason=rule.reason,
        automatic=rule.automatic, created_at=rule.created_at,
    )  # fmt: skip


def _flatten(values: dict[str, Any]) -> dict[str, Any]:
    """Flatten nested fields to match the names of the command-line arguments."""
    flat_values: dict[str, Any] = {}
    for name, value in values.items():
        flat_values |= _flatten(value) if isinstance(value, dict) and name != "properties" else {name: value}
    return flat_values


def list_input_fields(rule_type: RuleType) -> list[RuleField]:
    """Return the input fields of a rule type, with the common fields last."""
    return [_build_field(name, argument) for name, argument in get_rule_arguments(rule_type).items()]


def _build_field(name: str, argument: Argument) -> RuleField:
    options = argument.options
    return RuleField(
        name=name,
        flag=argument.flags[0] if argument.flags else "",
        help=options["help"],
        metavar=options.get("metavar") or "",
        choices=list(options.get("choices", ())),
        required=argument.is_required,
        several=argument.is_list,
        is_switch=options.get("action") == "store_true",
    )
