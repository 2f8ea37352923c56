"""The ``mtaq`` entry point: dispatch to a command and return its exit status.

Command modules are imported on demand, so that ``mtaq help`` and usage errors respond instantly.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Iterable, Sequence
from importlib import import_module
from pathlib import Path

from mtaq.cli.commands import COMMANDS
from mtaq.cli.parser import Parser, did_you_mean, move_command_first
from mtaq.runtime import exits
from mtaq.version import __version__

SYMLINK_ARGUMENTS: dict[str, tuple[str, ...]] = {
    "sendmail": ("send", "--as-sendmail"),
    "mailq": ("send", "-bp"),
    "newaliases": ("send", "-bi"),
}
"""The arguments to prepend when mtaq is invoked through a symlink with one of these names."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run ``mtaq`` with *argv* (default: ``sys.argv``) and return the exit status."""
    arguments = list(argv) if argv is not None else [*SYMLINK_ARGUMENTS.get(Path(sys.argv[0]).name, ()), *sys.argv[1:]]
    try:
        return _run(arguments)
    except SystemExit as system_exit:
        return _exit_status(system_exit.code)
    except KeyboardInterrupt:
        return exits.INTERRUPTED
    except BrokenPipeError:
        # The reader closed the pipe. Redirect stdout so that the interpreter's final flush cannot fail.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return exits.OK


def _run(arguments: list[str]) -> int:
    arguments = move_command_first(arguments)
    command = arguments[0] if arguments else ""
    if command in ("-h", "--help"):
        arguments = ["help"]
    elif command and not command.startswith("-") and command not in COMMANDS:
        build_parser(()).error(f"unknown command {command!r}{did_you_mean(command, COMMANDS)} (see `mtaq help`)")
    parser = build_parser([COMMANDS[arguments[0]].module] if arguments and arguments[0] in COMMANDS else ())
    args = parse_arguments(parser, arguments)
    status: int = args.func(args)
    sys.stdout.flush()
    return status


def parse_arguments(parser: Parser, arguments: Sequence[str]) -> argparse.Namespace:
    """Parse a command line, collecting ``--key=value`` settings in ``overrides``. Exit on a usage error."""
    args: argparse.Namespace
    args, extra_arguments = parser.parse_known_args(arguments)
    if extra_arguments and not (
        getattr(args, "takes_overrides", False) and all(_is_override(argument) for argument in extra_arguments)
    ):
        parser.error(f"unknown arguments: {' '.join(map(_get_option_name, extra_arguments))}")
    args.overrides = tuple(extra_arguments)
    return args


def build_parser(modules: Iterable[str]) -> Parser:
    """Build the top-level parser with the commands defined in *modules*."""
    parser = Parser(prog="mtaq", usage="mtaq [--config PATH] COMMAND ...; `mtaq help` lists the commands")
    parser.add_argument("--version", action="version", version=f"mtaq {__version__}")
    subparsers = parser.add_subparsers(metavar="COMMAND", required=True, prog="mtaq")
    for module in modules:
        import_module(module).add_parser(subparsers)
    return parser


def build_full_parser() -> Parser:
    """Build the parser with every command, for generating documentation."""
    return build_parser(dict.fromkeys(command.module for command in COMMANDS.values()))


def _is_override(argument: str) -> bool:
    return argument.startswith("--") and len(argument) > 2


def _get_option_name(argument: str) -> str:
    # The value may be a password.
    return argument.partition("=")[0]


def _exit_status(code: object) -> int:
    if code is None:
        return exits.OK
    if isinstance(code, int):
        return code
    print(code, file=sys.stderr)
    return exits.FAILURE
