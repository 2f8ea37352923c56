"""The table of top-level commands, with the module and summary of each.

``mtaq help`` uses this table to avoid importing every command. A test checks that the summaries match those of the
parsers.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple


class Verb(NamedTuple):
    """A top-level command."""

    module: str  #: its ``add_parser(subparsers)`` registers the command
    words: str


def _of_entries() -> dict[str, Verb]:
    """Return a command for each rule type module, summarized by the first line of its docstring."""
    found = {}
    for path in sorted((Path(__file__).parent.parent / "state" / "kinds").glob("[!_]*.py")):
        with path.open(encoding="utf-8") as file:
            words = file.readline().strip('"\n').rstrip(".")
        found[path.stem.replace("_", "-")] = Verb("mtaq.cli.entries", words[0].lower() + words[1:])
    return found


_ENTRIES = _of_entries()

GROUPS: dict[str, dict[str, Verb]] = {
    "Set up and run": {
        "init": Verb("mtaq.cli.init",
            "create an initial configuration, a systemd unit and directories; never overwrites files"),
        "config": Verb("mtaq.cli.config", "check, show and document the configuration"),
        "run": Verb("mtaq.cli.run", "receive and deliver mail until stopped"),
        "receive": Verb("mtaq.cli.run", "run only the inbound SMTP server"),
        "deliver": Verb("mtaq.cli.run", "run only outbound delivery"),
        "console": Verb("mtaq.cli.console", "run only the web console"),
        "reload": Verb("mtaq.cli.instance", "reload the configuration of the running instance"),
    },
    "Monitoring and queues": {
        "status": Verb("mtaq.cli.instance", "show whether mtaq is running and ready; exit status 0 or 69"),
        "doctor": Verb(
            "mtaq.cli.doctor",
            "diagnose this installation and suggest fixes; exits with 1 if a check fails",
        ),
        "health": Verb(
            "mtaq.cli.instance",
            "check that the running instance is ready; exit status 0 or 69 (requires metrics-port)"
        ),
        "show": Verb("mtaq.cli.show", "show current queues, destination sites and connections"),
        "trace": Verb("mtaq.cli.trace", "show the full history of a message; exit status 1 if it is not found"),
        "tail": Verb("mtaq.cli.tail", "follow message events live, optionally filtered"),
        "queue": Verb("mtaq.cli.queue", "list, inspect, move, purge, export and import queued messages"),
        "store": Verb("mtaq.cli.store", "check, clean up and read the message store"),
        "inject": Verb("mtaq.cli.queue", "submit JSON messages to the outbox"),
        "flush": Verb(
            "mtaq.cli.flush", "retry deferred messages now; throttles and pauses still apply"
        ),
        "requeue": Verb("mtaq.cli.requeue",
            "move dead letters back to the outbox, or to the script that rejected them"),
        "resend": Verb("mtaq.cli.resend", "resend delivered or failed messages, if their content was retained"),
    },
    "Sending and testing": {
        "send": Verb("mtaq.cli.send", "submit a message from standard input (sendmail-compatible)"),
        "render": Verb(
            "mtaq.cli.render", "render a templated message as an .eml file without sending it"
        ),
        "sink": Verb(
            "mtaq.sink.main", "run a test SMTP server that accepts all mail and can simulate failures"
        ),
        "check-auth": Verb(
            "mtaq.cli.check_auth",
            "test an SMTP AUTH login; exit status 0 accepted, 77 rejected, 75 backend unavailable",
        ),
        "check-domain": Verb(
            "mtaq.cli.check_domain",
            "check a sending domain's SPF, DKIM, DMARC and other DNS records; "
            "exits with 1 if a check fails",
        ),
        "check-message": Verb("mtaq.cli.check_message",
            "run the inbound checks (SPF, DKIM, DMARC, spam) on a message file"),
    },
    "Inbound rules": {name: _ENTRIES.pop(name) for name in ("local", "block")},
    "Delivery rules": {
        **{name: _ENTRIES.pop(name) for name in ("source", "pool", "warm-up", "throttle", "pause")},
        "resume": Verb("mtaq.cli.resume",
            "resume paused delivery, by pause ID or conditions; exit status 1 if no pause matches"),
        "suppress": Verb("mtaq.cli.suppress", "manage the suppression list"),
        **_ENTRIES,
    },
    "Help": {
        "help": Verb("mtaq.cli.help", "show this list, or help for a command: mtaq help pool add"),
        "completion": Verb("mtaq.cli.help", "print a completion script for bash, zsh or fish"),
        "version": Verb("mtaq.cli.version", "print the version of mtaq, Python and the event loop"),
    },
}  # fmt: skip
"""Commands by help heading, in the order that a new user needs them."""

VERBS: dict[str, Verb] = {name: verb for group in GROUPS.values() for name, verb in group.items()}
