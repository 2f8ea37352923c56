"""Shell completion scripts for bash, zsh and fish. They are static, so completing never starts mtaq.

``scripts/generate`` writes them to ``mtaq/share``, and ``mtaq completion`` prints them.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from typing import NamedTuple

from mtaq.cli.main import build_full_parser
from mtaq.config.table import OPTIONS

WITH_KEYS = ("run", "receive", "deliver", "config check", "config show")
"""The commands for which configuration keys are completed too. Others accept them but rarely need them."""


class Word(NamedTuple):
    """A completion candidate with an optional description."""

    text: str
    about: str = ""


def words_after() -> dict[str, list[Word]]:
    """Return the candidates for each command prefix, such as ``""``, ``pool`` and ``pool add``."""
    return dict(_words("", build_full_parser()))


def _words(typed: str, parser: argparse.ArgumentParser) -> Iterator[tuple[str, list[Word]]]:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            abouts = {choice.dest: choice.help or "" for choice in action._choices_actions}
            yield typed, [Word(verb, abouts.get(verb, "")) for verb in action.choices]
            for verb, below in action.choices.items():
                yield from _words(f"{typed} {verb}".strip(), below)
            return
    options = [Word(name) for action in parser._actions for name in action.option_strings if name.startswith("--")]
    keys = [Word(f"--{key}=") for key, row in OPTIONS.items() if not row.obsolete] if typed in WITH_KEYS else []
    shells = [
        Word(str(choice)) for action in parser._actions for choice in action.choices or () if typed == "completion"
    ]
    yield typed, shells or options + keys


def render_bash() -> str:
    """Return the script for bash."""
    return _BASH.replace("CASES\n", _cases(lambda word: word.text, "found='{}'"))


def render_zsh() -> str:
    """Return the script for zsh."""

    def entry(word: Word) -> str:
        return _quoted(f"{word.text}:{word.about.replace(':', chr(92) + ':')}" if word.about else word.text)

    return _ZSH.replace("CASES\n", _cases(entry, "found=({})"))


def render_fish() -> str:
    """Return the script for fish."""
    lines = []
    for typed, words in words_after().items():
        listed = " ".join(_quoted(f"{word.text}\t{word.about}" if word.about else word.text) for word in words)
        lines.append(f"        case '{typed}'\n            printf '%s\\n' {listed}\n")
    return _FISH.replace("CASES\n", "".join(lines))


def _cases(entry: Callable[[Word], str], assign: str) -> str:
    return "".join(
        f"        '{typed}') {assign.format(' '.join(map(entry, words)))} ;;\n"
        for typed, words in words_after().items()
    )


def _quoted(text: str) -> str:
    return "'" + text.replace("'", "’") + "'"


_BASH = """\
# Completion for bash: source this file, or put it in /etc/bash_completion.d/.

_mtaq_words() {
    case $1 in
CASES
        *) return 1 ;;
    esac
}

_mtaq() {
    local word=${COMP_WORDS[COMP_CWORD]} typed= found= i
    COMPREPLY=()
    [[ ${COMP_WORDS[COMP_CWORD - 1]} == --config ]] && return
    for ((i = 1; i < COMP_CWORD; i++)); do
        case ${COMP_WORDS[i]} in
            --config) ((i++)) ;;
            -*) ;;
            *) _mtaq_words "${typed:+$typed }${COMP_WORDS[i]}" && typed="${typed:+$typed }${COMP_WORDS[i]}" ;;
        esac
    done
    _mtaq_words "$typed"
    [[ -z $word && $found == -* ]] && return
    COMPREPLY=($(compgen -W "$found" -- "$word"))
    [[ ${#COMPREPLY[@]} == 1 && ${COMPREPLY[0]} == *= ]] && compopt -o nospace
}

complete -o default -F _mtaq mtaq
"""

_ZSH = """\
#compdef mtaq
# Completion for zsh: put this file as _mtaq into a directory in $fpath, or source it after compinit.

_mtaq_words() {
    case $1 in
CASES
        *) return 1 ;;
    esac
}

_mtaq() {
    local typed='' i
    local -a found
    [[ ${words[CURRENT-1]} == --config ]] && { _files; return }
    for ((i = 2; i < CURRENT; i++)); do
        case ${words[i]} in
            --config) ((i++)) ;;
            -*) ;;
            *) _mtaq_words "${typed:+$typed }${words[i]}" && typed="${typed:+$typed }${words[i]}" ;;
        esac
    done
    _mtaq_words "$typed"
    if [[ ${found[1]} == -* && ${words[CURRENT]} != -* ]]; then
        _files
    else
        _describe mtaq found
    fi
}

if [[ ${funcstack[1]} == _mtaq ]]; then
    _mtaq "$@"
else
    compdef _mtaq mtaq
fi
"""

_FISH = """\
# Completion for fish: put this file as mtaq.fish into ~/.config/fish/completions/.

function __mtaq_words
    switch "$argv"
CASES
        case '*'
            return 1
    end
end

function __mtaq_complete
    set -l typed
    set -l skip 0
    for word in (commandline -opc)[2..-1]
        if test $skip = 1
            set skip 0
        else if test "$word" = --config
            set skip 1
        else if not string match -q -- '-*' $word
            and __mtaq_words $typed $word >/dev/null
            set -a typed $word
        end
    end
    __mtaq_words $typed
end

complete -c mtaq -f -a '(__mtaq_complete)'
complete -c mtaq -l config -r -F -d 'configuration file'
"""
