"""Base classes and field declarations shared by all rule types.

Each rule type is one module in ``mtaq/rules/types``. It defines a dataclass whose fields declare their command-line
arguments, a lookup table, and a ``RuleType`` that registers both with the database, the CLI and the workers. Invalid
rules raise ``ValueError`` with a message for the user.
"""

from __future__ import annotations

import hashlib
import json
import operator
from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, astuple, dataclass, field, fields, replace
from datetime import datetime
from typing import Any, NamedTuple, Self, TypeVar

from mtaq.model.masking import MASK, unmask_properties
from mtaq.rules.values import (
    parse_count,
    parse_future_time,
    parse_property,
    parse_reason,
    parse_secret,
    parse_sender_domain,
    parse_tag,
)

T = TypeVar("T")

Row = Mapping[str, str | bool | datetime | None]
"""A rule as a table row: a mapping of column name to value."""


class Argument(NamedTuple):
    """Parameters for ``ArgumentParser.add_argument``. The ``type`` option may raise ``ValueError``."""

    flags: tuple[str, ...]
    options: Mapping[str, Any]

    @property
    def is_required(self) -> bool:
        """Whether the command-line argument is required."""
        return bool(self.options.get("required", not self.flags and self.options.get("nargs") != "*"))

    @property
    def is_list(self) -> bool:
        """Whether the argument takes several values."""
        return self.options.get("action") == "append" or self.options.get("nargs") in ("+", "*")


def argument(flags: str, metavar: str, parse: Callable[[str], Any] | None, help: str, **options: Any) -> Argument:
    """Declare a command-line argument.

    Args:
        flags: Space-separated flags; empty for a positional argument.
        metavar: The placeholder in the usage text; empty for switches and choices.
        parse: Parses the value or raises ``ValueError``; ``None`` keeps the string.
        help: One line of help.
        options: Passed on to ``ArgumentParser.add_argument``.
    """
    optional_keywords = {"metavar": metavar or None, "type": parse}
    return Argument(
        tuple(flags.split()),
        {name: value for name, value in optional_keywords.items() if value} | {"help": help} | options,
    )


def cli_field(
    flags: str, metavar: str, parse: Callable[[str], Any] | None, help: str,
    *, default: Any = MISSING, cli_default: Any = None, **options: Any,
) -> Any:  # fmt: skip
    """Declare a dataclass field and the argument of the ``add`` command that sets it.

    Args:
        default: The field's default. Default values are not stored, so a released default must never change.
        cli_default: The command-line default for a field that has no default of its own.
    """
    if cli_default is not None:
        options["default"] = cli_default
    default_options: Any = {"default_factory": dict} if default == {} else {"default": default}
    return field(metadata={"argument": argument(flags, metavar, parse, help, **options)}, **default_options)


def secret_field(flags: str, help: str) -> Any:
    """Declare an optional secret. The command line reads it from a file, which keeps it out of process lists."""
    metadata = {"argument": argument(flags, "FILE", parse_secret, help), "secret": True}
    return field(default=None, repr=False, metadata=metadata)


def secret_fields(cls: type) -> tuple[str, ...]:
    """Return the names of the fields that *cls* declares with ``secret_field``."""
    return tuple(data_field.name for data_field in fields(cls) if "secret" in data_field.metadata)


def nested_field(cls: type, *, default: Any = MISSING, exclude: Sequence[str] = ()) -> Any:
    """Declare a nested dataclass whose fields, except those in *exclude*, become separate arguments."""
    return field(default=default, metadata={"part": cls, "without": exclude})


def reason_field() -> Any:
    """Declare the ``reason`` field."""
    return cli_field("--reason", "TEXT", parse_reason, "a comment, shown when the rules are listed", default="")


def expiry_field(flags: str = "--expires --for") -> Any:
    """Declare the ``expires_at`` field."""
    return cli_field(
        flags, "WHEN", parse_future_time,
        "when the rule expires: a UTC time or a duration (10m, 2h, 1d or seconds); default: never", default=None,
    )  # fmt: skip


def tag_filter_field() -> Any:
    """Declare the ``tag`` field, which restricts a rule to messages with that tag. ``None`` matches all."""
    return cli_field("--tag", "TAG", parse_tag, "only messages with this tag", default=None)


def sender_filter_field() -> Any:
    """Declare the ``sender_domain`` filter. ``""`` matches the null sender and ``None`` matches all."""
    return cli_field(
        "--sender-domain", "DOMAIN", parse_sender_domain,
        "only messages with this envelope sender domain; <> for the null sender", default=None,
    )  # fmt: skip


def position_field() -> Any:
    """Declare the ``position`` field. Rules are evaluated in ascending order."""
    return cli_field(
        "--position",
        "N",
        parse_count,
        "the rule's position; lower numbers are evaluated first; default: 100",
        cli_default=100,
    )


