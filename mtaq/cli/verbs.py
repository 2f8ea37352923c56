"""Which verbs there are: the module of each, and what it does in a line.

``mtaq help`` is printed from here, so that nobody waits for the import of every verb; a test compares these lines with
those of the parsers.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple


class Verb(NamedTuple):
    """A verb of the first level."""

    module: str  #: its ``add_parser(subparsers)`` adds the verb, and maybe others
    words: str


def _of_entries() -> dict[str, Verb]:
    """Return the verbs of entries: one for each file of a kind, whose first line says what it is about."""
    found = {}
    for path in sorted((Path(__file__).parent.parent / "state" / "kinds").glob("[!_]*.py")):
        with path.open(encoding="utf-8") as file:
            words = file.readline().strip('"\n').rstrip(".")
        found[path.stem.replace("_", "-")] = Verb("mtaq.cli.entries", words[0].lower() + words[1:])
    return found


_ENTRIES = _of_entries()

GROUPS: dict[str, dict[str, Verb]] = {
    "Set up and run": {
        "init": Verb("mtaq.cli.init", "write a first configuration, a systemd unit and folders; overwrites nothing"),
        "config": Verb("mtaq.cli.config", "check, show and document the configuration"),
        "run": Verb("mtaq.cli.run", "receive and deliver mail until stopped"),
        "receive": Verb("mtaq.cli.run", "only receive: SMTP to the inbox queue"),
        "deliver": Verb("mtaq.cli.run", "only deliver: the outbox queue to mail hosts"),
        "console": Verb("mtaq.cli.console", "only the web console, of an instance that runs without one"),
        "reload": Verb("mtaq.cli.instance", "have the running instance read its configuration anew"),
    },
    "Look, and find mail": {
        "status": Verb("mtaq.cli.instance", "what runs here, and whether it can work; exit status 0 or 69"),
        "doctor": Verb(
            "mtaq.cli.doctor",
            "diagnose this installation and suggest fixes; exits with 1 if a check fails",
        ),
        "health": Verb(
            "mtaq.cli.instance",
            "ask the running instance whether it can work; exit status 0 or 69 (needs metrics-port)"
        ),
        "show": Verb("mtaq.cli.show", "what the running instance is doing now"),
        "trace": Verb("mtaq.cli.trace", "the whole story of a message; exit status 1 when nothing is known of it"),
        "tail": Verb("mtaq.cli.tail", "what happens to messages, live; filter words choose some"),
        "queue": Verb("mtaq.cli.queue", "the queues and the messages in them"),
        "store": Verb("mtaq.cli.store", "the message store, where large content is"),
        "inject": Verb("mtaq.cli.queue", "put a message into the outbox: JSON as its consumers expect it"),
        "flush": Verb(
            "mtaq.cli.flush", "attempt now what waits for a later attempt; limits and pauses hold as ever"
        ),
        "requeue": Verb("mtaq.cli.requeue", "move dead letters back to the outbox, or to the script that refused them"),
        "resend": Verb("mtaq.cli.resend", "send messages that have ended once more, if their content was kept"),
    },
    "Try it": {
        "send": Verb("mtaq.cli.send", "hand a message from standard input to the relay, as sendmail does"),
        "render": Verb(
            "mtaq.cli.render", "show the message that a template and its data make, as a file to open in a mail program"
        ),
        "sink": Verb(
            "mtaq.sink.main", "a mail host for tests: takes every message, keeps it or not, misbehaves on request"
        ),
        "check-auth": Verb(
            "mtaq.cli.check_auth",
            "try a login with the forms of smtp-auth; exit status 0 accepted, 77 refused, 75 nobody could say",
        ),
        "check-domain": Verb(
            "mtaq.cli.check_domain",
            "check a sending domain's SPF, DKIM, DMARC and other DNS records; "
            "exits with 1 if a check fails",
        ),
        "check-message": Verb("mtaq.cli.check_message", "say what the checks find of a message, and why"),
    },
    "Reception, while it runs": {name: _ENTRIES.pop(name) for name in ("local", "block")},
    "Delivery, while it runs": {
        **{name: _ENTRIES.pop(name) for name in ("source", "pool", "warm-up", "throttle", "pause")},
        "resume": Verb("mtaq.cli.resume", "end pauses: by their ids, or by what was paused; exit status 1 without any"),
        "suppress": Verb("mtaq.cli.suppress", "the suppression list: who gets nothing"),
        **_ENTRIES,
    },
    "Help": {
        "help": Verb("mtaq.cli.help", "this list, or what a verb takes: mtaq help pool add"),
        "completion": Verb("mtaq.cli.help", "print what makes bash, zsh or fish complete verbs and options"),
        "version": Verb("mtaq.cli.version", "print the version of mtaq, Python and the event loop"),
    },
}  # fmt: skip
"""Heading → its verbs, in the order in which a newcomer needs them."""

VERBS: dict[str, Verb] = {name: verb for group in GROUPS.values() for name, verb in group.items()}
