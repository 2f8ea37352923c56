"""Render ``docs/reference/cli.md`` from the argument parsers.

It reads the argument declarations rather than argparse's formatted help, which differs between Python versions.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator

from mtaq.cli.main import build_full_parser
from mtaq.cli.settings import EVERY_KEY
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

Exit statuses follow sysexits.h: 0 success, 64 usage error, 69 service unavailable, 75 temporary failure,
78 configuration error.
"""


def render_cli() -> str:
    """Return the command-line reference."""
    return _HEAD + "".join(
        _section(name, parser, words) for name, parser, words in verbs_below("mtaq", build_full_parser())
    )


def verbs_below(prefix: str, parser: argparse.ArgumentParser) -> Iterator[tuple[str, argparse.ArgumentParser, str]]:
    """Yield the full name, parser and summary of every command that has no subcommands."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            words = {choice.dest: choice.help or "" for choice in action._choices_actions}
            for verb in sorted(action.choices):
                below = list(verbs_below(f"{prefix} {verb}", action.choices[verb]))
                yield from below or [(f"{prefix} {verb}", action.choices[verb], words.get(verb, ""))]


def _section(name: str, parser: argparse.ArgumentParser, words: str) -> str:
    actions = [action for action in parser._actions if not isinstance(action, argparse._HelpAction)]
    shown = [action for action in actions if action.help is not argparse.SUPPRESS and action.dest != "config"]
    rows = "".join(map(_row, shown))
    table = f"\n| argument | meaning |\n|---|---|\n{rows}" if rows else ""
    text = parser.description or words
    own = (parser.epilog or "").removesuffix(EVERY_KEY).rstrip()
    epilog = f"\n{own}\n" if own else ""
    return f"\n## `{name}`\n\n{text[:1].upper()}{text[1:].rstrip('.')}.\n{table}{epilog}"


def _row(action: argparse.Action) -> str:
    names = ", ".join(f"`{name}`" for name in action.option_strings)
    value = action.metavar or ("|".join(map(str, action.choices)) if action.choices else action.dest.upper())
    shown = "" if action.nargs == 0 else f"`{value}`"
    cells = (" ".join(part for part in (names, shown) if part), action.help or "")
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |\n"
