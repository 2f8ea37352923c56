"""``man mtaq``, from the same parsers as the reference of the command line; written by ``scripts/generate``."""

from __future__ import annotations

import argparse
import re

from mtaq.cli.main import build_full_parser
from mtaq.cli.verbs import GROUPS
from reference.commands import verbs_below

_HEAD = r"""
.TH MTAQ 1 "" mtaq "User commands"
.SH NAME
mtaq \- mail relay whose queues are RabbitMQ queues
.SH SYNOPSIS
.B mtaq
.RB [ \-\-config
.IR PATH ]
.I COMMAND
\&...
.SH DESCRIPTION
Receives mail over SMTP into a queue, as JSON, and delivers what programs put into another queue.
.PP
Every configuration key is an option as well:
.BR \-\-smtp\-port=25 .
It may stand before or behind the verb.
""".lstrip()

_TAIL = r"""
.SH FILES
.TP
.I /etc/mtaq/mtaq.conf
The configuration, unless
.B \-\-config
names another;
.B mtaq config docs
describes every key.
.SH EXIT STATUS
Those of sysexits.h: 0 done, 64 wrong usage, 69 a service is not there, 75 try again later, 77 not allowed, 78 the
configuration is wrong.
""".lstrip()


def render_man() -> str:
    """Return the page in the language of man."""
    parsers: dict[str, list[tuple[str, argparse.ArgumentParser, str]]] = {}
    for name, parser, words in verbs_below("mtaq", build_full_parser()):
        parsers.setdefault(name.split()[1], []).append((name, parser, words))
    sections = []
    for heading, verbs in GROUPS.items():
        sections.append(f".SH {_text(heading.upper())}\n")
        sections += [_verb(*found) for verb in verbs for found in parsers[verb]]
    return _HEAD + "".join(sections) + _TAIL


def _verb(name: str, parser: argparse.ArgumentParser, words: str) -> str:
    text = f".SS {_text(name.removeprefix('mtaq '))}\n{_text(parser.description or words)}\n"
    for action in parser._actions:
        if isinstance(action, argparse._HelpAction) or action.help is argparse.SUPPRESS or action.dest == "config":
            continue
        value = action.metavar or ("|".join(map(str, action.choices)) if action.choices else action.dest.upper())
        names = ", ".join(action.option_strings)
        shown = " ".join(part for part in (names, "" if action.nargs == 0 else str(value)) if part)
        text += f".TP\n.B {_text(shown)}\n{_text(action.help or '')}\n"
    return text


def _text(text: str) -> str:
    """Return *text* such that man prints it as it is."""
    escaped = re.sub(r"[\\\-]", lambda match: {"\\": r"\e", "-": r"\-"}[match[0]], text)
    return rf"\&{escaped}" if escaped.startswith((".", "'")) else escaped
