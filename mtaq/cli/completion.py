"""Shell completion scripts for bash, zsh and fish. They are static, so completing never starts mtaq.

``scripts/generate`` writes them to ``mtaq/share``, and ``mtaq completion`` prints them.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from typing import NamedTuple

from mtaq.cli.main import build_full_parser
from mtaq.config.table import OPTIONS

COMMANDS_WITH_CONFIG_KEYS = ("run", "receive", "deliver", "config check", "config show")
"""The commands for which configuration keys are completed too. Others accept them but rarely need them."""


class CompletionCandidate(NamedTuple):
    """A completion candidate with an optional description."""

    text: str
    description: str = ""


def build_candidates_by_prefix() -> dict[str, list[CompletionCandidate]]:
    """Return the candidates for each command prefix, such as ``""``, ``pool`` and ``pool add``."""
    return dict(_collect_candidates("", build_full_parser()))


def _collect_candidates(
    prefix: str, parser: argparse.ArgumentParser
) -> Iterator[tuple[str, list[CompletionCandidate]]]:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            descriptions = {choice.dest: choice.help or "" for choice in action._choices_actions}
            yield prefix, [CompletionCandidate(command, descriptions.get(command, "")) for command in action.choices]
            for command, subparser in action.choices.items():
                yield from _collect_candidates(f"{prefix} {command}".strip(), subparser)
            return
    options = [
        CompletionCandidate(name)
        for action in parser._actions
        for name in action.option_strings
        if name.startswith("--")
    ]
    keys = (
        [CompletionCandidate(f"--{key}=") for key, option in OPTIONS.items() if not option.obsolete]
        if prefix in COMMANDS_WITH_CONFIG_KEYS
        else []
    )
    shell_candidates = [
        CompletionCandidate(str(choice))
        for action in parser._actions
        for choice in action.choices or ()
        if prefix == "completion"
    ]
    yield prefix, shell_candidates or options + keys


def render_bash() -> str:
    """Return the completion script for bash."""
    return _BASH_SCRIPT.replace("CASES\n", _render_cases(lambda candidate: candidate.text, "found='{}'"))


def render_zsh() -> str:
    """Return the completion script for zsh."""

    def format_candidate(candidate: CompletionCandidate) -> str:
        return _shell_quote(
            f"{candidate.text}:{candidate.description.replace(':', chr(92) + ':')}"
            if candidate.description
            else candidate.text
        )

    return _ZSH_SCRIPT.replace("CASES\n", _render_cases(format_candidate, "found=({})"))


def render_fish() -> str:
    """Return the completion script for fish."""
    lines = []
    for prefix, candidates in build_candidates_by_prefix().items():
        quoted_words = " ".join(
            _shell_quote(f"{candidate.text}\t{candidate.description}" if candidate.description else candidate.text)
            for candidate in candidates
        )
        lines.append(f"        case '{prefix}'\n            printf '%s\\n' {quoted_words}\n")
    return _FISH_SCRIPT.replace("CASES\n", "".join(lines))


def _render_cases(format_candidate: Callable[[CompletionCandidate], str], assignment_template: str) -> str:
    return "".join(
        f"        '{prefix}') {assignment_template.format(' '.join(map(format_candidate, candidates)))} ;;\n"
        for prefix, candidates in build_candidates_by_prefix().items()
    )


def _shell_quote(text: str) -> str:
    return "'" + text.replace("'", "’") + "'"


_BASH_SCRIPT = """\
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

_ZSH_SCRIPT = """\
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

_FISH_SCRIPT = """\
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
