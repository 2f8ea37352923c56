"""Shell completion, tested in real shells."""

from __future__ import annotations

import shlex
import shutil
import subprocess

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
    "zsh": """
        compdef() { : }
        _describe() { print -l -- ${(@P)2%%:*} }
        _files() { : }
        source $1
        words=("${(@Q)${(z)2}}")
        CURRENT=${#words}
        _mtaq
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
    command = [program, "-c", SHELLS[shell], *([] if shell == "fish" else [shell]), str(script), line]
    done = subprocess.run(
        command, capture_output=True, text=True, check=True, env={"HOME": str(tmp_path), "PATH": "/usr/bin:/bin"}
    )
    assert done.stderr == "", shlex.join(command)
    found = set(done.stdout.split())
    assert included <= found
    assert not excluded & found
