"""The table of top-level commands, with the module and summary of each.

``mtaq help`` uses this table to avoid importing every command. A test checks that the summaries match those of the
parsers.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple


class CliCommand(NamedTuple):
    """A top-level command."""

    module: str  #: its ``add_parser(subparsers)`` registers the command
    summary: str


def _load_rule_commands() -> dict[str, CliCommand]:
    """Return a command for each rule type module, summarized by the first line of its docstring."""
    commands = {}
    for path in sorted((Path(__file__).parent.parent / "rules" / "types").glob("[!_]*.py")):
        with path.open(encoding="utf-8") as file:
            summary = file.readline().strip('"\n').rstrip(".")
        commands[path.stem.replace("_", "-")] = CliCommand("mtaq.cli.rules.command", summary[0].lower() + summary[1:])
    return commands


_RULE_COMMANDS = _load_rule_commands()

COMMAND_GROUPS: dict[str, dict[str, CliCommand]] = {
    "Set up and run": {
        "init": CliCommand(
            "mtaq.cli.init", "create an initial configuration, a systemd unit and directories; never overwrites files"
        ),
        "config": CliCommand("mtaq.cli.config", "check, show and document the configuration"),
        "run": CliCommand("mtaq.cli.run", "receive and deliver mail until stopped"),
        "receive": CliCommand("mtaq.cli.run", "run only the inbound SMTP server"),
        "deliver": CliCommand("mtaq.cli.run", "run only outbound delivery"),
        "console": CliCommand("mtaq.cli.console", "run only the web console"),
        "script": CliCommand(
            "mtaq.cli.script", "call a Python file's handle function for each inbox message, or try it on a saved one"
        ),
        "reload": CliCommand("mtaq.cli.instance", "reload the configuration of the running instance"),
    },
    "Monitoring and queues": {
        "status": CliCommand(
            "mtaq.cli.instance", "show whether mtaq is ready and list any problems; exits with 69 if it is not ready"
        ),
        "doctor": CliCommand(
            "mtaq.cli.checks.doctor",
            "diagnose this installation and suggest fixes; exits with 1 if a check fails",
        ),
        "health": CliCommand(
            "mtaq.cli.instance",
            "check that the running instance is ready (requires metrics-port); exits with 69 if it is not",
        ),
        "alert": CliCommand("mtaq.cli.alert", "test the targets in alert-url"),
        "show": CliCommand("mtaq.cli.show", "show current queues, destination sites and connections"),
        "trace": CliCommand(
            "mtaq.cli.trace.command", "show the full history of a message; exits with 1 if it is not found"
        ),
        "tail": CliCommand("mtaq.cli.trace.tail", "follow message events live, optionally filtered"),
        "queue": CliCommand("mtaq.cli.queue.command", "list, inspect, move, purge, export and import queued messages"),
        "store": CliCommand("mtaq.cli.store", "check, clean up and read the message store"),
        "inject": CliCommand("mtaq.cli.queue.command", "submit JSON messages to the outbox"),
        "flush": CliCommand("mtaq.cli.queue.flush", "retry deferred messages now; throttles and pauses still apply"),
        "cancel": CliCommand("mtaq.cli.queue.cancel", "cancel queued messages, by ID or by search"),
        "requeue": CliCommand(
            "mtaq.cli.queue.requeue", "move dead letters back to the outbox, or to the script that rejected them"
        ),
        "release": CliCommand(
            "mtaq.cli.queue.release",
            "list, deliver or reject the mail that a script holds; exits with 1 if an ID is not held",
        ),
        "resend": CliCommand(
            "mtaq.cli.queue.resend", "resend delivered or failed messages, if their content was retained"
        ),
    },
    "Sending and testing": {
        "send": CliCommand("mtaq.cli.sendmail.command", "submit a message from standard input (sendmail-compatible)"),
        "render": CliCommand("mtaq.cli.render", "render a templated message as an .eml file without sending it"),
        "sink": CliCommand(
            "mtaq.cli.sink.main", "run a test SMTP server that accepts all mail and can simulate failures"
        ),
        "check-auth": CliCommand(
            "mtaq.cli.checks.auth",
            "test an SMTP AUTH login; exits with 0 if accepted, 77 if rejected, 75 if the backend is down",
        ),
        "check-domain": CliCommand(
            "mtaq.cli.checks.domain",
            "check a sending domain's SPF, DKIM, DMARC and other DNS records; exits with 1 if a check fails",
        ),
        "check-message": CliCommand(
            "mtaq.cli.checks.message", "run the inbound checks (SPF, DKIM, DMARC, spam) on a message file"
        ),
    },
    "Inbound rules": {name: _RULE_COMMANDS.pop(name) for name in ("local", "block", "sender")},
    "Delivery rules": {
        **{name: _RULE_COMMANDS.pop(name) for name in ("source", "pool", "warm-up", "throttle", "pause")},
        "resume": CliCommand(
            "mtaq.cli.rules.resume",
            "resume paused delivery, by pause ID or conditions; exits with 1 if no pause matches",
        ),
        "suppress": CliCommand("mtaq.cli.rules.suppress", "manage the suppression list"),
        **_RULE_COMMANDS,
    },
    "Help": {
        "help": CliCommand("mtaq.cli.help", "list all commands, or show help for one, as in `mtaq help pool add`"),
        "completion": CliCommand("mtaq.cli.help", "print a completion script for bash, zsh or fish"),
        "version": CliCommand("mtaq.cli.version", "print the versions of mtaq, Python and the event loop"),
    },
}
"""Commands by help heading, in the order that a new user needs them."""

COMMANDS: dict[str, CliCommand] = {
    name: command for group in COMMAND_GROUPS.values() for name, command in group.items()
}
