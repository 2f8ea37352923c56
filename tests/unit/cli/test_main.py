"""The command-line entry point: commands, exit statuses and imports."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from mtaq.cli import main
from mtaq.cli.commands import COMMANDS
from mtaq.cli.helpers import get_missing_config_warning
from mtaq.cli.main import build_full_parser
from mtaq.config import load
from mtaq.runtime import exits
from mtaq.runtime.ipc.run_directory import register_supervisor
from mtaq.version import __version__


@pytest.mark.parametrize("arguments", [["version"], ["--version"]])
def test_version_is_printed(capsys, arguments):
    assert main.main(arguments) == 0
    assert capsys.readouterr().out.startswith(f"mtaq {__version__}")


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        ["nosuchverb"],
        ["config"],
        ["config", "nosuchverb"],
        ["version", "--smtp-port=25"],
        ["version", "extra"],
        ["config", "check", "extra"],
        ["config", "check", "--smtp-port", "25"],
        ["config", "check", "--conf=/x", "--"],
        ["config", "example", "--smtp-port=25"],
    ],
)
def test_usage_error_exits_64(capsys, arguments):
    assert main.main(arguments) == exits.USAGE == 64
    assert "usage:" in capsys.readouterr().err


def test_usage_error_does_not_echo_option_values(capsys):
    """A value might be a password."""
    assert main.main(["version", "--rabbitmq-address=amqp://u:hunter2@h/"]) == exits.USAGE
    assert "hunter2" not in capsys.readouterr().err


def test_help_lists_all_commands_and_exits_0(capsys):
    assert main.main(["--help"]) == 0
    output = capsys.readouterr().out
    assert all(command in output for command in COMMANDS)


def test_command_table_matches_parser():
    actions = [action for action in build_full_parser()._actions if action.choices]
    assert set(actions[0].choices) == set(COMMANDS)


def test_command_summaries_match_parser_help():
    action = next(action for action in build_full_parser()._actions if action.choices)
    assert {choice.dest: choice.help for choice in action._choices_actions} == {
        name: command.summary for name, command in COMMANDS.items()
    }


@pytest.mark.parametrize("arguments", [["--help"], ["help"], ["--version"], ["supress", "list"], ["completion", "zsh"]])
def test_help_does_not_import_commands_or_configuration(arguments):
    program = (
        "import sys; from mtaq.cli.main import main; main(sys.argv[1:]);"
        "print([name for name in sys.modules if name in ('mtaq.config', 'mtaq.cli.run', 'mtaq.rules', 'asyncio')])"
    )
    done = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "[]"


@pytest.mark.parametrize(
    ("typed", "named", "suggestion"),
    [
        ("supress list", "'supress'", "suppress"),
        ("suppress lst", "'lst'", "list"),
        ("suppress delte x@example.com", "'delte'", "delete"),
        ("pool add news --ip 192.0.2.1", "--ip", None),
        ("pool add --ip 192.0.2.1", "--ip", None),
        ("pool add --ip=192.0.2.1", "--ip", None),
        ("queue list --jsn", "--jsn", "--json"),
        ("run --smtp-prot=25", "--smtp-prot", "--smtp-port"),
        ("run --foreground", "--foreground", None),
        ("version --jsn", "--jsn", None),
        ("--confg=/x run", "--confg", "--config"),
        ("help supress", "'supress'", "suppress"),
    ],
)
def test_unknown_command_or_option_gets_a_suggestion(capsys, typed, named, suggestion):
    assert main.main(typed.split()) == exits.USAGE
    last = capsys.readouterr().err.splitlines()[-1]
    assert f"unknown {'option' if named.startswith('-') else 'command'} {named}" in last
    assert ("did you mean" in last) == (suggestion is not None)
    assert suggestion is None or f"did you mean {suggestion}?" in last


@pytest.mark.parametrize(
    "typed",
    [
        "--config {} --smtp-port=2526 config show",
        "--smtp-port=2526 --config={} config show",
        "config --config {} show --smtp-port=2526",
        "config show --smtp-port=2526 --config {}",
    ],
)
def test_settings_are_accepted_before_or_after_command(capsys, tmp_path, typed):
    path = tmp_path / "mtaq.conf"
    path.write_text("smtp-timeout: 77\n")
    assert main.main(typed.format(path).split()) == 0
    output = capsys.readouterr().out
    assert "smtp-port: 2526" in output
    assert "smtp-timeout: 77" in output


def test_missing_configuration_warning_names_data_directory():
    warning = get_missing_config_warning(load(path=os.devnull, environ={}, overrides=()))
    assert warning is not None
    assert "/var/lib/mtaq" in warning
    assert get_missing_config_warning(load(path=os.devnull, environ={"MTAQ_SMTP_PORT": "2525"}, overrides=())) is None


def test_status_command_suggests_mtaq_doctor_while_supervisor_is_starting(capsys, tmp_path):
    with register_supervisor(tmp_path, "run"):
        options = [f"--{name}-directory={tmp_path}" for name in ("run", "data")]
        assert main.main(["status", *options, f"--rabbitmq-address=embedded://{tmp_path}/queue"]) == exits.OK
    assert "mtaq doctor" in capsys.readouterr().out


def test_mtaq_config_variable_applies_without_config_option(capsys, tmp_path, monkeypatch):
    for name in ("one", "two"):
        (tmp_path / name).write_text(f"smtp-hostname: {name}.example.com\n")
    monkeypatch.setenv("MTAQ_CONFIG", str(tmp_path / "one"))
    assert main.main(["config", "show"]) == 0
    assert "smtp-hostname: one.example.com" in capsys.readouterr().out
    assert main.main(["config", "show", "--config", str(tmp_path / "two")]) == 0
    assert "smtp-hostname: two.example.com" in capsys.readouterr().out


def test_ls_rm_and_delete_aliases_are_accepted(capsys, tmp_path):
    settings = [f"--database-address=sqlite:///{tmp_path}/state", f"--data-directory={tmp_path}"]
    assert main.main(["pool", "add", "news", "192.0.2.1", *settings]) == 0
    assert main.main(["pool", "ls", *settings]) == 0
    assert "news" in capsys.readouterr().out
    assert main.main(["pool", "delete", "news", *settings]) == 0
    assert main.main(["pool", "rm", "news", *settings]) == exits.FAILURE


def test_help_command_matches_help_option(capsys):
    assert main.main(["help", "pool", "add"]) == 0
    output = capsys.readouterr().out
    assert main.main(["pool", "add", "--help"]) == 0
    assert output == capsys.readouterr().out
    assert "IP[=WEIGHT]" in output


def test_version_does_not_import_heavy_modules():
    program = (
        "import sys; from mtaq.cli.main import main; main(['version']);"
        "print([name for name in ('mtaq.config', 'asyncio', 'prometheus_client', 'ssl') if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "[]"


def test_python_dash_m_runs_the_cli():
    done = subprocess.run([sys.executable, "-m", "mtaq", "nosuchverb"], capture_output=True, check=False)
    assert done.returncode == exits.USAGE


def test_closed_output_pipe_is_not_an_error():
    command = f"{sys.executable} -m mtaq config docs | head -1; echo ${{PIPESTATUS[0]}}"
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=True)
    assert done.stderr == ""
    assert done.stdout.splitlines()[-1] == "0"


def test_config_show_prints_only_the_given_keys(capsys):
    assert main.main(["config", "show", "smtp-timeout", "--smtp-timeout@25=77", "--smtp-check=spf, dkim"]) == 0
    assert [line.partition(":")[0] for line in capsys.readouterr().out.splitlines()] == [
        "smtp-timeout",
        "smtp-timeout@25",
    ]
    assert main.main(["config", "show", "smtp-timout"]) == 64
    assert "smtp-timeout" in capsys.readouterr().err
