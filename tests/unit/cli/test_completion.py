"""Shell completion, tested in real shells."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from importlib.resources import files

import pytest

from mtaq.cli.main import main

#: For each shell, a program that prints the completions of ``$line``, one per line. Its first argument is the
#: completion script.
SHELLS = {
    "bash": """
        compopt() { :; }
        source "$1"
        eval "COMP_WORDS=($2)"
        COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
        _mtaq
        printf '%s\\n' "${COMPREPLY[@]}"
    """,
    # Completion only works in the line editor, so this types the line into a second zsh and records its matches.
    "zsh": r"""
        print -r -- '
            autoload -U compinit && compinit -u -D
            source ./completion
            compadd() {
                local -a matches
                (( ${@[(I)-[ADO]]} )) || builtin compadd -O matches "$@"
                print -rl -- $matches >>matches
                builtin compadd "$@"
            }
            zle-line-init() { LBUFFER=$line; zle complete-word; exit }
            zle -N zle-line-init
        ' >.zshrc
        export line=${2%\'\'} TERM=vt100
        zmodload zsh/zpty
        zpty shell zsh --no-globalrcs -i
        zpty -r shell >/dev/null
        cat matches
    """,
    "fish": """
        source $argv[1]
        complete -C (string replace -r "''\\$" '' -- $argv[2]) | string split -f 1 \\t
        true
    """,
}


@pytest.mark.parametrize(
    "shell", ["bash", *(pytest.param(name, marks=pytest.mark.peers(name)) for name in ("zsh", "fish"))]
)
@pytest.mark.parametrize(
    ("line", "included", "excluded"),
    [
        ("mtaq ''", {"run", "suppress", "trace", "help"}, {"add", "--json"}),
        ("mtaq pool ''", {"add", "list", "remove"}, {"run", "--json"}),
        ("mtaq --config /dev/null pool ''", {"add", "list", "remove"}, {"run", "--json"}),
        ("mtaq pool add news --", {"--json", "--expires", "--config"}, {"add", "--smtp-port="}),
        ("mtaq run --smtp-", {"--smtp-port=", "--smtp-range="}, {"--json"}),
        ("mtaq config check --smtp-", {"--smtp-port="}, {"--json"}),
        ("mtaq run --config ''", {"mtaq.conf"}, {"run"}),
        ("mtaq --config mt", {"mtaq.conf"}, {"run"}),
        ("mtaq inject mt", {"mtaq.conf"}, {"run"}),
        ("mtaq completion ''", {"bash", "zsh", "fish"}, {"--config"}),
    ],
)
def test_shell_completes_commands_subcommands_and_options(capsys, tmp_path, shell, line, included, excluded):
    program = shutil.which(shell)
    if program is None:
        pytest.skip(f"{shell} is not installed")
    assert main(["completion", shell]) == 0
    script = tmp_path / "completion"
    script.write_text(capsys.readouterr().out)
    (tmp_path / "mtaq.conf").touch()
    command = [program, "-c", SHELLS[shell], *([] if shell == "fish" else [shell]), str(script), line]
    done = subprocess.run(
        command,
        capture_output=True,
        text=True,
        check=True,
        cwd=tmp_path,
        env={"HOME": str(tmp_path), "PATH": "/usr/bin:/bin"},
    )
    assert done.stderr == "", shlex.join(command)
    found = set(done.stdout.split())
    if shell == "zsh":  # it adds the equals sign as a suffix
        included = {word.removesuffix("=") for word in included}
        excluded = {word.removesuffix("=") for word in excluded}
    assert included <= found
    assert not excluded & found


def test_bash_completes_subcommands_after_option_with_equals_sign():
    """Readline splits words at an equals sign."""
    script = files("mtaq") / "share" / "completion.bash"
    command = ["bash", "-c", SHELLS["bash"], "bash", str(script), "mtaq --config = /dev/null pool ''"]
    assert "add" in subprocess.check_output(command, text=True).split()
