"""The rule commands (``throttle``, ``pause``, ``local`` and so on), generated from ``mtaq.state.kinds``.

Every rule type has ``add``, ``list`` and ``remove``. Types with rule IDs also have ``show``, and some have ``test``.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import fields
from importlib import import_module
from typing import Any

from mtaq.cli import exits
from mtaq.cli.parser import Subparsers
from mtaq.cli.state import add_verb, argument, ask, change, print_done, print_rows, refuse
from mtaq.cli.verbs import VERBS
from mtaq.model.masking import mask_properties
from mtaq.model.times import utc_now
from mtaq.state.control import live_of
from mtaq.state.entry import Argument, Entry, Kind, Row, arguments_of, restore_secrets
from mtaq.state.kinds import KINDS
from mtaq.state.rows import to_json

#: Fields that are never printed.
_SECRETS = frozenset({"pem"})
_NAMES = {"expires_at": "expires", "created_at": "added", "starts_at": "starts", "starts_on": "starts"}


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register a command for each rule type."""
    for kind in KINDS.values():
        words = VERBS[kind.verb].words if kind.verb in VERBS else kind.adding
        verbs = subparsers.add_parser(kind.verb, help=words).add_subparsers(metavar="COMMAND", required=True)
        _add_verbs(verbs, kind)
        if kind.more:
            import_module(kind.more).add_verbs(verbs, kind)


def _add_verbs(verbs: Subparsers[argparse.ArgumentParser], kind: Kind) -> None:
    arguments = arguments_of(kind.entry)
    adding = add_verb(verbs, kind.add, lambda args: _add(args, kind), kind.adding)
    about = {name: arguments.pop(name) for name in arguments_of(Entry)}
    add_arguments(adding, arguments)
    add_arguments(adding, kind.arguments)
    add_arguments(adding, {name: each for name, each in about.items() if name not in kind.without})
    add_verb(verbs, "list", lambda args: _list(args, kind), "list all active rules")
    words = "remove rules; exit status 1 if any is not found"
    removing = add_verb(verbs, "remove", lambda args: _remove(args, kind), words)
    if kind.each:
        each = arguments[kind.each]
        add_arguments(removing, {kind.each: Argument(each.flags, {**each.how, "nargs": "+"})})
        add_arguments(removing, {name: arguments[name] for name in kind.named_by if name != kind.each})
    else:
        removing.add_argument("ids", nargs="+", metavar=kind.id, help="as shown by the list command")
        words = "show a rule in full; exit status 1 if it is not found"
        showing = add_verb(verbs, "show", lambda args: _show(args, kind), words)
        showing.add_argument("id", metavar=kind.id, help="as shown by the list command")
    if kind.test is not None:
        add_arguments(add_verb(verbs, "test", lambda args: _test(args, kind), kind.test.words), kind.test.arguments)


def add_arguments(parser: argparse.ArgumentParser, arguments: Mapping[str, Argument]) -> None:
    """Add *arguments* to *parser*. Omitted options stay out of the namespace, so the rule's defaults apply."""
    for name, (flags, how) in arguments.items():
        checked = {**how, "type": argument(how["type"])} if "type" in how else how
        if flags:
            parser.add_argument(*flags, dest=name, **{"default": argparse.SUPPRESS, **checked})
        else:
            parser.add_argument(name, **checked)


def made(args: argparse.Namespace, kind: Kind) -> list[Any]:
    """Build rules from the command line, or exit if they are invalid."""
    values, now = vars(args), utc_now()
    typed = values.get(kind.each)
    several = [{**values, kind.each: each} for each in dict.fromkeys(typed)] if isinstance(typed, list) else [values]
    try:
        return [kind.make(each, now) for each in several]
    except ValueError as error:
        refuse(kind.verb, error)
    except OSError as error:
        print(f"mtaq {kind.verb}: {exits.explain(error)}", file=sys.stderr)
        sys.exit(exits.of_os_error(error))


def _add(args: argparse.Namespace, kind: Kind) -> int:
    entries = made(args, kind)
    if "properties" in args:
        stored = {entry.id: entry for entry in entries_of(args, kind)}
        try:
            entries = [restore_secrets(entry, stored.get(entry.id)) for entry in entries]
        except ValueError as error:
            refuse(kind.verb, error)
    new = change(args, lambda database: database.put(entries, now=utc_now()))
    if args.json and kind.each:
        _print(entries, kind, "", as_json=True)
        return exits.OK
    for entry in entries:
        if args.json:
            return _print_one(shown(entry), as_json=True)
        is_new = entry in new
        words = f"{'added' if is_new else 'replaced'} {kind.one} {entry.id}"
        print(words if kind.said is None else kind.said(entry, is_new))
    return exits.OK