def properties_field() -> Any:
    """Declare the ``properties`` field: message properties to set. A value of ``None`` removes the property."""
    return cli_field(
        "--set", "NAME=VALUE", parse_property,
        "set a message property; VALUE is JSON or plain text, or empty to remove the property; may be repeated",
        action="append", default={},
    )  # fmt: skip


def add_tags_field() -> Any:
    """Declare the ``add_tags`` field: tags to add to the message."""
    return cli_field(
        "--add-tag", "TAG", parse_tag, "add a tag to the message; may be repeated", action="append", default=()
    )


def format_sender(sender: str | None) -> str | None:
    """Format an envelope sender or its domain, showing the null sender as ``<>``."""
    return "<>" if sender == "" else sender


def declared_arguments(cls: type) -> dict[str, Argument]:
    """Return the command-line arguments declared by *cls*, by field name."""
    arguments: dict[str, Argument] = {}
    for class_field in fields(cls):
        if "argument" in class_field.metadata:
            arguments[class_field.name] = class_field.metadata["argument"]
        elif "part" in class_field.metadata:
            parts = declared_arguments(class_field.metadata["part"])
            arguments |= {name: parts[name] for name in parts if name not in class_field.metadata["without"]}
    return arguments


def build_from_arguments(cls: type[T], values: Mapping[str, Any], **kwargs: Any) -> T:
    """Instantiate *cls* from parsed arguments. *values* contains only the arguments that were given.

    Raises:
        ValueError: The combination of values is invalid.
    """
    for class_field in fields(cls):  # type: ignore[arg-type]  # a data class
        if "part" in class_field.metadata:
            kwargs[class_field.name] = build_from_arguments(class_field.metadata["part"], values)
        elif class_field.name in values:
            value = values[class_field.name]
            if isinstance(value, list):
                value = dict(value) if class_field.name == "properties" else tuple(value)
            kwargs[class_field.name] = value
    return cls(**kwargs)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """Base class of all rules.

    Attributes:
        id: Derived from the rule's conditions, so a rule with the same conditions replaces the old one.
        reason: The operator's note, or the cause of an automatic rule; may be empty.
        expires_at: The expiry time, or ``None`` for a permanent rule.
        automatic: Whether mtaq added the rule itself.
        created_at: When the rule was added or last changed.
    """

    id: str = field(init=False, default="")
    reason: str = reason_field()
    expires_at: datetime | None = expiry_field()
    automatic: bool = False
    created_at: datetime

    def __post_init__(self) -> None:
        self._validate()
        self._set(id=self._compute_id())

    def _validate(self) -> None:
        """Raise ``ValueError`` if the combination of fields is invalid."""

    def check_usable(self) -> None:
        """Raise ``ValueError`` if the rule can never work. Only new rules are checked, so stored ones keep loading."""

    def _compute_id(self) -> str:
        raise NotImplementedError

    def _set(self, **values: Any) -> None:
        """Set normalized values on the frozen instance. Only for use during validation."""
        for name, value in values.items():
            object.__setattr__(self, name, value)

    def is_expired(self, now: datetime) -> bool:
        """Return whether the rule has expired."""
        return self.expires_at is not None and self.expires_at <= now

    def masked(self) -> Self:
        """Return the rule with ``MASK`` in its secret fields, for display."""
        masks: dict[str, Any] = {name: MASK for name in secret_fields(type(self)) if getattr(self, name) is not None}
        return replace(self, **masks) if masks else self

    def may_inherit_secrets(self, previous_rule: Rule) -> bool:
        """Return whether masked secret fields may be filled in from the rule that this one replaces."""
        return False


def restore_secrets(rule: Any, previous_rule: Rule | None) -> Any:
    """Replace a rule's masked credentials with the real ones from the previous version of the rule.

    Raises:
        ValueError: The previous version has no matching credentials.
    """
    for name in secret_fields(type(rule)):
        if getattr(rule, name) == MASK:
            if (
                previous_rule is None
                or getattr(previous_rule, name) is None
                or not rule.may_inherit_secrets(previous_rule)
            ):
                label = name.replace("_", " ")
                raise ValueError(f"the destination is new or has changed; enter the real {label} instead of {MASK}")
            rule = replace(rule, **{name: getattr(previous_rule, name)})
    if not getattr(rule, "properties", None):
        return rule
    return replace(rule, properties=unmask_properties(rule.properties, getattr(previous_rule, "properties", {})))


def hash_rule_id(*parts: object) -> str:
    """Hash *parts* into a rule ID that is stable across processes and versions."""
    return hashlib.blake2b(json.dumps(parts, default=astuple).encode(), digest_size=5).hexdigest()


