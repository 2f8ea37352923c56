"""``mtaq help`` and ``mtaq completion``: list commands and print shell completion scripts."""

from __future__ import annotations

import argparse
import shutil
import sys
import textwrap
from importlib.resources import files

from mtaq.cli.commands import COMMAND_GROUPS, COMMANDS
from mtaq.cli.parser import Subparsers, add_plain_command
from mtaq.runtime import exits

SHELLS = ("bash", "zsh", "fish")

_HEADER = """\
usage: mtaq [--config PATH] COMMAND ...
       mtaq help COMMAND

An open-source mail relay that uses RabbitMQ for its queues.
"""


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``help`` and ``completion`` commands."""
    parser = add_plain_command(subparsers, "help", _print_help)
    parser.add_argument("verbs", metavar="COMMAND", nargs="*", help="a command, optionally followed by a subcommand")
    parser = add_plain_command(subparsers, "completion", _print_completion_script)
    parser.add_argument("shell", metavar="SHELL", choices=SHELLS, help=", ".join(SHELLS))


def format_overview() -> str:
    """Return the list of commands, wrapped to the terminal width."""
    width = min(shutil.get_terminal_size().columns, 120)
    summary_indent = max(map(len, COMMANDS)) + 4
    lines = [_HEADER]
    for heading, commands in COMMAND_GROUPS.items():
        lines.append(f"{heading}:")
        for name, command in commands.items():
            prefix = f"  {name}".ljust(summary_indent)
            lines.append(
                textwrap.fill(command.summary, width, initial_indent=prefix, subsequent_indent=" " * summary_indent)
            )
        lines.append("")
    return "\n".join(lines)


def _print_help(args: argparse.Namespace) -> int:
    if args.verbs:
        from mtaq.cli.main import main

        return main([*args.verbs, "--help"])
    sys.stdout.write(format_overview())
    return exits.OK


def _print_completion_script(args: argparse.Namespace) -> int:
    sys.stdout.write(files("mtaq").joinpath("share", f"completion.{args.shell}").read_text(encoding="utf-8"))
    return exits.OK
