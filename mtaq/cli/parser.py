"""The argument parser used by all commands.

Unlike plain argparse, it exits with 64 (``EX_USAGE``) on usage errors, suggests the closest match for an unknown
command or option, and accepts settings before the command. Long options cannot be abbreviated, so ``--smtp-t=5`` never
sets an unintended key.
"""

from __future__ import annotations

import argparse
import difflib
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NoReturn

from mtaq.cli.commands import COMMANDS
from mtaq.runtime import exits

Subparsers = argparse._SubParsersAction  # the library has no public name for what add_subparsers returns
"""The argument type of each command module's ``add_parser``."""

CommandHandler = Callable[[argparse.Namespace], int]

COMMAND_ALIASES = {"delete": "remove", "del": "remove", "rm": "remove", "ls": "list"}
"""Common alternative names for subcommands."""


def add_plain_command(
    commands: Subparsers[argparse.ArgumentParser], name: str, func: CommandHandler, summary: str = "", **options: Any
) -> argparse.ArgumentParser:
    """Add a command without any arguments. A top-level command takes its *summary* from ``COMMANDS``."""
    summary = summary or COMMANDS[name].summary
    parser = commands.add_parser(name, help=summary, description=summary, **options)
    parser.set_defaults(func=func)
    return parser


def did_you_mean(word: str, candidates: Iterable[str]) -> str:
    """Return a "did you mean" suffix for an error message, or an empty string if no candidate is close."""
    names_by_stripped_name = {name.lstrip("-"): name for name in candidates}
    matches = difflib.get_close_matches(word.lstrip("-"), list(names_by_stripped_name), n=1)
    return f"; did you mean {names_by_stripped_name[matches[0]]}?" if matches else ""


def move_command_first(arguments: Sequence[str]) -> list[str]:
    """Move the command name ahead of any settings that precede it, so that the command's parser receives them."""
    command_index = 0
    while (
        command_index < len(arguments)
        and arguments[command_index].startswith("--")
        and arguments[command_index] not in _TOP_LEVEL_OPTIONS
    ):
        command_index += 2 if arguments[command_index] == "--config" else 1
    return [*arguments[command_index : command_index + 1], *arguments[:command_index], *arguments[command_index + 1 :]]


_TOP_LEVEL_OPTIONS = ("--", "--help", "--version")


class _CommandsAction(argparse._SubParsersAction):  # type: ignore[type-arg]  # not generic at runtime
    """A subparsers action that also accepts ``COMMAND_ALIASES``."""

    def resolve_alias(self, word: str) -> str:
        """Return the subcommand that *word* is an alias for, or *word* itself."""
        alias = COMMAND_ALIASES.get(word, word)
        return alias if word not in self.choices and alias in self.choices else word

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: str | Sequence[Any] | None,
        option_string: str | None = None,
    ) -> None:
        assert isinstance(values, list), "expected a subcommand and its arguments"
        super().__call__(parser, namespace, [self.resolve_alias(values[0]), *values[1:]], option_string)


class Parser(argparse.ArgumentParser):
    """An ``ArgumentParser`` with sysexits statuses and no abbreviations. Subparsers use this class too."""

    def __init__(self, *args: Any, rewrite: Callable[[Sequence[str]], list[str]] | None = None, **kwargs: Any) -> None:
        """Initialize like ``ArgumentParser``. *rewrite* preprocesses arguments that argparse cannot parse directly."""
        super().__init__(*args, **{"allow_abbrev": False, **kwargs})
        self._rewrite = rewrite
        self.register("action", "parsers", _CommandsAction)

    def error(self, message: str) -> NoReturn:
        """Print a usage error and exit with status 64."""
        self.print_usage(sys.stderr)
        self.exit(exits.USAGE, f"{self.prog}: {message}\n")

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse like argparse, but report unknown options first, before they cause misleading errors."""
        arguments = list(sys.argv[1:] if args is None else args)
        if self._rewrite is not None:
            try:
                arguments = self._rewrite(arguments)
            except ValueError as error:
                self.error(str(error))
        if self._subparsers is not None:
            arguments = move_command_first(arguments)
        else:
            self._reject_unknown_options(arguments)
        return super().parse_known_args(arguments, namespace)

    def _match_arguments_partial(self, actions: Sequence[argparse.Action], arg_strings_pattern: str) -> list[int]:
        """Let an optional list of positionals follow the options, as argparse does from Python 3.12.7."""
        counts = super()._match_arguments_partial(actions, arg_strings_pattern)
        if arg_strings_pattern[sum(counts) :].startswith("O"):
            while counts and not counts[-1]:
                counts.pop()
        return counts

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        if not isinstance(action, _CommandsAction):
            super()._check_value(action, value)
        elif action.resolve_alias(value) not in action.choices:
            aliases = [alias for alias, command in COMMAND_ALIASES.items() if command in action.choices]
            hint = did_you_mean(value, [*action.choices, *aliases])
            raise argparse.ArgumentError(None, f"unknown command {value!r}{hint} ({', '.join(action.choices)})")

    def _reject_unknown_options(self, arguments: Sequence[str]) -> None:
        """Exit if an option is neither defined by the command nor a configuration key."""
        if self.get_default("reports_keys"):
            return
        for argument in arguments:
            if argument == "--":
                return
            name = argument.partition("=")[0]  # the value may be a password
            if not name.startswith("--") or " " in name or name in self._option_string_actions:
                continue
            if not self.get_default("takes_overrides"):
                self.error(f"unknown option {name}{did_you_mean(name, self._option_string_actions)}")
            from mtaq.config.table import is_key, suggest_key  # already loaded by commands that accept settings

            key = name.removeprefix("--").partition("@")[0]
            if not is_key(key):
                hint = did_you_mean(name, self._option_string_actions)
                suggestion = suggest_key(key)
                self.error(f"unknown option {name}{hint or (f'; did you mean --{suggestion}?' if suggestion else '')}")
