"""``mtaq suppress``: manage the suppression list.

The list may have millions of entries, so imports and exports are streamed. Files have one entry per line, and only the
pattern column is required.
"""

from __future__ import annotations

import argparse
import codecs
import io
import json
import signal
import sys
import time
from collections.abc import Iterable
from contextlib import ExitStack
from itertools import islice
from typing import BinaryIO

from mtaq.admin.csv_export import export_suppressions
from mtaq.cli import exits
from mtaq.cli.entries import add_arguments
from mtaq.cli.parser import Subparsers
from mtaq.cli.state import add_verb, argument, ask, change, print_done, print_rows
from mtaq.cli.verbs import VERBS
from mtaq.model.table import TableError
from mtaq.model.times import utc_now
from mtaq.state.database import Database
from mtaq.state.entry import Row, arguments_of, made, spelled
from mtaq.state.suppression_file import NAMES, SuppressionFile, file_row
from mtaq.state.suppression_store import SuppressionStore
from mtaq.state.suppressions import Suppression
from mtaq.state.values import parse_address, plain_text

_TIMEOUT_S = 3600.0
_MOST_MISTAKES_TOLD = 20

_CONDITIONS = {name: arguments_of(Suppression)[name] for name in ("pattern", "sender_domain", "tag")}
_ABOUT = {name: arguments_of(Suppression)[name] for name in ("reason", "expires_at")}


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register ``suppress`` and its subcommands."""
    parser = subparsers.add_parser("suppress", help=VERBS["suppress"].words)
    verbs = parser.add_subparsers(metavar="COMMAND", required=True)
    adding = add_verb(verbs, "add", _add, "stop sending to these recipients; replaces existing entries for them")
    add_arguments(adding, _CONDITIONS | _ABOUT)
    removing = add_verb(verbs, "remove", _remove, "remove suppressions; exit status 1 if any is not found")
    add_arguments(removing, _CONDITIONS)
    listing = add_verb(verbs, "list", _list, "list active suppressions, sorted by pattern")
    listing.add_argument(
        "--limit", metavar="N", type=int, default=1000, help=("maximum number of entries; default: 1000")
    )
    showing = add_verb(
        verbs, "show", _show, "show the suppressions that match an address; exit status 1 if there are none"
    )
    showing.add_argument("address", metavar="ADDRESS", type=argument(parse_address), help="a recipient address")
    words = "import suppressions from a file; invalid lines are reported and skipped, with exit status 65"
    importing = add_verb(verbs, "import", _import, words)
    importing.add_argument(
        "file", metavar="FILE", help=(f"a CSV file with the columns {','.join(NAMES)}; - reads standard input")
    )
    importing.add_argument(
        "--encoding", metavar="NAME", type=argument(_encoding),
        help="the file's encoding, such as cp1252, if it is not UTF-8 or UTF-16",
    )  # fmt: skip
    add_arguments(importing, _ABOUT)
    add_verb(verbs, "export", _export, "export all suppressions in the import format")


def _encoding(text: str) -> str:
    try:
        codecs.getincrementaldecoder(text)
        return text if "a".encode(text) else ""
    except LookupError:
        raise ValueError(f"{text!r} is not an encoding; expected one like cp1252 or iso-8859-2") from None


def _entries(args: argparse.Namespace) -> list[Suppression]:
    return [
        made(Suppression, vars(args) | {"pattern": each}, created_at=utc_now()) for each in dict.fromkeys(args.pattern)
    ]


def _add(args: argparse.Namespace) -> int:
    entries = _entries(args)
    change(args, lambda database: SuppressionStore(database).put(entries, now=utc_now()))
    if args.json:
        print_rows([_row(entry) for entry in entries], as_json=True, nothing="")
    else:
        for entry in entries:
            print(f"suppressed {entry.pattern}")
    return exits.OK


def _remove(args: argparse.Namespace) -> int:
    keys = _entries(args)
    removed = change(args, lambda database: SuppressionStore(database).remove(keys, now=utc_now()))
    missing = [entry.pattern for entry in keys if entry not in removed]
    return print_done([entry.pattern for entry in removed], missing, verb="removed", as_json=args.json)


def _list(args: argparse.Namespace) -> int:
    most = max(0, args.limit)
    found = ask(args, lambda database: list(islice(SuppressionStore(database).all(utc_now()), most)))
    print_rows([_row(entry) for entry in found], as_json=args.json, nothing="the suppression list is empty")
    return exits.OK


def _show(args: argparse.Namespace) -> int:
    found = ask(args, lambda database: SuppressionStore(database).holding(plain_text(args.address), utc_now()))
    print_rows([_row(entry) for entry in found], as_json=args.json, nothing=f"{args.address} is not suppressed")
    return exits.OK if found else exits.FAILURE


def _import(args: argparse.Namespace) -> int:
    now, progress = utc_now(), _Progress()
    about = {name: value for name, value in vars(args).items() if name in _ABOUT} | {"created_at": now}
    mistakes = _Mistakes(args.file)
    with ExitStack() as stack:
        try:
            file = _standard_input() if args.file == "-" else stack.enter_context(open(args.file, "rb"))
            lines = SuppressionFile(file, about, on_mistake=mistakes.tell, encoding=args.encoding)
        except OSError as error:
            print(f"mtaq suppress: {exits.explain(error)}", file=sys.stderr)
            return exits.of_os_error(error)
        except TableError as error:
            print(f"{args.file}:{error.line}: {error}\nmtaq suppress: nothing was imported", file=sys.stderr)
            return exits.DATA

        def add(database: Database) -> int:
            return SuppressionStore(database).put(lines.entries(), now=now, on_stored=progress.tell)

        before = signal.signal(signal.SIGTERM, signal.default_int_handler)  # treat SIGTERM like Ctrl-C
        try:
            imported = change(args, add, timeout_s=_TIMEOUT_S)
        except TableError as error:
            print(f"{args.file}:{error.line}: {error}", file=sys.stderr)
            progress.stop()
            return exits.DATA
        except (KeyboardInterrupt, SystemExit):
            progress.stop()
            raise
        finally:
            signal.signal(signal.SIGTERM, before)
            mistakes.tell_rest(lines)
    if args.json:
        print(json.dumps({"imported": imported, "wrong": lines.wrong}, indent=2))
    else:
        print(f"imported {imported}" + (f", {lines.wrong} lines were invalid" if lines.wrong else ""))
    return exits.DATA if lines.wrong else exits.OK


def _standard_input() -> BinaryIO:
    octets: BinaryIO | None = getattr(sys.stdin, "buffer", None)
    return octets or io.BytesIO(sys.stdin.read().encode(errors="surrogateescape"))


class _Progress:
    """Reports import progress, frequently on a terminal and rarely otherwise."""

    def __init__(self) -> None:
        self._stored = 0
        self._every_s = 2.0 if sys.stderr.isatty() else 30.0
        self._told_at = time.monotonic()

    def tell(self, stored: int) -> None:
        """Update the number of stored entries, and print it if the interval has elapsed."""
        self._stored = stored
        if time.monotonic() - self._told_at >= self._every_s:
            self._told_at = time.monotonic()
            print(f"mtaq suppress: {stored} stored so far", file=sys.stderr, flush=True)

    def stop(self) -> None:
        """Print how far an interrupted import got."""
        print(
            f"mtaq suppress: stopped; the first {self._stored} entries are stored. Import the whole file again to "
            "finish; existing entries are replaced",
            file=sys.stderr,
        )


class _Mistakes:
    """Prints the first errors in an imported file."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._told = 0

    def tell(self, line: int, mistake: str) -> None:
        """Print an error, unless the limit has been reached."""
        if self._told < _MOST_MISTAKES_TOLD:
            self._told += 1
            print(f"{self._name}:{line}: {mistake}", file=sys.stderr)

    def tell_rest(self, lines: SuppressionFile) -> None:
        """Print the number of unreported errors and any notes on how the file was interpreted."""
        if lines.wrong > self._told:
            print(f"{self._name}: {lines.wrong - self._told} more lines are invalid", file=sys.stderr)
        for note in lines.notes:
            print(f"{self._name}: {note}", file=sys.stderr)


def _export(args: argparse.Namespace) -> int:
    def read(database: Database) -> None:
        _print_all(SuppressionStore(database).all(utc_now()), as_json=args.json)

    ask(args, read, timeout_s=_TIMEOUT_S)
    return exits.OK


def _print_all(entries: Iterable[Suppression], *, as_json: bool) -> None:
    """Print suppressions as CSV or JSON Lines."""
    if not as_json:
        sys.stdout.writelines(export_suppressions(entries))
        return
    for entry in entries:
        print(json.dumps({name: value for name, value in file_row(entry).items() if value != ""}))


def _row(entry: Suppression) -> Row:
    return {
        "pattern": entry.pattern,
        "sender-domain": spelled(entry.sender_domain),
        "tag": entry.tag,
        "expires": entry.expires_at,
        "reason": entry.reason,
        "added": entry.created_at,
    }
