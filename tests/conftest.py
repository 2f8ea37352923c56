"""Fixtures that need something beside Python."""

from __future__ import annotations

import gc
import os
import re
from collections.abc import Generator, Iterator
from functools import cache
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.support import forkserver
from tests.support import postgresql as postgres
from tests.support.rabbitmq import PACKAGE, RabbitNode, is_installed, running_node

# Every run tries the same examples, whatever the machine's speed. --long tries new ones.
settings.register_profile(
    "mtaq", deadline=None, derandomize=not os.environ.get("LONG"), suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("mtaq")

#: Tests that go through the rare branches of compiled modules in little time; beginnings of their paths.
COMPILED = (
    "conformance/test_address", "conformance/test_smtp", "protocol/", "unit/broker/", "unit/deliver/", "unit/receive/",
    "unit/smtp/", "unit/telemetry/", "integration/test_deliver.", "integration/test_deliver_", "integration/test_dsn",
    "integration/test_fault_matrix", "integration/test_message_properties", "integration/test_net",
    "integration/test_outcomes", "integration/test_tls_policies", "integration/test_tricks",
)  # fmt: skip


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from scanning the collected tests and modules over and over."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(10_000)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Fork the test's mtaq processes from a preloaded interpreter, unless that could change the result."""
    if item.get_closest_marker("real_startup") or inspects_processes(item.path):
        return (yield)
    with forkserver.enabled(settle_queues=item.get_closest_marker("faults") is not None):
        return (yield)


@cache
def inspects_processes(test_module: Path) -> bool:
    """Return whether a module reads command lines or memory use, which a forked process inherits from its server."""
    return re.search(r"cmdline|VmRSS|VmHWM|ru_maxrss", test_module.read_text()) is not None


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.nodeid.removeprefix("tests/").startswith(COMPILED):
        item.add_marker("compiled")


@pytest.fixture(scope="session")
def rabbitmq() -> Iterator[RabbitNode]:
    """A private RabbitMQ node that all tests share: each uses queues of its own. Never stop it or block it.

    Taken from ``python -m tests.support.rabbitmq exec`` when the tests run under it, else started here.
    """
    directory = os.environ.get("RABBITMQ_TEST_DIR")
    if directory is not None:
        yield RabbitNode.attach(Path(directory))
        return
    if not is_installed():
        pytest.skip(f"install {PACKAGE} (Debian package) to run this")
    with running_node() as node:
        yield node


@pytest.fixture(scope="session")
def postgresql() -> Iterator[postgres.PostgresServer]:
    """A private PostgreSQL server that tests share: each uses a database of its own. Never stop it."""
    if not postgres.is_installed():
        pytest.skip(f"install {postgres.PACKAGE} (Debian package) to run this")
    with postgres.running_server() as server:
        yield server
