"""Imports follow the layers, and only designated packages use queues, DNS and sockets.

The source is parsed, so imports inside functions and for type checking count too.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from tests.support.sources import SOURCES, parse_file

ROOT = Path(__file__).resolve().parent.parent

LAYERS = [
    {"version", "former_modules", "launcher"},
    {"model", "storage.catalogue", "storage.shared_file"},
    {"protocols.mime", "protocols.tables", "config", "telemetry"},
    {"protocols.smtp"},
    {"protocols", "templating", "net", "limits", "runtime.ipc", "runtime.tasks", "storage.content"},
    {"storage.sqlite", "hooks"},
    {"broker"},
    {"storage", "client"},
    {"rules"},
    {"feedback"},
    {"receive", "deliver"},
    {"admin", "client.testing"},
    {"console"},
    {"cli", "runtime", "examples", "__main__"},
]
"""From the bottom to the top. A module belongs to the longest name that matches it. The names in one layer do not
import each other, except in the top layer."""

RANK = {name: rank for rank, names in enumerate(LAYERS) for name in names}
TOP = len(LAYERS) - 1

KEPT_TO = {
    "aio_pika": {"broker"},
    "aiormq": {"broker"},
    "pamqp": {"broker"},
    "sqlite3": {"storage", "broker", "examples", "console"},
    "sqlalchemy": {"rules"},
    "python_socks": {"net"},
    "psycopg": {"rules", "storage", "examples"},
    "re2": {"rules", "templating"},
    "dns": {"protocols.dns"},
    "aiosmtpd": {"hooks"},
    "socket": {"net", "runtime.ipc", "receive", "protocols.dns", "rules"},
    "prometheus_client": {"telemetry"},
    "opentelemetry": {"telemetry"},
    "argparse": {"cli", "runtime", "examples"},
    "h11": {"net"},
    "httpcore2": {"net"},
    "nh3": {"protocols.mime"},
    "aiosmtplib": {"admin.diagnostics", "cli"},
    "dkim": {"admin.diagnostics"},
    "spf": {"admin.diagnostics"},
    "authres": {"protocols.mailauth"},
    "flufl": {"protocols.reports"},
    "css_inline": {"templating"},
    "obstore": {"storage.content", "examples"},
    "checkdmarc": {"admin.diagnostics"},
    "tnefparse": {"protocols.mime"},
    "compressed_rtf": {"protocols.mime"},
    "apprise": {"admin.alerts"},
    "fastapi": {"console"},
    "starlette": {"console"},
    "pydantic": {"console"},
    "uvicorn": {"console"},
    "jinja2": {"console"},
}
"""What is used by some packages only."""

OPENS_SOCKETS = {"open_connection", "open_unix_connection", "start_server", "start_unix_server", "create_connection",
                 "create_server", "create_unix_connection", "create_unix_server", "create_datagram_endpoint",
                 "sock_connect", "sock_accept", "socket", "socketpair", "fromfd"}  # fmt: skip
MAY_OPEN_SOCKETS = {"net", "runtime.ipc", "protocols.dns"}
SINK = {"cli.sink"}
"""The test SMTP server injects faults into its connections, so it opens its own sockets."""


def module_of(path: Path) -> str:
    """The dotted name of a source file."""
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def is_in(module: str, packages: Iterable[str]) -> bool:
    return any(f"{module}.".startswith(f"mtaq.{package}.") for package in packages)


def package_of(module: str) -> str:
    """The entry of ``LAYERS`` that a module belongs to; empty if there is none."""
    if module.startswith("mtaq.storage.items"):
        return "storage.catalogue"
    return max((package for package in RANK if is_in(module, [package])), key=len, default="")


def imports_of(tree: ast.AST) -> Iterator[str]:
    """Every module imported, dotted; ``from mtaq import cli`` counts as ``mtaq.cli``."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, "imports are absolute"
            assert node.module is not None
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def find_violations(module: str, tree: ast.AST) -> list[str]:
    """Return the architecture violations in one module."""
    package = package_of(module)
    found = []
    for imported in imports_of(tree):
        first = imported.split(".")[0]
        if first == "mtaq" and not may_import(package, package_of(imported)):
            found.append(f"{module} imports {imported}")
        if first in KEPT_TO and not is_in(module, KEPT_TO[first] | SINK):
            found.append(f"{module} imports {imported}")
    if not is_in(module, MAY_OPEN_SOCKETS | SINK):
        found += [f"{module} calls {name}" for name in called(tree) & OPENS_SOCKETS]
    return found