def entries_of(args: argparse.Namespace, kind: Kind) -> list[Any]:
    """Return the unexpired rules of a type in display order."""
    now = utc_now()
    entries = ask(args, lambda database: database.entries(kind.name))
    return sorted((entry for entry in entries if not entry.is_over(now)), key=kind.order)


def _list(args: argparse.Namespace, kind: Kind) -> int:
    _print(entries_of(args, kind), kind, kind.nothing, as_json=args.json)
    return exits.OK


def _print(found: Sequence[Any], kind: Kind, nothing: str, *, as_json: bool) -> None:
    """Print rules or rows as JSON or as a table."""
    if as_json and found and isinstance(found[0], Entry) and not kind.each:
        print(json.dumps([shown(entry) for entry in found], indent=2))
    else:
        rows = [_columns(each, kind) if isinstance(each, Entry) else each for each in found]
        print_rows(rows, as_json=as_json, nothing=nothing)


def _columns(entry: Entry, kind: Kind) -> Row:
    row = kind.row(entry)
    return row if kind.each else {"id": entry.id, **row, "expires": entry.expires_at, "reason": entry.reason}


def _show(args: argparse.Namespace, kind: Kind) -> int:
    entry = found(args, kind)
    return exits.FAILURE if entry is None else _print_one(shown(entry), as_json=args.json)


def found(args: argparse.Namespace, kind: Kind) -> Any:
    """Return the rule with the ID in *args*, or print an error and return ``None``."""
    entry = next((entry for entry in entries_of(args, kind) if entry.id == args.id), None)
    if entry is None:
        print(f"mtaq: there is no {kind.one} {args.id}", file=sys.stderr)
    return entry


def _print_one(what: Mapping[str, Any], *, as_json: bool) -> int:
    if as_json:
        print(json.dumps(what, indent=2))
    else:
        for name, value in what.items():
            print(f"{name}: {value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}")
    return exits.OK


def _remove(args: argparse.Namespace, kind: Kind) -> int:
    if kind.each:
        names = {entry.id: getattr(entry, kind.each) for entry in made(args, kind)}
    else:
        names = {id: f"{kind.one} {id}" for id in args.ids}
    return take_out(args, kind, names)


def take_out(args: argparse.Namespace, kind: Kind, names: Mapping[str, str]) -> int:
    """Remove rules, print the outcome and return the exit status. *names* maps rule IDs to display names."""
    removed = change(args, lambda database: database.remove(kind.name, names, now=utc_now()))
    missing = [name for id, name in names.items() if id not in removed]
    return print_done([names[id] if kind.each else id for id in removed], missing, verb="removed", as_json=args.json)


def _test(args: argparse.Namespace, kind: Kind) -> int:
    assert kind.test is not None, "the test command is only registered for types that define it"
    _, contents = ask(args, lambda database: database.read())
    answer = kind.test.answer(live_of(contents, utc_now), vars(args))
    if isinstance(answer, Mapping) and (answer or args.json):
        _print_one(answer, as_json=args.json)
    else:
        _print(list(answer), kind, kind.test.nothing or kind.nothing, as_json=args.json)
    return exits.FAILURE if kind.test.fails(answer) else exits.OK


def shown(entry: Entry) -> dict[str, Any]:
    """Return a rule as JSON output, without secrets. The ID comes first and the common fields last."""
    said = {name: value for name, value in to_json(entry, complete=True).items() if name not in _SECRETS}
    common = {each.name: said.pop(each.name) for each in fields(Entry)}
    # Property names are user-defined and must not be renamed.
    properties = {"properties": mask_properties(said.pop("properties"))} if "properties" in said else {}
    return _dashed({"id": common.pop("id")} | said | common) | properties


def _dashed(found: dict[str, Any]) -> dict[str, Any]:
    """Convert field names to their hyphenated JSON names, recursively."""
    return {
        _NAMES.get(name, name.replace("_", "-")): _dashed(value) if isinstance(value, dict) else value
        for name, value in found.items()
    }
