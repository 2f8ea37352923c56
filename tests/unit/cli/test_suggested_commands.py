"""Every ``mtaq`` command that a message, a check or a console page suggests is accepted by the parser.

Suggestions are found in the package's strings and templates, so a new one is covered without being listed here.
"""

import argparse
import ast
import html
import re
import shlex
from pathlib import Path

import pytest

from mtaq.cli.commands import COMMANDS
from mtaq.cli.main import build_full_parser, parse_arguments
from mtaq.config.table import OPTIONS
from tests.support.sources import SOURCES, parse_file

#: Stands for a value that is inserted at run time.
HOLE = "VALUE"
#: Reference text, which may name a command without its arguments.
REFERENCE_PATHS = re.compile(r"config/|model/amqp_headers|telemetry/event_types|console/api/openapi")
#: Strings that only look like suggestions: a certificate's name, and two arguments inserted as one.
NOT_SUGGESTIONS = ("sink authority", f"queue move {HOLE}")
QUOTED = re.compile(r"(?:`|<code>)(?:sudo )?mtaq ([^`<\n]+)(?:`|</code>)")
#: A command that runs to the end of a string, a line, a comment or a shell operator.
BARE = re.compile(
    r"(?:^|: |sudo |&& |\| |\b(?:run|with|see|use|try) )mtaq ([a-z][^`\n]*?)(?=$|[;,] | +[#&|<>(])", re.MULTILINE
)


def iter_strings(node):
    """Yield the strings in Python code, except docstrings."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else HOLE for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from iter_strings(child)


def find_commands(text):
    bare = [command for command in BARE.findall(text) if command.split()[0] in COMMANDS and ": " not in f"{command} "]
    return [re.split(r" +[#&|<>]", html.unescape(command))[0].rstrip(". ") for command in QUOTED.findall(text) + bare]


def collect_suggestions():
    package = Path(__file__).resolve().parents[3] / "mtaq"
    texts = [(path, text) for path in SOURCES for text in iter_strings(parse_file(path))]
    for path in package.rglob("*.html"):
        source = path.read_text()
        texts.append((path, re.sub(r"\{\{.*?\}\}", HOLE, re.sub(r"\{%.*?%\}", "", source))))
        for code in re.findall(r"\{[{%].*?[}%]\}", source):
            literals = re.findall(r"""(["'])(.*?)\1( ~)?""", code)
            texts += [(path, text + HOLE * bool(is_concatenated)) for _, text, is_concatenated in literals]
    return {
        (str(path.relative_to(package)), command)
        for path, text in texts
        for command in find_commands(text)
        if not command.startswith((HOLE, *NOT_SUGGESTIONS))
    }


@pytest.fixture(scope="module")
def parser():
    """The full parser, changed to accept a placeholder such as ``DOMAIN`` wherever it expects a value."""

    def allow_placeholders(parser):
        get_value, check_value = parser._get_value, parser._check_value
        parser._get_value = lambda action, text: text if re.search("[A-Z]{2}", text) else get_value(action, text)
        parser._check_value = lambda action, value: value == HOLE or check_value(action, value)
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                for subparser in set(action.choices.values()):
                    allow_placeholders(subparser)
        return parser

    return allow_placeholders(build_full_parser())


def find_problem(parser, command, capsys):
    """Return the parser's objection to *command*, or an empty string."""
    try:
        args = parse_arguments(parser, shlex.split(command))
    except ValueError as error:
        return str(error)
    except SystemExit as stop:
        return capsys.readouterr().err.splitlines()[-1] if stop.code else ""
    unknown_keys = {*args.keys} - {*OPTIONS, HOLE, "KEY"} if command.startswith("config show") else None
    return f"unknown keys: {unknown_keys}" if unknown_keys else ""


@pytest.mark.slow
def test_suggested_commands_are_accepted(parser, capsys):
    suggestions = collect_suggestions()
    assert ("admin/diagnostics/resolver.py", "config show dns-nameserver") in suggestions
    assert ("console/templates/tail.html", f"tail {HOLE}") in suggestions
    problems = [
        f"{file}: `mtaq {command}`: {problem}"
        for file, command in sorted(suggestions)
        if (problem := find_problem(parser, command, capsys))
        and not (REFERENCE_PATHS.match(file) and re.search("are required|expected one argument", problem))
    ]
    assert problems == []


@pytest.mark.parametrize(
    "hint",
    ["Run `mtaq flsh`.", "mtaq flush --everything", "then run mtaq queue", "mtaq config show dns-namserver  # check"],
)
def test_checker_detects_hint_that_suggests_an_invalid_mtaq_command(parser, capsys, hint):
    [command] = find_commands(hint)
    assert find_problem(parser, command, capsys)