def may_import(importer: str, imported: str) -> bool:
    """Return whether the layers allow one package to import another."""
    if importer == imported or imported == "":
        return True
    rank, below = RANK.get(importer, 1), RANK[imported]
    return below < rank or rank == below == TOP


def called(tree: ast.AST) -> set[str]:
    """The names of all methods and functions called."""
    functions = (node.func for node in ast.walk(tree) if isinstance(node, ast.Call))
    return {function.attr for function in functions if isinstance(function, ast.Attribute)}


@pytest.mark.parametrize("path", SOURCES, ids=module_of)
def test_module_respects_import_layers_and_io_boundaries(path):
    assert find_violations(module_of(path), parse_file(path)) == []


def test_every_package_is_assigned_to_a_layer():
    assert [module for module in map(module_of, SOURCES) if not package_of(module)] == ["mtaq"]


def test_modules_have_no_import_cycles():
    trees = {module_of(path): parse_file(path) for path in SOURCES}
    imports = {
        module: {name if name in trees else name.rpartition(".")[0] for name in imports_of(tree)} - {module}
        for module, tree in trees.items()
    }
    assert "mtaq.deliver.results" in imports["mtaq.deliver.service"]
    TopologicalSorter(imports).prepare()  # the CycleError names the modules


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("mtaq.receive.x", "from mtaq.deliver import intake"),
        ("mtaq.net.x", "import mtaq.broker.port"),
        ("mtaq.protocols.smtp.x", "def f():\n    from mtaq.net import streams"),
        ("mtaq.model.x", "from mtaq.config import Settings"),
        ("mtaq.config.x", "from mtaq.telemetry.events import EventLog"),
        ("mtaq.broker.x", "from mtaq import rules"),
        ("mtaq.deliver.x", "import aio_pika"),
        ("mtaq.net.x", "import sqlite3"),
        ("mtaq.deliver.x", "from dns import resolver"),
        ("mtaq.deliver.x", "import socket"),
        ("mtaq.receive.x", "import socket\nsocket.socket()"),
        ("mtaq.deliver.x", "async def f():\n    await asyncio.open_connection('x', 1)"),
    ],
)
def test_import_checker_detects_layer_and_io_violations(module, source):
    assert find_violations(module, ast.parse(source))


@pytest.mark.parametrize(
    ("module", "source"),
    [
        (
            "mtaq.receive.x",
            "from mtaq.protocols.smtp import grammar\nfrom mtaq.receive import ports\nimport mtaq.version",
        ),
        ("mtaq.broker.x", "import aio_pika, sqlite3\nfrom mtaq.model import errors"),
        ("mtaq.cli", "from mtaq.receive import x\nfrom mtaq.cli import y"),
        ("mtaq.net.x", "import socket"),
    ],
)
def test_import_checker_accepts_allowed_imports(module, source):
    assert find_violations(module, ast.parse(source)) == []


def test_public_class_names_are_unique() -> None:
    modules: dict[str, list[str]] = {}
    for path in SOURCES:
        if module_of(path) == "mtaq.client.sync":  # mirrors the names of mtaq.client for synchronous scripts
            continue
        for node in parse_file(path).body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                modules.setdefault(node.name, []).append(module_of(path))
    assert {name: found for name, found in modules.items() if len(found) > 1} == {}
