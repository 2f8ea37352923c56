"""The command line as a whole: verbs, exit statuses, what is imported."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from mtaq.cli import main
from mtaq.cli.helpers import get_missing_config_warning
from mtaq.cli.main import COMMANDS, build_full_parser
from mtaq.config import load
from mtaq.net.run_directory import register_supervisor
from mtaq.runtime import exits
from mtaq.version import __version__


@pytest.mark.parametrize("arguments", [["version"], ["--version"]])
def test_version(capsys, arguments):
    """``mtaq version`` and ``mtaq --version`` say what is installed."""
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
def test_wrong_usage_exits_with_64(capsys, arguments):
    """Wrong usage is said on standard error, with exit status 64."""
    assert main.main(arguments) == exits.USAGE == 64
    assert "usage:" in capsys.readouterr().err


def test_values_on_the_command_line_are_not_repeated(capsys):
    """A value that may be a password does not come back in the message about its option."""
    assert main.main(["version", "--rabbitmq-address=amqp://u:hunter2@h/"]) == exits.USAGE
    assert "hunter2" not in capsys.readouterr().err


def test_help_exits_with_0(capsys):
    """Help is what was asked for."""
    assert main.main(["--help"]) == 0
    shown = capsys.readouterr().out
    assert all(verb in shown for verb in COMMANDS)


def test_every_verb_is_where_the_table_says():
    """Each verb of the table is added by its module, and no module adds a verb that is not in the table."""
    actions = [action for action in build_full_parser()._actions if action.choices]
    assert set(actions[0].choices) == set(COMMANDS)


def test_list_of_verbs_says_what_their_parsers_say():
    """``mtaq help``, which imports no verb, has the same line for each as its parser."""
    action = next(action for action in build_full_parser()._actions if action.choices)
    assert {choice.dest: choice.help for choice in action._choices_actions} == {
        name: verb.summary for name, verb in COMMANDS.items()
    }


@pytest.mark.parametrize("arguments", [["--help"], ["help"], ["--version"], ["supress", "list"], ["completion", "zsh"]])
def test_no_verb_is_imported_for_help(arguments):
    """What only names verbs imports none of them, nor the configuration."""
    program = (
        "import sys; from mtaq.cli.main import main; main(sys.argv[1:]);"
        "print([name for name in sys.modules if name in ('mtaq.config', 'mtaq.cli.run', 'mtaq.state', 'asyncio')])"
    )
    done = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "[]"


@pytest.mark.parametrize(
    ("typed", "named", "meant"),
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
def test_what_does_not_exist_is_named(capsys, typed, named, meant):
    """A wrong verb or option is called by its name, with the nearest one; nothing else is said to be missing."""
    assert main.main(typed.split()) == exits.USAGE
    last = capsys.readouterr().err.splitlines()[-1]
    assert f"unknown {'option' if named.startswith('-') else 'command'} {named}" in last
    assert ("did you mean" in last) == (meant is not None)
    assert meant is None or f"did you mean {meant}?" in last


@pytest.mark.parametrize(
    "typed",
    [
        "--config {} --smtp-port=2526 config show",
        "--smtp-port=2526 --config={} config show",
        "config --config {} show --smtp-port=2526",
        "config show --smtp-port=2526 --config {}",
    ],
)
def test_settings_stand_before_the_verb_or_behind_it(capsys, tmp_path, typed):
    """``mtaq --config PATH VERB`` is ``mtaq VERB --config PATH``, and so with every key."""
    path = tmp_path / "mtaq.conf"
    path.write_text("smtp-timeout: 77\n")
    assert main.main(typed.format(path).split()) == 0
    shown = capsys.readouterr().out
    assert "smtp-port: 2526" in shown
    assert "smtp-timeout: 77" in shown


def test_a_change_without_configuration_names_its_folder():
    """Whoever forgets ``--config`` learns that his instance gets nothing."""
    doubt = get_missing_config_warning(load(path=os.devnull, environ={}, overrides=()))
    assert doubt is not None
    assert "/var/lib/mtaq" in doubt
    assert get_missing_config_warning(load(path=os.devnull, environ={"MTAQ_SMTP_PORT": "2525"}, overrides=())) is None


def test_status_promises_no_more_than_it_knows(capsys, tmp_path):
    """A supervisor that is still starting has no report yet."""
    with register_supervisor(tmp_path, "run"):
        options = [f"--{name}-directory={tmp_path}" for name in ("run", "data")]
        assert main.main(["status", *options, f"--rabbitmq-address=embedded://{tmp_path}/queue"]) == exits.OK
    assert "mtaq doctor" in capsys.readouterr().out


def test_the_environment_names_the_file(capsys, tmp_path, monkeypatch):
    """``MTAQ_CONFIG`` counts where ``--config`` is not given."""
    for name in ("one", "two"):
        (tmp_path / name).write_text(f"smtp-hostname: {name}.example.com\n")
    monkeypatch.setenv("MTAQ_CONFIG", str(tmp_path / "one"))
    assert main.main(["config", "show"]) == 0
    assert "smtp-hostname: one.example.com" in capsys.readouterr().out
    assert main.main(["config", "show", "--config", str(tmp_path / "two")]) == 0
    assert "smtp-hostname: two.example.com" in capsys.readouterr().out


def test_what_people_type_by_habit(capsys, tmp_path):
    """``delete`` and ``rm`` are ``remove``, ``ls`` is ``list``."""
    settings = [f"--database-address=sqlite:///{tmp_path}/state", f"--data-directory={tmp_path}"]
    assert main.main(["pool", "add", "news", "192.0.2.1", *settings]) == 0
    assert main.main(["pool", "ls", *settings]) == 0
    assert "news" in capsys.readouterr().out
    assert main.main(["pool", "delete", "news", *settings]) == 0
    assert main.main(["pool", "rm", "news", *settings]) == exits.FAILURE


def test_help_of_a_verb(capsys):
    """``mtaq help pool add`` is ``mtaq pool add --help``."""
    assert main.main(["help", "pool", "add"]) == 0
    shown = capsys.readouterr().out
    assert main.main(["pool", "add", "--help"]) == 0
    assert shown == capsys.readouterr().out
    assert "IP[=WEIGHT]" in shown


def test_version_imports_nothing_it_does_not_need():
    """``mtaq version`` does not load the option table, the event loop or the metrics."""
    program = (
        "import sys; from mtaq.cli.main import main; main(['version']);"
        "print([name for name in ('mtaq.config', 'asyncio', 'prometheus_client', 'ssl') if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "[]"


def test_module_and_script_are_the_same():
    """``python -m mtaq`` is ``mtaq``."""
    done = subprocess.run([sys.executable, "-m", "mtaq", "nosuchverb"], capture_output=True, check=False)
    assert done.returncode == exits.USAGE


def test_reader_that_goes_away_is_no_error():
    """``mtaq config docs | head -1`` ends quietly."""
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