class RuleTestCommand(NamedTuple):
    """The ``test`` subcommand of a rule type, which shows the rules that match given input.

    Attributes:
        help: The subcommand's help text.
        empty_text: Printed when no rule matches; if empty, the rule type's ``empty_text`` is used.
        arguments: The subcommand's arguments, by name.
        run: Called with the live rules and the parsed arguments; returns rules, rows or a single mapping.
        is_failure: Returns whether a result should give exit status 1.
    """

    help: str
    empty_text: str
    arguments: Mapping[str, Argument]
    run: Callable[[Any, Mapping[str, Any]], Any]
    is_failure: Callable[[Any], bool] = operator.not_


def _default_sort_key(rule: Any) -> tuple[Any, ...]:
    return getattr(rule, "position", 0), rule.scope.sort_key() if hasattr(rule, "scope") else (), rule.id


@dataclass(frozen=True, kw_only=True, eq=False)
class RuleType:
    """The definition of a rule type. Instances register themselves in ``RULE_TYPES``.

    Attributes:
        name: The name used in the database and by ``LiveRules.on_change``.
        rule_class: The rule's dataclass.
        table: Builds the lookup table from all rules. Types with automatic rules need an ``add`` method on it.
        command: The CLI command and module name. `mtaq help` shows the first line of the module's docstring.
        add_command: The subcommand that adds a rule.
        add_help: The help text of that subcommand.
        singular_name: The display name of one rule.
        empty_text: Printed when there are no rules.
        row: Returns a rule's table columns, apart from its ID, expiry and reason.
        sort_key: The sort key for listings.
        id_metavar: The placeholder for the ID in the usage text.
        name_field: A unique field that ``show`` and ``remove`` accept in place of the ID.
        repeated_field: A field that accepts several values and creates one rule for each. Users refer to such rules by
            this value instead of an ID, and ``row`` returns all their columns.
        key_fields: The fields that identify a rule when ``repeated_field`` is set.
        kept_fields: Fields that the CLI copies from the replaced rule if the first of them is not given.
        format_added: Formats the confirmation message, given the added rule and whether it is new.
        arguments: Additional arguments that are not fields, by name.
        exclude: Fields of ``Rule`` that this type does not support.
        convert_arguments: Converts parsed arguments to field values.
        test: The ``test`` subcommand, if any.
        extra_commands_module: A module that registers additional subcommands.
        used_inbound: Whether the SMTP server loads these rules. Delivery workers load all types.
        is_bounded: Whether the number of rules is limited to ``store.MAX_RULES``.
    """

    name: str
    rule_class: type[Rule]
    table: Callable[[Sequence[Any]], Any]
    command: str
    add_command: str = "add"
    add_help: str
    singular_name: str = ""
    empty_text: str
    row: Callable[[Any], Row]
    sort_key: Callable[[Any], Any] = _default_sort_key
    id_metavar: str = "ID"
    name_field: str = ""
    repeated_field: str = ""
    key_fields: Sequence[str] = ()
    kept_fields: Sequence[str] = ()
    format_added: Callable[[Any, bool], str] | None = None
    arguments: Mapping[str, Argument] = field(default_factory=dict)
    exclude: Sequence[str] = ()
    convert_arguments: Callable[[dict[str, Any]], dict[str, Any]] = dict
    test: RuleTestCommand | None = None
    extra_commands_module: str = ""
    used_inbound: bool = False
    is_bounded: bool = True

    def __post_init__(self) -> None:
        RULE_TYPES[self.name] = self

    def build_rule(self, values: Mapping[str, Any], now: datetime, *, is_new: bool = True) -> Any:
        """Build a rule from parsed arguments. *values* contains only the arguments that were given.

        Args:
            is_new: False if the rule only identifies a stored one, which need not be usable.

        Raises:
            ValueError: The combination of values is invalid.
        """
        rule = build_from_arguments(self.rule_class, self.convert_arguments(dict(values)), created_at=now)
        if is_new:
            rule.check_usable()
        return rule


RULE_TYPES: dict[str, RuleType] = {}
"""Rule types by name. Import it from ``mtaq.rules.types`` to be sure that all are registered."""


def get_rule_type(rule: Rule) -> RuleType:
    """Return the type of *rule*."""
    return next(rule_type for rule_type in RULE_TYPES.values() if type(rule) is rule_type.rule_class)


def get_rule_arguments(rule_type: RuleType) -> dict[str, Argument]:
    """Return all arguments of a rule type, by name, with the common ones last."""
    specs = declared_arguments(rule_type.rule_class)
    common_specs = {name: specs.pop(name) for name in declared_arguments(Rule)}
    return (
        specs
        | dict(rule_type.arguments)
        | {name: argument for name, argument in common_specs.items() if name not in rule_type.exclude}
    )
