"""Render ``docs/reference/cli.md`` from the argument parsers.

It reads the argument declarations rather than argparse's formatted help, which differs between Python versions.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator

from mtaq.cli.main import build_full_parser
from mtaq.cli.settings import OVERRIDES_EPILOG
from mtaq.config import DEFAULT_PATH

_HEAD = f"""\
# Command line

```sh
mtaq help            # list all commands
mtaq help pool add   # show help for one command; `man mtaq` covers them all
```

Commands that read the configuration accept these options, before or after the command name:

- `--config PATH` sets the configuration file. The default is `$MTAQ_CONFIG`, or `{DEFAULT_PATH}` if it exists.
- Any configuration key can be passed as an option: `--smtp-port=25`, or just `--smtp-extract` for `true`.

`mtaq completion bash` prints a shell completion script; `zsh` and `fish` are supported too.

[Exit statuses](../guide/operations.md#exit-statuses) follow sysexits.h.
"""


def render_cli() -> str:
    """Return the command-line reference."""
    return _HEAD + "".join(
        _render_section(name, parser, summary) for name, parser, summary in walk_commands("mtaq", build_full_parser())
    )


def walk_commands(prefix: str, parser: argparse.ArgumentParser) -> Iterator[tuple[str, argparse.ArgumentParser, str]]:
    """Yield the full name, parser and summary of every command that has no subcommands."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            summaries = {choice.dest: choice.help or "" for choice in action._choices_actions}
            for command in sorted(action.choices):
                subcommands = list(walk_commands(f"{prefix} {command}", action.choices[command]))
                yield from subcommands or [(f"{prefix} {command}", action.choices[command], summaries.get(command, ""))]


def _render_section(name: str, parser: argparse.ArgumentParser, summary: str) -> str:
    actions = [action for action in parser._actions if not isinstance(action, argparse._HelpAction)]
    visible = [action for action in actions if action.help is not argparse.SUPPRESS and action.dest != "config"]
    rows = "".join(map(_render_row, visible))
    table = f"\n| argument | meaning |\n|---|---|\n{rows}" if rows else ""
    text = parser.description or summary
    extra_text = (parser.epilog or "").removesuffix(OVERRIDES_EPILOG).rstrip()
    epilog = f"\n{extra_text}\n" if extra_text else ""
    return f"\n## `{name}`\n\n{text[:1].upper()}{text[1:].rstrip('.')}.\n{table}{epilog}"


def _render_row(action: argparse.Action) -> str:
    names = ", ".join(f"`{name}`" for name in action.option_strings)
    value = action.metavar or ("|".join(map(str, action.choices)) if action.choices else action.dest.upper())
    placeholder = "" if action.nargs == 0 else f"`{value}`"
    cells = (" ".join(part for part in (names, placeholder) if part), action.help or "")
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |\n"
