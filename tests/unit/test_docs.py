"""Everything that the documentation names exists: files, keys, commands, events, metrics and replies."""

from __future__ import annotations

import ast
import importlib
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from mtaq.admin.diagnostics.health.metrics import HEALTH_METRICS
from mtaq.cli.commands import COMMANDS
from mtaq.cli.main import build_full_parser
from mtaq.config.table import OPTIONS, is_key
from mtaq.console.health.monitoring import CONSOLE_METRICS
from mtaq.model.reply import Reply
from mtaq.protocols.smtp import codes
from mtaq.telemetry.event_types import EVENTS, Fields
from tests.support.sources import SOURCES, parse_file

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted({*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")})
GENERATED = {"cli.md", "configuration.md", "events.md", "message-json.md", "standards.md", "storage.md"}
WRITTEN = [page for page in PAGES if page.name not in GENERATED]
GUIDES = [page for page in WRITTEN if page.parent.name == "guide" or page.name in ("README.md", "tutorial.md")]
DIRECTORIES = ("mtaq/", "scripts/", "tests/", "docs/", "docker/", "requirements/")
KEY_WORDS = ("smtp", "rabbitmq", "delivery", "dns", "max", "retry", "smarthost", "metrics", "log", "application", "run",
             "data", "server", "validate")  # fmt: skip


def name_of(page: Path) -> str:
    return str(page.relative_to(ROOT))


def pages(which: list[Path]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("page", which, ids=name_of)


@cache
def text_of(page: Path) -> str:
    return page.read_text(encoding="utf-8")


@cache
def prose_of(page: Path) -> str:
    """Return the page without its code blocks."""
    return re.sub(r"^```.*?^```$", "", text_of(page), flags=re.MULTILINE | re.DOTALL)


def quoted(page: Path) -> list[str]:
    """Return the page's inline code spans."""
    return re.findall(r"`([^`\n]+)`", prose_of(page))


def blocks(page: Path, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", text_of(page), flags=re.MULTILINE | re.DOTALL)


# Files. ./scripts/docs checks the links.


@pages(WRITTEN)
def test_documented_file_paths_exist(page: Path) -> None:
    """Paths with ``<…>`` or ``…`` are placeholders and are skipped."""
    for words in quoted(page):
        path = words.partition(" ")[0].removeprefix("./").partition(":")[0]
        if path.startswith(DIRECTORIES) and not re.search("[<*…]", path):
            assert (ROOT / path).exists(), words


@pages(WRITTEN)
def test_documented_python_names_can_be_imported(page: Path) -> None:
    for words in quoted(page):
        if re.fullmatch(r"mtaq(\.[a-z_]+)+(\.[A-Za-z_]\w*)*(\(.*\))?", words) and words not in NOT_NAMES:
            assert resolves(words.partition("(")[0]), words


MESSAGE_TYPES = {"mtaq.inbox.v1", "mtaq.report.v1", "mtaq.outbox.v1", "mtaq.result.v1"}


def resolves(name: str) -> bool:
    if name in MESSAGE_TYPES:
        return True
    parts = name.split(".")
    for split in range(len(parts), 0, -1):
        try:
            found = importlib.import_module(".".join(parts[:split]))
        except ModuleNotFoundError:
            continue
        for part in parts[split:]:
            if not hasattr(found, part):
                return False
            found = getattr(found, part)
        return True
    return False


def test_every_page_is_in_the_index() -> None:
    index = text_of(ROOT / "docs" / "README.md")
    for page in (ROOT / "docs").rglob("*.md"):
        if page.name != "README.md":
            assert f"({page.relative_to(ROOT / 'docs')})" in index


def test_architecture_md_describes_every_package() -> None:
    packages = {path.parent.name for path in (ROOT / "mtaq").glob("*/__init__.py")}
    assert packages == set(re.findall(r"`([a-z]+)/`", text_of(ROOT / "ARCHITECTURE.md")))


# Names that the program defines.


@pages(WRITTEN)
def test_documented_configuration_keys_exist(page: Path) -> None:
    for words in quoted(page):
        name = re.match(r"([a-z]+(?:-[a-z]+)+)(?:@\d+)?(?::.*|)$", words)
        if name and name[1].partition("-")[0] in KEY_WORDS and name[1] not in NOT_KEYS:
            assert is_key(name[1]), words


NOT_KEYS = {"rabbitmq-server"}


@pages(WRITTEN)
def test_configuration_samples_are_valid(page: Path) -> None:
    for block in blocks(page, ""):
        if not re.search(r"^(smtp|rabbitmq)-[a-z-]+(@\d+)?:", block, flags=re.MULTILINE):
            continue
        for line in re.findall(r"^[^#\n].*$", block, flags=re.MULTILINE):
            key, colon, value = line.partition(":")
            assert colon, line
            OPTIONS[key.partition("@")[0]].parser(value.strip())


@pages(WRITTEN)
def test_documented_environment_variables_map_to_keys(page: Path) -> None:
    for variable in re.findall(r"\bMTAQ_([A-Z][A-Z_0-9]*)", text_of(page)):
        name = variable.partition("__")[0].removesuffix("_FILE").lower().replace("_", "-")
        assert name in OPTIONS or variable in GIVEN_TO_PROGRAMS, variable


GIVEN_TO_PROGRAMS = {"CLIENT_IP", "CONFIG"}
"""What else has such a name: for programs of `smtp-auth`, and the path of the configuration."""


@pages(WRITTEN)
def test_documented_commands_exist(page: Path) -> None:
    shell = "\n".join(blocks(page, "sh")).replace("\\\n", " ")
    commands = [words for words in quoted(page) if words.startswith("mtaq ")]
    commands += re.findall(r"(?:^|\| |\s)(mtaq [a-z][^|<>#;\n]*)", shell, flags=re.MULTILINE)
    for command in commands:
        subcommand = command.split()[1]
        if subcommand not in ("--version", "VERB", "COMMAND"):
            assert subcommand in COMMANDS, command


def test_documented_config_subcommands_exist() -> None:
    parser = build_full_parser()
    for page in WRITTEN:
        for words in {words for words in quoted(page) if re.fullmatch(r"mtaq config [a-z]+", words)}:
            parser.parse_args(words.split()[1:])


@pages(GUIDES)
def test_documented_log_events_and_fields_exist(page: Path) -> None:
    known = {event.name for event in EVENTS}
    kinds = {name.partition(".")[0] for name in known}
    for words in quoted(page):
        if re.fullmatch(r"[a-z]+\.[a-z]+", words) and words.partition(".")[0] in kinds and words not in NOT_EVENTS:
            assert words in known, words
        if re.fullmatch(r"(peer|reply|mx|remote|local)_[a-z]+", words):
            assert words in Fields.__annotations__, words


#: File and queue names that look like Python names.
NOT_NAMES = {
    "mtaq.db",
    "mtaq.feedback.db",
    "mtaq.conf",
    "mtaq.conf.example",
    "mtaq.cluster",
    "mtaq.trial",
    "mtaq.queues",
    "mtaq.queues.lock",
}
#: Queue names and other identifiers that look like events.
NOT_EVENTS = {"outbox.urgent", "message.envelope", "message.recipient", "message.content", "message.queue",
              "message.text", "message.html", "message.attachments", "message.subject", "message.headers",
              "message.recipients",
              "message.redelivered", "message.tries", "report.type", "report.original", "report.verp"}  # fmt: skip


@pytest.mark.slow
def test_operations_guide_lists_every_metric() -> None:
    text = text_of(ROOT / "docs" / "guide" / "operations.md")
    listed = set(re.findall(r"^\| `(mtaq_\w+)` \|", text, flags=re.MULTILINE))
    assert listed == {*metrics(), *CONSOLE_METRICS, *HEALTH_METRICS}
    assert set(re.findall(r"`(mtaq_\w+)", text)) == listed


def metrics() -> Iterator[str]:
    for path in SOURCES:
        for node in ast.walk(parse_file(path)):
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("counter", "gauge", "histogram"):
                name = ast.literal_eval(node.args[0])
                yield f"{name}_total" if node.func.id == "counter" else name  # type: ignore[attr-defined]  # a Name


REPLIES = [reply for reply in vars(codes).values() if isinstance(reply, Reply)]
BUILT = {
    (451, "4.7.1"),
    (501, "5.1.3"),
    (501, "5.1.7"),
    (250, "2.6.0"),
    (550, "5.1.2"),
    (550, "5.7.10"),
    (550, "5.7.30"),
    (550, "5.7.23"),
    (553, "5.7.1"),
    (556, "5.1.10"),
}
"""Replies and result codes that are built where they are given."""


@pages(GUIDES)
def test_documented_smtp_replies_exist(page: Path) -> None:
    known = {(reply.code, reply.status) for reply in REPLIES} | BUILT
    for words in quoted(page):
        match = re.fullmatch(r"([245]\d\d) (\d\.\d+\.\d+)(?: (.+))?", words)
        if match is None or "<" in words or re.search(r"\.\d+-\d+ accepted", words) or "try later" in words:
            continue
        assert (int(match[1]), match[2]) in known, words
        if match[3] is not None:
            assert any(words == f"{reply.code} {reply.status} {reply.text}" for reply in REPLIES), words


@pytest.mark.slow
def test_troubleshooting_error_texts_exist_in_source() -> None:
    headings = re.findall(r"^### `(.+)`$", text_of(ROOT / "docs/guide/troubleshooting.md"), flags=re.MULTILINE)
    texts = "\n".join(strings())
    for heading in (heading for heading in headings if not re.match(r"\d{3} ", heading)):
        for piece in (piece.strip() for piece in heading.split("…")):
            assert piece.removeprefix("mtaq: ") in texts, heading


def strings() -> Iterator[str]:
    for path in SOURCES:
        for node in ast.walk(parse_file(path)):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield node.value
