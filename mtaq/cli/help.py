"""``mtaq help`` and ``mtaq completion``: list commands and print shell completion scripts."""

from __future__ import annotations

import argparse
import shutil
import sys
import textwrap
from importlib.resources import files

from mtaq.cli import exits
from mtaq.cli.parser import Subparsers
from mtaq.cli.verbs import GROUPS, VERBS

SHELLS = ("bash", "zsh", "fish")

_HEAD = """\
usage: mtaq [--config PATH] COMMAND ...
       mtaq help COMMAND

An open-source mail relay that uses RabbitMQ for its queues.
"""


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``help`` and ``completion`` commands."""
    words = VERBS["help"].words
    parser = subparsers.add_parser("help", help=words, description=words)
    parser.add_argument("verbs", metavar="COMMAND", nargs="*", help="a command, optionally followed by a subcommand")
    parser.set_defaults(func=_help)
    words = VERBS["completion"].words
    parser = subparsers.add_parser("completion", help=words, description=words)
    parser.add_argument("shell", metavar="SHELL", choices=SHELLS, help=", ".join(SHELLS))
    parser.set_defaults(func=_completion)


def overview() -> str:
    """Return the list of commands, wrapped to the terminal width."""
    width = min(shutil.get_terminal_size().columns, 120)
    column = max(map(len, VERBS)) + 4
    lines = [_HEAD]
    for heading, verbs in GROUPS.items():
        lines.append(f"{heading}:")
        for name, verb in verbs.items():
            first = f"  {name}".ljust(column)
            lines.append(textwrap.fill(verb.words, width, initial_indent=first, subsequent_indent=" " * column))
        lines.append("")
    return "\n".join(lines)


def _help(args: argparse.Namespace) -> int:
    if args.verbs:
        from mtaq.cli.main import main

        return main([*args.verbs, "--help"])
    sys.stdout.write(overview())
    return exits.OK


def _completion(args: argparse.Namespace) -> int:
    sys.stdout.write(files("mtaq").joinpath("share", f"completion.{args.shell}").read_text(encoding="utf-8"))
    return exits.OK
