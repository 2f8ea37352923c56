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
from mtaq.cli.commands import COMMANDS
from mtaq.cli.helpers import add_command, make_argument_type, print_removed, print_rows, query_database, update_database
from mtaq.cli.parser import Subparsers
from mtaq.cli.rules.command import add_arguments
from mtaq.cli.terminal import print_error
from mtaq.model.times import utc_now
from mtaq.protocols.tables.columns import TableError
from mtaq.rules.database import Database
from mtaq.rules.rule import Row, build_from_arguments, declared_arguments, format_sender
from mtaq.rules.suppression_file import COLUMN_NAMES, SuppressionFile, export_row
from mtaq.rules.suppression_store import SuppressionStore
from mtaq.rules.suppressions import Suppression, declare_removal_arguments
from mtaq.rules.values import normalize_address, parse_address
from mtaq.runtime import exits

_TIMEOUT_S = 3600.0
_MAX_ERRORS_SHOWN = 20

_KEY_ARGUMENTS = {name: declared_arguments(Suppression)[name] for name in ("pattern", "sender_domain", "tag")}
_METADATA_ARGUMENTS = {name: declared_arguments(Suppression)[name] for name in ("reason", "expires_at")}


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register ``suppress`` and its subcommands."""
    parser = subparsers.add_parser("suppress", help=COMMANDS["suppress"].summary)
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    add_command_parser = add_command(
        commands, "add", _add, "stop sending to these recipients; replaces existing entries for them"
    )
    add_arguments(add_command_parser, _KEY_ARGUMENTS | _METADATA_ARGUMENTS)
    remove_parser = add_command(
        commands, "remove", _remove, "remove suppressions; exits with 1 if an entry is not found"
    )
    add_arguments(remove_parser, declare_removal_arguments())
    list_parser = add_command(commands, "list", _list, "list active suppressions, sorted by pattern")
    list_parser.add_argument(
        "--limit", metavar="N", type=int, default=1000, help=("maximum number of entries; default: 1000")
    )
    show_parser = add_command(
        commands, "show", _show, "show the suppressions that match an address; exits with 1 if there are none"
    )
    show_parser.add_argument(
        "address", metavar="ADDRESS", type=make_argument_type(parse_address), help="a recipient address"
    )
    summary = "import suppressions from a file; invalid lines are reported and skipped, with exit status 65"
    import_parser = add_command(commands, "import", _import, summary)
    import_parser.add_argument(
        "file", metavar="FILE", help=(f"a CSV file with the columns {','.join(COLUMN_NAMES)}, or - for standard input")
    )
    import_parser.add_argument(
        "--encoding", metavar="NAME", type=make_argument_type(_parse_encoding),
        help="the file's encoding, such as cp1252, if it is not UTF-8 or UTF-16",
    )  # fmt: skip
    add_arguments(import_parser, _METADATA_ARGUMENTS)
    add_command(commands, "export", _export, "export all suppressions in the import format")


def _parse_encoding(text: str) -> str:
    try:
        codecs.getincrementaldecoder(text)
        return text if "a".encode(text) else ""
    except LookupError:
        raise ValueError(f"{text!r} is not a known encoding; expected a name such as cp1252 or iso-8859-2") from None


def _build_suppressions(args: argparse.Namespace) -> list[Suppression]:
    return [
        build_from_arguments(Suppression, vars(args) | {"pattern": pattern}, created_at=utc_now())
        for pattern in dict.fromkeys(args.pattern)
    ]


def _add(args: argparse.Namespace) -> int:
    suppressions = _build_suppressions(args)
    update_database(args, lambda database: SuppressionStore(database).put(suppressions, now=utc_now()))
    if args.json:
        print_rows([_format_suppression_row(suppression) for suppression in suppressions], as_json=True, empty_text="")
    else:
        for suppression in suppressions:
            print(f"suppressed {suppression.pattern}")
    return exits.OK


def _remove(args: argparse.Namespace) -> int:
    keys = _build_suppressions(args)
    removed_suppressions = update_database(
        args, lambda database: SuppressionStore(database).remove(keys, now=utc_now())
    )
    missing_patterns = [suppression.pattern for suppression in keys if suppression not in removed_suppressions]
    return print_removed(
        [suppression.pattern for suppression in removed_suppressions],
        missing_patterns,
        action="removed",
        as_json=args.json,
    )


def _list(args: argparse.Namespace) -> int:
    limit = max(0, args.limit)
    suppressions = query_database(args, lambda database: list(islice(SuppressionStore(database).all(utc_now()), limit)))
    print_rows(
        [_format_suppression_row(suppression) for suppression in suppressions],
        as_json=args.json,
        empty_text="the suppression list is empty",
    )
    return exits.OK


def _show(args: argparse.Namespace) -> int:
    suppressions = query_database(
        args, lambda database: SuppressionStore(database).find_matching(normalize_address(args.address), utc_now())
    )
    print_rows(
        [_format_suppression_row(suppression) for suppression in suppressions],
        as_json=args.json,
        empty_text=f"{args.address} is not suppressed",
    )
    return exits.OK if suppressions else exits.FAILURE


def _import(args: argparse.Namespace) -> int:
    now, progress = utc_now(), _ImportProgress()
    defaults = {name: value for name, value in vars(args).items() if name in _METADATA_ARGUMENTS} | {"created_at": now}
    error_reporter = _ErrorReporter(args.file)
    with ExitStack() as stack:
        try:
            file = _open_standard_input() if args.file == "-" else stack.enter_context(open(args.file, "rb"))
            reader = SuppressionFile(file, defaults, on_error=error_reporter.report, encoding=args.encoding)
        except OSError as error:
            return print_error("suppress", exits.format_os_error(error), exits.status_for_os_error(error))
        except TableError as error:
            print(f"{args.file}:{error.line}: {error}\nmtaq suppress: nothing was imported", file=sys.stderr)
            return exits.DATA

        def add_suppressions(database: Database) -> int:
            return SuppressionStore(database).put(reader.entries(), now=now, on_stored=progress.update)

        previous_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)  # treat SIGTERM like Ctrl-C
        try:
            imported_count = update_database(args, add_suppressions, timeout_s=_TIMEOUT_S)
        except TableError as error:
            print(f"{args.file}:{error.line}: {error}", file=sys.stderr)
            progress.print_interrupted()
            return exits.DATA
        except (KeyboardInterrupt, SystemExit):
            progress.print_interrupted()
            raise
        finally:
            signal.signal(signal.SIGTERM, previous_handler)
            error_reporter.print_summary(reader)
    if args.json:
        print(json.dumps({"imported": imported_count, "wrong": reader.invalid_count}, indent=2))
    else:
        print(
            f"imported {imported_count}"
            + (f", {reader.invalid_count} lines were invalid" if reader.invalid_count else "")
        )
    return exits.DATA if reader.invalid_count else exits.OK


def _open_standard_input() -> BinaryIO:
    buffer: BinaryIO | None = getattr(sys.stdin, "buffer", None)
    return buffer or io.BytesIO(sys.stdin.read().encode(errors="surrogateescape"))


class _ImportProgress:
    """Reports import progress, frequently on a terminal and rarely otherwise."""

    def __init__(self) -> None:
        self._stored_count = 0
        self._interval_s = 2.0 if sys.stderr.isatty() else 30.0
        self._printed_at = time.monotonic()

    def update(self, stored_count: int) -> None:
        """Update the number of stored entries, and print it if the interval has elapsed."""
        self._stored_count = stored_count
        if time.monotonic() - self._printed_at >= self._interval_s:
            self._printed_at = time.monotonic()
            print(f"mtaq suppress: {stored_count} stored so far", file=sys.stderr, flush=True)

    def print_interrupted(self) -> None:
        """Print how far an interrupted import got."""
        print(
            f"mtaq suppress: stopped; the first {self._stored_count} entries are stored. Import the whole file "
            "again to finish; existing entries are replaced",
            file=sys.stderr,
        )


class _ErrorReporter:
    """Prints the first errors in an imported file."""

    def __init__(self, name: str) -> None:
        self._file_name = name
        self._printed_count = 0

    def report(self, line: int, error_message: str) -> None:
        """Print an import error, unless the maximum number of errors has already been printed."""
        if self._printed_count < _MAX_ERRORS_SHOWN:
            self._printed_count += 1
            print(f"{self._file_name}:{line}: {error_message}", file=sys.stderr)

    def print_summary(self, reader: SuppressionFile) -> None:
        """Print the number of unreported errors and any notes on how the file was interpreted."""
        if reader.invalid_count > self._printed_count:
            print(
                f"{self._file_name}: {reader.invalid_count - self._printed_count} more lines are invalid",
                file=sys.stderr,
            )
        for note in reader.notes:
            print(f"{self._file_name}: {note}", file=sys.stderr)


def _export(args: argparse.Namespace) -> int:
    def read(database: Database) -> None:
        _print_all(SuppressionStore(database).all(utc_now()), as_json=args.json)

    query_database(args, read, timeout_s=_TIMEOUT_S)
    return exits.OK


def _print_all(suppressions: Iterable[Suppression], *, as_json: bool) -> None:
    """Print suppressions as CSV or JSON Lines."""
    if not as_json:
        sys.stdout.writelines(export_suppressions(suppressions))
        return
    for suppression in suppressions:
        print(json.dumps({name: value for name, value in export_row(suppression).items() if value != ""}))


def _format_suppression_row(suppression: Suppression) -> Row:
    return {
        "pattern": suppression.pattern,
        "sender-domain": format_sender(suppression.sender_domain),
        "tag": suppression.tag,
        "expires": suppression.expires_at,
        "reason": suppression.reason,
        "added": suppression.created_at,
    }
