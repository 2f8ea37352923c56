"""Operators' entries of every kind, as ``mtaq.state.kinds`` declares them: a new kind needs nothing here."""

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
"""Kind → its entries."""

#: Longest wait for the database.
ANSWER_S = 10.0

#: What is never shown of an entry.
SECRETS = frozenset({"pem", "sha256"})


class EntryChange(NamedTuple):
    """A change of entries, as ``Entries.change`` takes it."""

    kind: str
    put: tuple[Entry, ...]
    remove: tuple[str, ...]


class Entries:
    """The entries in the database at *address*."""

    def __init__(self, address: str) -> None:
        self._address = address

    async def list(self, kind: str) -> EntryList:
        """Return the entries of a kind that have not ended.

        Raises:
            StateUnavailable: The database does not answer.
            TimeoutError: Nor does it say so.
        """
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
        """Return the entries of some kinds that have not ended.

        Raises:
            StateUnavailable: The database does not answer.
            TimeoutError: Nor does it say so.
        """
        now = utc_now()
        _, contents = await self._do(lambda database: database.read(kinds))
        return {kind: [entry for entry in entries if not entry.is_over(now)] for kind, entries in contents.items()}

    async def read_changed(self, kinds: Sequence[str], known: Versions | None) -> tuple[Versions, Contents]:
        """Return the counters of the database and the entries of those *kinds* whose counter is not *known*.

        Ended ones are among them.

        Raises:
            StateUnavailable: The database does not answer.
            TimeoutError: Nor does it say so.
        """
        return await self._do(lambda database: database.read(kinds, known=known))

    async def pauses_of(self, site: str) -> Sequence[EntryRow]:
        """Return the pauses that hold everything for a site, whoever sends it.

        Raises:
            StateUnavailable: The database does not answer.
            TimeoutError: Nor does it say so.
        """
        live = live_of(await self.read("pauses"), utc_now)
        if "pauses" not in live.tables:
            return []
        way = Way(site[1:]) if site.startswith("@") else Way("", site)
        return [entry_row(KINDS["pauses"], pause) for pause in live.holding("pauses", way)]

    async def change(self, kind: str, put: Sequence[Entry] = (), remove: Sequence[str] = ()) -> EntryChange:
        """Put entries, each in place of the one with its id, then remove others; return what undoes it.

        Raises:
            TooManyEntries: Nothing was changed.
            ValueError: A masked password cannot be restored; nothing was changed.
            StateUnavailable: The database does not answer.
            TimeoutError: Nor does it say so.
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
        """Return what the tester of a kind answers to *values*, as rows.

        Raises:
            StateUnavailable: The database does not answer.
            TimeoutError: Nor does it say so.
        """
        about = KINDS[kind]
        assert about.test is not None, "the caller knows who has one"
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
    return f"{begin(number, kind.one or 'entry', many)} {'is' if number == 1 else 'are'} in force."


def make_entry(kind: Kind, values: Mapping[str, Any]) -> Any:
    """Make an entry of what was typed: argument → value.

    The command line names a file for the key of DKIM. Here it is the key itself, since nobody may have files of this
    host read from elsewhere; without one a key is made.

    Raises:
        ValueError: It makes no sense together.
    """
    if kind.name == "dkim_keys":
        given = dict(values)
        pem = str(given.pop("key", None) or generate("rsa-sha256"))
        values = given | key_facts(pem)
    return kind.make(values, utc_now())


def entry_row(kind: Kind, entry: Any) -> EntryRow:
    """Return *entry* as a list shows it."""
    columns: dict[str, str | bool | datetime | None] = dict(kind.row(entry))
    said = {name: value for name, value in _flat(to_json(entry)).items() if name not in SECRETS}
    if "properties" in said:
        said["properties"] = mask_properties(said["properties"])
    return EntryRow(
        id=entry.id, cells=columns, values=said, expires_at=entry.expires_at, reason=entry.reason,
        automatic=entry.automatic, created_at=entry.created_at,
    )  # fmt: skip


def _flat(said: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of the parts beside those of the entry, as they are typed."""
    found: dict[str, Any] = {}
    for name, value in said.items():
        found |= _flat(value) if isinstance(value, dict) and name != "properties" else {name: value}
    return found


def fields_of(kind: Kind) -> list[EntryField]:
    """Return what a new entry of *kind* takes, those that every entry has last."""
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
