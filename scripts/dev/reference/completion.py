"""Shell completion scripts, generated with shtab. They are static, so completing never starts mtaq."""

from __future__ import annotations

import argparse

import shtab

from mtaq.cli.main import build_full_parser
from mtaq.config.table import OPTIONS

#: Other commands accept configuration keys too, but rarely need them.
COMMANDS_WITH_CONFIG_KEYS = ("mtaq run", "mtaq receive", "mtaq deliver", "mtaq config check", "mtaq config show")
#: Arguments are completed as paths according to their placeholder in the help.
PATH_COMPLETERS = {
    "FILE": shtab.FILE,
    "FILE.eml": shtab.FILE,
    "PATH": shtab.FILE,
    "DIR": shtab.DIRECTORY,
    "DIRECTORY": shtab.DIRECTORY,
}

_BASH_ENDING = """

# Readline splits --key=value into three words. No space may follow --key=.
_mtaq() {
  local word words=()
  for word in "${COMP_WORDS[@]:0:COMP_CWORD}"; do [[ $word == = ]] || words+=("$word"); done
  word=${COMP_WORDS[COMP_CWORD]#=}
  local COMP_WORDS=("${words[@]}" "$word") COMP_CWORD=${#words[@]}
  _shtab_mtaq
  [[ ${#COMPREPLY[@]} == 1 && ${COMPREPLY[0]} == *= ]] && compopt -o nospace
  return 0
}

complete -o default -F _mtaq mtaq
"""

_ZSH_ENDING = """\
if [[ ${funcstack[1]} == _mtaq ]]; then
  _shtab_mtaq "$@"
else
  compdef _shtab_mtaq mtaq
fi
"""


def render_bash() -> str:
    """Return the completion script for bash."""
    return shtab.complete(_build_parser(), "bash") + _BASH_ENDING


def render_zsh() -> str:
    """Return the completion script for zsh. Unlike with shtab's own ending, it can also be sourced."""
    script = shtab.complete(_build_parser(), "zsh").replace('"--config[', '"--config=[')
    return script[: script.index("if [[ $zsh_eval_context")] + _ZSH_ENDING


def render_fish() -> str:
    """Return the completion script for fish."""
    return shtab.complete(_build_parser(), "fish")


def _build_parser() -> argparse.ArgumentParser:
    """Return the parser with the arguments that ``main`` handles without argparse."""
    parser = build_full_parser()
    parser.add_argument("--config", metavar="PATH", help="configuration file")
    _add_completions(parser)
    return parser


def _add_completions(parser: argparse.ArgumentParser) -> None:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for subparser in action.choices.values():
                _add_completions(subparser)
        elif completer := PATH_COMPLETERS.get(str(action.metavar)):
            vars(action)["complete"] = completer
    if parser.prog in COMMANDS_WITH_CONFIG_KEYS:
        for key, option in OPTIONS.items():
            if not option.obsolete:
                parser.add_argument(f"--{key}=", metavar=key)
