"""Helpers shared by commands: registration, rule database access with timeouts, and table output.

Commands write to the database directly, then notify the running processes through the broker. The processes also poll
the database, so a failed notification is ignored. When run as root, a command first switches to ``user`` so that the
instance can write any files it creates.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import logging
import os
import pwd
import sys
import threading
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

from mtaq.cli.parser import CommandHandler, Subparsers, add_plain_command
from mtaq.cli.run import become_user, create_directories, try_create_directories
from mtaq.cli.settings import add_settings_arguments, load_or_exit
from mtaq.cli.terminal import exit_with_error
from mtaq.config import Settings
from mtaq.model.errors import BrokerError, ConfigError, describe_error
from mtaq.model.times import format_time
from mtaq.runtime import exits
from mtaq.storage import catalogue

if TYPE_CHECKING:
    from mtaq.rules.audit_log import Author
    from mtaq.rules.database import Database
    from mtaq.rules.rule import Row

T = TypeVar("T")

_DATABASE_TIMEOUT_S = 60.0
_PRIVILEGE_LOCK = threading.Lock()
_NOTIFY_TIMEOUT_S = 1.5
_AUDIT_TIMEOUT_S = 10.0


def add_command(
    commands: Subparsers[argparse.ArgumentParser], name: str, func: CommandHandler, summary: str = "", **options: Any
) -> argparse.ArgumentParser:
    """Register a command that accepts settings and ``--json``. *options* are passed to its ``Parser``."""
    parser = add_plain_command(commands, name, func, summary, **options)
    parser.add_argument("--json", action="store_true", help="print JSON")
    add_settings_arguments(parser)
    return parser


def make_argument_type(parse: Callable[[str], T]) -> Callable[[str], T]:
    """Wrap *parse* as an argparse type, so that its ``ValueError`` message becomes the usage error."""

    def parse_argument(text: str) -> T:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return parse_argument


def query_database(
    args: argparse.Namespace, operation: Callable[[Database], T], *, timeout_s: float = _DATABASE_TIMEOUT_S
) -> T:
    """Run the read-only *operation* on the rule database. On failure, exit with the matching status."""
    return _run_or_exit(load_or_exit(args), operation, notify=False, timeout_s=timeout_s)


def read_database(settings: Settings, operation: Callable[[Database], T]) -> T:
    """Like ``query_database``, for a command that has already loaded its settings."""
    return _run_or_exit(settings, operation, notify=False)


def read_database_if_available(settings: Settings, operation: Callable[[Database], T]) -> T | None:
    """Run the read-only *operation*, or return ``None`` if the database is missing or unavailable."""
    default_path = Path(settings.process.data_directory, catalogue.RULES_DB)
    if settings.state.database_address is None and not default_path.exists():
        return None
    from mtaq.rules.database import StateUnavailable

    try:
        with _PRIVILEGE_LOCK:  # `mtaq doctor` calls this from several threads
            if os.geteuid() == 0:
                become_user(settings.process.user)
        return asyncio.run(_run_in_database(settings, operation, notify=False, timeout_s=_DATABASE_TIMEOUT_S))
    except (ConfigError, StateUnavailable, OSError):
        return None


def update_database(
    args: argparse.Namespace, operation: Callable[[Database], T], *, timeout_s: float = _DATABASE_TIMEOUT_S
) -> T:
    """Like ``query_database``, but audit the changes and notify the running processes."""
    settings = load_or_exit(args)
    if (warning := get_missing_config_warning(settings)) is not None:
        print(f"warning: {warning}", file=sys.stderr)
    return _run_or_exit(settings, operation, notify=True, timeout_s=timeout_s)


def get_missing_config_warning(settings: Settings) -> str | None:
    """Return a warning if no configuration was found, since rule changes would then go to the default database."""
    if settings.raw_values:
        return None
    return f"no configuration was found, so this changes {settings.process.data_directory}; specify one with --config"


def get_current_author() -> Author:
    """Return the current user for the audit log; under ``sudo``, the user who invoked it."""
    from mtaq.rules.audit_log import Author  # slow to import, and most commands don't need it

    try:
        name = pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        name = str(os.getuid())
    return Author((os.getuid() == 0 and os.environ.get("SUDO_USER")) or name, "command line")


def audit_operation(settings: Settings, author: Author, command: str) -> None:
    """Record a completed queue operation in the audit log. A failure only prints a warning."""
    from mtaq.rules.database import StateUnavailable

    try:
        asyncio.run(
            _run_in_database(
                settings, lambda database: database.audit_operation(command), timeout_s=_AUDIT_TIMEOUT_S, author=author
            )
        )
    except (ConfigError, StateUnavailable, TimeoutError, OSError) as error:
        print(f"mtaq: cannot write the audit log: {describe_error(error)}", file=sys.stderr)


def _run_or_exit(
    settings: Settings, operation: Callable[[Database], T], *, notify: bool, timeout_s: float = _DATABASE_TIMEOUT_S
) -> T:
    from mtaq.rules.database import StateUnavailable  # slow to import, and most commands don't need it
    from mtaq.rules.store import TooManyRules

    author = get_current_author() if notify else None
    try:
        if os.geteuid() == 0:
            if settings.state.database_address is None:
                create_directories(settings)
            become_user(settings.process.user)
        elif settings.state.database_address is None:
            try_create_directories(settings)
        return asyncio.run(_run_in_database(settings, operation, notify=notify, timeout_s=timeout_s, author=author))
    except ConfigError as error:
        is_permission_error = isinstance(error.__cause__, PermissionError)
        exit_with_error(error, exits.NO_PERMISSION if is_permission_error else exits.CONFIG)
    except StateUnavailable as error:
        exit_with_error(error, exits.UNAVAILABLE)
    except TooManyRules as error:
        exit_with_error(error, exits.CANNOT_CREATE)
    except TimeoutError:
        exit_with_error(f"the database did not respond within {timeout_s:g} s", exits.UNAVAILABLE)
    except BrokenPipeError:  # handled by main()
        raise
    except OSError as error:
        exit_with_error(exits.format_os_error(error), exits.status_for_os_error(error))


async def _run_in_database(
    settings: Settings, operation: Callable[[Database], T], *, timeout_s: float, notify: bool = False,
    author: Author | None = None,
) -> T:  # fmt: skip
    from mtaq.rules.database import run_with_database

    result = await run_with_database(settings.database_address, operation, author=author, timeout_s=timeout_s)
    if notify and settings.state.cluster_exchange is not None:
        await _notify_processes(settings, settings.state.cluster_exchange)
    return result


async def _notify_processes(settings: Settings, exchange: str) -> None:
    from mtaq.broker import BrokerOptions, open_broker  # read-only commands don't need it
    from mtaq.broker.address import EmbeddedAddress, parse_addresses

    queues = settings.queues
    addresses = parse_addresses(",".join(queues.rabbitmq_address))
    if isinstance(addresses, EmbeddedAddress):
        return
    logging.getLogger().addHandler(logging.NullHandler())  # a broker outage is harmless here
    options = BrokerOptions(
        addresses=addresses, verify=queues.rabbitmq_verify, declare=queues.rabbitmq_declare, name="mtaq command line"
    )
    broker = open_broker(options)
    with contextlib.suppress(BrokerError, TimeoutError):
        async with asyncio.timeout(_NOTIFY_TIMEOUT_S):
            await broker.start()
            await broker.broadcast(exchange, b"changed", timeout_s=_NOTIFY_TIMEOUT_S)
    await broker.close()


def exit_with_usage_error(command: str, problem: object) -> NoReturn:
    """Print a usage error and exit with status 64."""
    print(f"mtaq {command}: {problem}", file=sys.stderr)
    sys.exit(exits.USAGE)


def print_rows(rows: Sequence[Row], *, as_json: bool, empty_text: str) -> None:
    """Print rows as JSON or as a table. If the table would be empty, print *empty_text* instead."""
    if as_json:
        print(json.dumps([{name: _to_json(value) for name, value in row.items()} for row in rows], indent=2))
    elif rows:
        table = [[name.upper() for name in rows[0]], *([_format_cell(value) for value in row.values()] for row in rows)]
        widths = [max(map(len, column)) for column in zip(*table, strict=True)]
        for line in table:
            print("  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip())
    else:
        print(empty_text)


def print_removed(removed_names: Sequence[str], missing_names: Sequence[str], *, action: str, as_json: bool) -> int:
    """Print which items were removed and which were not found, and return the exit status."""
    if as_json:
        print(json.dumps({action: removed_names, "missing": missing_names}, indent=2))
    else:
        for name in removed_names:
            print(f"{action} {name}")
        for name in missing_names:
            print(f"mtaq: there is no {name}", file=sys.stderr)
    return exits.FAILURE if missing_names else exits.OK


def _to_json(value: object) -> object:
    return format_time(value) if isinstance(value, datetime) else value


def _format_cell(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "-" if value in (None, "") else str(_to_json(value))
