"""Base classes and field declarations shared by all rule types.

Each rule type is one module in ``mtaq/state/kinds``. It defines a dataclass whose fields declare their command-line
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
from typing import Any, NamedTuple, TypeVar

from mtaq.model.masking import unmask_properties
from mtaq.state.values import parse_count, parse_end, parse_property, parse_reason, parse_sender_domain, parse_tag

T = TypeVar("T")

Row = Mapping[str, str | bool | datetime | None]
"""A rule as a table row: a mapping of column name to value."""


class Argument(NamedTuple):
    """Parameters for ``ArgumentParser.add_argument``. The ``type`` option may raise ``ValueError``."""

    flags: tuple[str, ...]
    how: Mapping[str, Any]


def argument(flags: str, metavar: str, parse: Callable[[str], Any] | None, help: str, **how: Any) -> Argument:
    """Declare a command-line argument.

    Args:
        flags: Space-separated flags; empty for a positional argument.
        metavar: The placeholder in the usage text; empty for switches and choices.
        parse: Parses the value or raises ``ValueError``; ``None`` keeps the string.
        help: One line of help.
        options: Passed on to ``ArgumentParser.add_argument``.
    """
    said = {"metavar": metavar or None, "type": parse}
    return Argument(tuple(flags.split()), {name: each for name, each in said.items() if each} | {"help": help} | how)


def typed(
    flags: str, metavar: str, parse: Callable[[str], Any] | None, help: str,
    *, default: Any = MISSING, usually: Any = None, **how: Any,
) -> Any:  # fmt: skip
    """Declare a dataclass field and the argument of the ``add`` command that sets it.

    Args:
        default: The field's default. Default values are not stored, so a released default must never change.
        cli_default: The command-line default for a field that has no default of its own.
    """
    if usually is not None:
        how["default"] = usually
    given: Any = {"default_factory": dict} if default == {} else {"default": default}
    return field(metadata={"argument": argument(flags, metavar, parse, help, **how)}, **given)


def part(cls: type, *, default: Any = MISSING, without: Sequence[str] = ()) -> Any:
    """Declare a nested dataclass whose fields, except those in *exclude*, become separate arguments."""
    return field(default=default, metadata={"part": cls, "without": without})


def why() -> Any:
    """Declare the ``reason`` field."""
    return typed("--reason", "TEXT", parse_reason, "a note to show in listings", default="")


def until(flags: str = "--expires --for") -> Any:
    """Declare the ``expires_at`` field."""
    return typed(
        flags, "WHEN", parse_end, "expiry, as a duration (seconds, 10m, 2h, 1d) or a UTC time; default: never",
        default=None,
    )  # fmt: skip


def only_tag() -> Any:
    """Declare the ``tag`` field, which restricts a rule to messages with that tag. ``None`` matches all."""
    return typed("--tag", "TAG", parse_tag, "only messages with this tag", default=None)


def only_sender() -> Any:
    """Declare the ``sender_domain`` filter. ``""`` matches the null sender and ``None`` matches all."""
    return typed(
        "--sender-domain", "DOMAIN", parse_sender_domain,
        "only messages with this envelope sender domain; <> for the null sender", default=None,
    )  # fmt: skip


def in_order() -> Any:
    """Declare the ``position`` field. Rules are evaluated in ascending order."""
    return typed("--position", "N", parse_count, "evaluation order, lowest first; default: 100", usually=100)


def new_properties() -> Any:
    """Declare the ``properties`` field: message properties to set. A value of ``None`` removes the property."""
    return typed(
        "--set", "NAME=VALUE", parse_property,
        "set a message property to JSON or text; an empty value removes it; may be repeated",
        action="append", default={},
    )  # fmt: skip


def new_tags() -> Any:
    """Declare the ``add_tags`` field: tags to add to the message."""
    return typed(
        "--add-tag", "TAG", parse_tag, "add a tag to the message; may be repeated", action="append", default=()
    )


def spelled(path: str | None) -> str | None:
    """Format an envelope sender or its domain, showing the null sender as ``<>``."""
    return "<>" if path == "" else path


def arguments_of(cls: type) -> dict[str, Argument]:
    """Return the command-line arguments declared by *cls*, by field name."""
    found: dict[str, Argument] = {}
    for each in fields(cls):
        if "argument" in each.metadata:
            found[each.name] = each.metadata["argument"]
        elif "part" in each.metadata:
            parts = arguments_of(each.metadata["part"])
            found |= {name: parts[name] for name in parts if name not in each.metadata["without"]}
    return found


def made(cls: type[T], values: Mapping[str, Any], **more: Any) -> T:
    """Build a *cls* from parsed arguments. *values* contains only the arguments that were given.

    Raises:
        ValueError: The combination of values is invalid.
    """
    for each in fields(cls):  # type: ignore[arg-type]  # a data class
        if "part" in each.metadata:
            more[each.name] = made(each.metadata["part"], values)
        elif each.name in values:
            value = values[each.name]
            if isinstance(value, list):
                value = dict(value) if each.name == "properties" else tuple(value)
            more[each.name] = value
    return cls(**more)


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """Base class of all rules.

    Attributes:
        id: Derived from the rule's conditions, so a rule with the same conditions replaces the old one.
        reason: The operator's note, or the cause of an automatic rule; may be empty.
        expires_at: The expiry time, or ``None`` for a permanent rule.
        automatic: Whether mtaq added the rule itself.
        created_at: When the rule was added or last changed.
    """

    id: str = field(init=False, default="")
    reason: str = why()
    expires_at: datetime | None = until()
    automatic: bool = False
    created_at: datetime

    def __post_init__(self) -> None:
        self._check()
        self._set(id=self._id())

    def _check(self) -> None:
        """Raise ``ValueError`` if the combination of fields is invalid."""

    def _id(self) -> str:
        raise NotImplementedError

    def _set(self, **values: Any) -> None:
        """Set normalized values on the frozen instance. Only for use during validation."""
        for name, value in values.items():
            object.__setattr__(self, name, value)

    def is_over(self, now: datetime) -> bool:
        """Return whether the rule has expired."""
        return self.expires_at is not None and self.expires_at <= now


def restore_secrets(entry: Any, previous: Entry | None) -> Any:
    """Return *entry* with its masked credentials taken from the rule that it replaces.

    Raises:
        ValueError: That rule has no matching credentials.
    """
    if not getattr(entry, "properties", None):
        return entry
    return replace(entry, properties=unmask_properties(entry.properties, getattr(previous, "properties", {})))


def digest(*parts: object) -> str:
    """Hash *parts* into a rule ID that is stable across processes and versions."""
    return hashlib.blake2b(json.dumps(parts, default=astuple).encode(), digest_size=5).hexdigest()


class Test(NamedTuple):
    """The ``test`` subcommand of a rule type, which shows the rules that match given input.

    Attributes:
        help: The subcommand's help text.
        empty_text: Printed when no rule matches; if empty, the rule type's ``empty_text`` is used.
        arguments: The subcommand's arguments, by name.
        run: Called with the live rules and the parsed arguments; returns rules, rows or a single mapping.
        is_failure: Returns whether a result should give exit status 1.
    """

    words: str
    nothing: str
    arguments: Mapping[str, Argument]
    answer: Callable[[Any, Mapping[str, Any]], Any]
    fails: Callable[[Any], bool] = operator.not_


def _by_scope(entry: Any) -> tuple[Any, ...]:
    return getattr(entry, "position", 0), entry.scope.place() if hasattr(entry, "scope") else (), entry.id


@dataclass(frozen=True, kw_only=True, eq=False)
class Kind:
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
        repeated_field: A field that accepts several values and creates one rule for each. Users refer to such rules by
            this value instead of an ID, and ``row`` returns all their columns.
        key_fields: The fields that identify a rule when ``repeated_field`` is set.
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
    entry: type[Entry]
    table: Callable[[Sequence[Any]], Any]
    verb: str
    add: str = "add"
    adding: str
    one: str = ""
    nothing: str
    row: Callable[[Any], Row]
    order: Callable[[Any], Any] = _by_scope
    id: str = "ID"
    each: str = ""
    named_by: Sequence[str] = ()
    said: Callable[[Any, bool], str] | None = None
    arguments: Mapping[str, Argument] = field(default_factory=dict)
    without: Sequence[str] = ()
    read: Callable[[dict[str, Any]], dict[str, Any]] = dict
    test: Test | None = None
    more: str = ""
    for_reception: bool = False
    is_bounded: bool = True

    def __post_init__(self) -> None:
        KINDS[self.name] = self

    def make(self, values: Mapping[str, Any], now: datetime) -> Any:
        """Build a rule from parsed arguments. *values* contains only the arguments that were given.

        Raises:
            ValueError: The combination of values is invalid.
        """
        return made(self.entry, self.read(dict(values)), created_at=now)


KINDS: dict[str, Kind] = {}
"""Rule types by name. Import it from ``mtaq.state.kinds`` to be sure that all are registered."""


def kind_of(entry: Entry) -> Kind:
    """Return the type of *rule*."""
    return next(kind for kind in KINDS.values() if type(entry) is kind.entry)
