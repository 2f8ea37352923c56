"""What operators change while mtaq runs: entries, each of a kind. This is what all kinds share.

A kind is one file in ``mtaq/state/kinds``: a data class whose fields say how they are typed on the command line, a
table that finds what holds, and a ``Kind`` that names both to the database, the verbs and the running processes. A
mistake in an entry is a ``ValueError`` that says what is expected; the verbs print it.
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
"""One entry as a table shows it: column → value."""


class Argument(NamedTuple):
    """An argument of a verb, as ``ArgumentParser.add_argument`` takes it; ``type`` may raise ``ValueError``."""

    flags: tuple[str, ...]
    how: Mapping[str, Any]


def argument(flags: str, metavar: str, parse: Callable[[str], Any] | None, help: str, **how: Any) -> Argument:
    """Declare an argument of a verb.

    Args:
        flags: Separated by spaces; none for an argument that its place names.
        metavar: What stands for the value in the usage; empty for a flag without one, and for choices.
        parse: Reads the value, or raises ``ValueError``; ``None`` takes the text.
        help: One line.
        how: Anything else that ``ArgumentParser.add_argument`` takes.
    """
    said = {"metavar": metavar or None, "type": parse}
    return Argument(tuple(flags.split()), {name: each for name, each in said.items() if each} | {"help": help} | how)


def typed(
    flags: str, metavar: str, parse: Callable[[str], Any] | None, help: str,
    *, default: Any = MISSING, usually: Any = None, **how: Any,
) -> Any:  # fmt: skip
    """Declare a field with the ``argument`` of the verb ``add`` that sets it.

    Args:
        default: The field's default. What is as by default is not stored, so it can never be changed.
        usually: What the verb takes where the field has no default and nothing is typed.
    """
    if usually is not None:
        how["default"] = usually
    given: Any = {"default_factory": dict} if default == {} else {"default": default}
    return field(metadata={"argument": argument(flags, metavar, parse, help, **how)}, **given)


def part(cls: type, *, default: Any = MISSING, without: Sequence[str] = ()) -> Any:
    """Declare a field that is a data class of its own, whose fields are typed one by one, but those in *without*."""
    return field(default=default, metadata={"part": cls, "without": without})


def why() -> Any:
    """Declare the field ``reason``."""
    return typed("--reason", "TEXT", parse_reason, "why, for people who read the list", default="")


def until(flags: str = "--expires --for") -> Any:
    """Declare the field ``expires_at``."""
    return typed(
        flags, "WHEN", parse_end, "when it ends: after seconds, 10m, 2h, 1d, or at a time in UTC; default: never",
        default=None,
    )  # fmt: skip


def only_tag() -> Any:
    """Declare the field ``tag``: only messages with this tag; ``None`` for any."""
    return typed("--tag", "TAG", parse_tag, "only messages with this tag", default=None)


def only_sender() -> Any:
    """Declare the field ``sender_domain``: only mail from there; ``""`` is the null reverse-path, ``None`` any."""
    return typed(
        "--sender-domain", "DOMAIN", parse_sender_domain,
        "only messages whose reverse-path has this domain; <> for the null reverse-path", default=None,
    )  # fmt: skip


def in_order() -> Any:
    """Declare the field ``position``: lower ones go first."""
    return typed("--position", "N", parse_count, "lower ones go first; default: 100", usually=100)


def new_properties() -> Any:
    """Declare the field ``properties``: property of the message → its new value; ``None`` takes it out."""
    return typed(
        "--set", "NAME=VALUE", parse_property,
        "set a property of the message, JSON or text; nothing behind = takes it out; may be repeated",
        action="append", default={},
    )  # fmt: skip


def new_tags() -> Any:
    """Declare the field ``add_tags``: tags put on the message."""
    return typed(
        "--add-tag", "TAG", parse_tag, "put a tag on the message; may be repeated", action="append", default=()
    )


def spelled(path: str | None) -> str | None:
    """Return a reverse-path, or its domain, as people read it."""
    return "<>" if path == "" else path


def arguments_of(cls: type) -> dict[str, Argument]:
    """Return the arguments that make a *cls*, by the names of the fields."""
    found: dict[str, Argument] = {}
    for each in fields(cls):
        if "argument" in each.metadata:
            found[each.name] = each.metadata["argument"]
        elif "part" in each.metadata:
            parts = arguments_of(each.metadata["part"])
            found |= {name: parts[name] for name in parts if name not in each.metadata["without"]}
    return found


def made(cls: type[T], values: Mapping[str, Any], **more: Any) -> T:
    """Make a *cls* of what was typed: field → value, without those that were not.

    Raises:
        ValueError: It makes no sense together.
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
    """What every entry has.

    Attributes:
        id: Made of what the entry is about, so the same one added again takes the place of the old one.
        reason: The operator's words, or what mtaq noticed; may be empty.
        expires_at: When it ends by itself; ``None`` for never.
        automatic: Did mtaq add it by itself?
        created_at: When it was added, or last changed.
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
        """Raise ``ValueError`` when the fields make no sense together."""

    def _id(self) -> str:
        raise NotImplementedError

    def _set(self, **values: Any) -> None:
        """Bring fields into their one spelling; for ``_check`` alone."""
        for name, value in values.items():
            object.__setattr__(self, name, value)

    def is_over(self, now: datetime) -> bool:
        """Has it ended by itself?"""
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
    """Return an id, the same for the same parts in every program."""
    return hashlib.blake2b(json.dumps(parts, default=astuple).encode(), digest_size=5).hexdigest()


class Test(NamedTuple):
    """A verb that says what holds.

    Attributes:
        words: What it prints.
        nothing: What it prints when nothing holds; empty for what the kind says of an empty list.
        arguments: What it asks for, by name.
        answer: Asked with the running state and what was typed; entries, rows, or one thing with its properties.
        fails: Is the exit status 1 with this answer?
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
    """A kind of entries. Making one registers it in ``KINDS``.

    Attributes:
        name: As the database and ``LiveControl.on_change`` call it.
        entry: The data class.
        table: Makes of all entries what is asked; ``add`` takes one more, where mtaq adds some by itself.
        verb: On the command line, and the name of the file; its first line is what `mtaq help` says of it.
        add: What adds an entry, below the verb.
        adding: What that does.
        one: What one entry is called.
        nothing: What is said when there are none.
        row: The columns of an entry in a list, between its id and its end.
        order: What a list is sorted by.
        id: What the id is called in the usage.
        each: The field of which several can be typed, each an entry. People know these entries by it instead of an id,
            and ``row`` has all of their columns.
        named_by: With ``each``: the fields that say which entry is meant.
        said: What is printed of an entry that was added; new or not.
        arguments: What is typed beside the fields, by name.
        without: Fields of every entry that these do not have.
        read: Turns what was typed into the values of fields.
        test: Its verb ``test``.
        more: Module whose ``add_verbs`` adds further verbs below this one.
        for_reception: Does reception ask for it? Delivery asks for all.
        is_bounded: May there only be so many (``store.MOST_ENTRIES``)?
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
        """Make an entry of what was typed: argument → value, without those that were not.

        Raises:
            ValueError: It makes no sense together.
        """
        return made(self.entry, self.read(dict(values)), created_at=now)


KINDS: dict[str, Kind] = {}
"""Name → kind. Complete when it is imported from ``mtaq.state.kinds``."""


def kind_of(entry: Entry) -> Kind:
    """Return the kind of *entry*."""
    return next(kind for kind in KINDS.values() if type(entry) is kind.entry)
