"""Render the man page from the argument parsers."""

from __future__ import annotations

import argparse
import re

from mtaq.cli.commands import COMMAND_GROUPS
from mtaq.cli.main import build_full_parser
from reference.commands import walk_commands

_HEAD = r"""
.TH MTAQ 1 "" mtaq "User commands"
.SH NAME
mtaq \- mail relay that uses RabbitMQ for its queues
.SH SYNOPSIS
.B mtaq
.RB [ \-\-config
.IR PATH ]
.I COMMAND
\&...
.SH DESCRIPTION
Receives mail over SMTP into a queue as JSON, and delivers the messages that programs publish to another queue.
.PP
Any configuration key can be passed as an option, for example
.BR \-\-smtp\-port=25 .
Such options may appear before or after the command name.
""".lstrip()

_TAIL = r"""
.SH FILES
.TP
.I /etc/mtaq/mtaq.conf
The configuration file, unless
.B \-\-config
specifies another;
.B mtaq config docs
describes every key.
.SH EXIT STATUS
Exit statuses follow sysexits.h: 0 success, 64 usage error, 69 service unavailable, 75 temporary failure,
77 permission denied, 78 configuration error.
""".lstrip()


def render_man() -> str:
    """Return the man page in roff format."""
    parsers: dict[str, list[tuple[str, argparse.ArgumentParser, str]]] = {}
    for name, parser, summary in walk_commands("mtaq", build_full_parser()):
        parsers.setdefault(name.split()[1], []).append((name, parser, summary))
    sections = []
    for heading, commands in COMMAND_GROUPS.items():
        sections.append(f".SH {_escape(heading.upper())}\n")
        sections += [_render_command(*entry) for command in commands for entry in parsers[command]]
    return _HEAD + "".join(sections) + _TAIL


def _render_command(name: str, parser: argparse.ArgumentParser, summary: str) -> str:
    text = f".SS {_escape(name.removeprefix('mtaq '))}\n{_escape(parser.description or summary)}\n"
    for action in parser._actions:
        if isinstance(action, argparse._HelpAction) or action.help is argparse.SUPPRESS or action.dest == "config":
            continue
        value = action.metavar or ("|".join(map(str, action.choices)) if action.choices else action.dest.upper())
        names = ", ".join(action.option_strings)
        usage = " ".join(part for part in (names, "" if action.nargs == 0 else str(value)) if part)
        text += f".TP\n.B {_escape(usage)}\n{_escape(action.help or '')}\n"
    return text


def _escape(text: str) -> str:
    """Escape *text* for roff."""
    escaped = re.sub(r"[\\\-]", lambda match: {"\\": r"\e", "-": r"\-"}[match[0]], text)
    return rf"\&{escaped}" if escaped.startswith((".", "'")) else escaped
