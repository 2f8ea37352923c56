"""List, change and test rules of any type. New types in ``mtaq.state.kinds`` need no code here."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple, TypeVar

from mtaq.console.answers import EntryField, EntryList, EntryRow, Headline
from mtaq.console.viewer import author
from mtaq.console.words import begin
from mtaq.model.masking import mask_properties
from mtaq.model.times import utc_now
from mtaq.state.aside import aside
from mtaq.state.control import live_of
from mtaq.state.database import Database, Versions
from mtaq.state.entry import Argument, Entry, Kind, Row, arguments_of, restore_secrets
from mtaq.state.kinds import KINDS
from mtaq.state.kinds.dkim import generate, key_facts
from mtaq.state.rows import to_json
from mtaq.state.scopes import Way

T = TypeVar("T")

Contents = dict[str, list[Any]]
"""Rules by the name of their type."""

#: Database timeout.
ANSWER_S = 10.0

#: Rule fields that are never displayed.
SECRETS = frozenset({"pem", "sha256"})


class EntryChange(NamedTuple):
    """The arguments of one ``RuleService.change`` call."""

    kind: str
    put: tuple[Entry, ...]
    remove: tuple[str, ...]


class Entries:
    """Access to the rule database at *address*.

    All methods raise ``StateUnavailable`` or ``TimeoutError`` if the database is unreachable.
    """

    def __init__(self, address: str) -> None:
        self._address = address

    async def list(self, kind: str) -> EntryList:
        """Return the unexpired rules of one type, formatted for display."""
        now, about = utc_now(), KINDS[kind]
        found = await self._do(lambda database: database.entries(kind))
        entries = sorted((entry for entry in found if not entry.is_over(now)), key=about.order)
        return EntryList(
            kind=kind,
            verb=about.verb,
            headline=Headline(text=_headline(about, len(entries))),
            rows=[entry_row(about, entry) for entry in entries],
            fields=fields_of(about),
            test=None if about.test is None else [_field(*each) for each in about.test.arguments.items()],
        )

    async def read(self, *kinds: str) -> Mapping[str, Sequence[Entry]]:
        """Return the unexpired rules of the given types."""
        now = utc_now()
        _, contents = await self._do(lambda database: database.read(kinds))
        return {kind: [entry for entry in entries if not entry.is_over(now)] for kind, entries in contents.items()}

    async def read_changed(self, kinds: Sequence[str], known: Versions | None) -> tuple[Versions, Contents]:
        """Return the version counters and the rules, expired or not, of types changed since *known_versions*."""
        return await self._do(lambda database: database.read(kinds, known=known))

    async def pauses_of(self, site: str) -> Sequence[EntryRow]:
        """Return the pauses that apply to all mail for *site*, regardless of sender."""
        live = live_of(await self.read("pauses"), utc_now)
        if "pauses" not in live.tables:
            return []
        way = Way(site[1:]) if site.startswith("@") else Way("", site)
        return [entry_row(KINDS["pauses"], pause) for pause in live.holding("pauses", way)]

    async def change(self, kind: str, put: Sequence[Entry] = (), remove: Sequence[str] = ()) -> EntryChange:
        """Add or replace the rules in *put*, delete those in *remove*, and return the inverse update.

        Raises:
            TooManyRules: Nothing was changed.
            ValueError: A masked password cannot be restored; nothing was changed.
        """
        changed = {*remove, *(entry.id for entry in put)}

        def work(database: Database) -> EntryChange:
            now = utc_now()
            there = [entry for entry in database.entries(kind) if entry.id in changed and not entry.is_over(now)]
            if put:
                stored = {entry.id: entry for entry in there}
                # Editing a rule's conditions changes its ID, so the old version is the one being removed.
                restored = [restore_secrets(entry, stored.get(remove[0] if remove else entry.id)) for entry in put]
                database.put(restored, now=now)
            if remove:
                database.remove(kind, remove, now=now)
            return EntryChange(kind, tuple(there), tuple(changed - {entry.id for entry in there}))

        return await self._do(work)

    async def test(self, kind: str, values: Mapping[str, Any]) -> Sequence[Row]:
        """Run the test command of a rule type on *values* and return its rows."""
        about = KINDS[kind]
        assert about.test is not None, "only called for rule types that have a test"
        _, contents = await self._do(lambda database: database.read())
        answer = about.test.answer(live_of(contents, utc_now), values)
        found = [answer] if isinstance(answer, Mapping) else list(answer)
        return [{"id": each.id, **about.row(each)} if isinstance(each, Entry) else each for each in found]

    async def _do(self, work: Callable[[Database], T]) -> T:
        def at_once() -> T:
            database = Database(self._address, author=author())
            database.open()
            with contextlib.closing(database):
                return work(database)

        return await aside(at_once, timeout_s=ANSWER_S)


def _headline(kind: Kind, number: int) -> str:
    if not number:
        return f"{kind.nothing[0].upper()}{kind.nothing[1:]}."
    many = f"{kind.one}s" if kind.one else kind.name.replace("_", " ")
    return f"{begin(number, kind.one or 'rule', many)} {'is' if number == 1 else 'are'} active."


def make_entry(kind: Kind, values: Mapping[str, Any]) -> Any:
    """Build a rule from parsed form values.

    Unlike on the command line, a DKIM ``key`` is the PEM text, because remote users must not be able to read local
    files. If it is omitted, a key is generated.

    Raises:
        ValueError: The combination of values is invalid.
    """
    if kind.name == "dkim_keys":
        given = dict(values)
        pem = str(given.pop("key", None) or generate("rsa-sha256"))
        values = given | key_facts(pem)
    return kind.make(values, utc_now())


def entry_row(kind: Kind, entry: Any) -> EntryRow:
    """Format *rule* as a row of a listing."""
    columns: dict[str, str | bool | datetime | None] = dict(kind.row(entry))
    said = {name: value for name, value in _flat(to_json(entry)).items() if name not in SECRETS}
    if "properties" in said:
        said["properties"] = mask_properties(said["properties"])
    return EntryRow(
        id=entry.id, cells=columns, values=said, expires_at=entry.expires_at, reason=entry.reason,
        automatic=entry.automatic, created_at=entry.created_at,
    )  # fmt: skip


def _flat(said: dict[str, Any]) -> dict[str, Any]:
    """Flatten nested fields to match the names of the command-line arguments."""
    found: dict[str, Any] = {}
    for name, value in said.items():
        found |= _flat(value) if isinstance(value, dict) and name != "properties" else {name: value}
    return found


def fields_of(kind: Kind) -> list[EntryField]:
    """Return the input fields of a rule type, with the common fields last."""
    arguments = arguments_of(kind.entry)
    about = {name: arguments.pop(name) for name in arguments_of(Entry)}
    wanted = arguments | dict(kind.arguments) | {name: each for name, each in about.items() if name not in kind.without}
    return [_field(name, each) for name, each in wanted.items()]


def _field(name: str, argument: Argument) -> EntryField:
    how = argument.how
    return EntryField(
        name=name,
        flag=argument.flags[0] if argument.flags else "",
        help=how["help"],
        metavar=how.get("metavar") or "",
        choices=list(how.get("choices", ())),
        required=how.get("required", not argument.flags),
        several=how.get("action") == "append" or how.get("nargs") == "+",
        is_switch=how.get("action") == "store_true",
    )
