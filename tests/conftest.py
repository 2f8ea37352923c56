"""Shared server fixtures, timeouts, and the markers that follow from the fixtures and imports of a test."""

from __future__ import annotations

import gc
import os
import re
from collections.abc import Generator, Iterator
from functools import cache
from pathlib import Path

import pytest
from hypothesis import HealthCheck, find, settings, strategies

from tests.support import forkserver
from tests.support import postgresql as postgres
from tests.support.directories import public_directory
from tests.support.programs import has_program
from tests.support.rabbitmq import PACKAGE, RabbitNode, is_installed, running_node
from tests.support.selection import is_default
from tests.support.waiting import MAX_WAIT_S

pytest_plugins = [
    "tests.support.freezing",
    "tests.support.selection",
    "tests.support.virtual_time",
    "tests.support.workers",
]

LONG = bool(os.environ.get("LONG"))

#: A backstop. A wait fails earlier with its own message, and a busy machine must not reach this.
TIMEOUT_S = 4 * MAX_WAIT_S
LONG_TIMEOUT_S = 7200

# Every run tries the same examples, whatever the machine's speed. --long tries more, and new ones.
settings.register_profile(
    "mtaq",
    max_examples=500 if LONG else 30,
    derandomize=not LONG,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("mtaq")

#: The marker that a test gets for using a fixture, directly or through a parameter of the same name.
FIXTURE_MARKERS = {
    "rabbitmq": "rabbitmq",
    "postgresql": "peers",
    "s3": "peers",
    "bucket": "peers",
    "webdav": "peers",
    "browser": "peers",
}

#: Finds modules that test the RabbitMQ adapter or use AMQP directly, where the server's version matters.
USES_AMQP = re.compile(r"^(from|import) (mtaq\.broker\.rabbitmq|aiormq|aio_pika)", re.MULTILINE)

#: Finds modules that read command lines or memory use, which a forked process inherits from the fork server.
#: All their tests get a real startup, unless the module marks the ones that need it.
INSPECTS_PROCESSES = re.compile(r"\A(?!.*real_startup).*(cmdline|VmRSS|VmHWM|ru_maxrss)", re.DOTALL)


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
def pytest_runtestloop(session: pytest.Session) -> Generator[None, object, object]:
    """Have Hypothesis index Unicode and mtaq's constants once, instead of in every worker."""
    if session.config.option.workers > 1 and any(item.get_closest_marker("hypothesis") for item in session.items):
        find(strategies.text(), bool)
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Fork the test's mtaq processes from a preloaded interpreter, unless that could change the result."""
    measures_coverage = "COVERAGE_PROCESS_CONFIG" in os.environ
    if measures_coverage or item.get_closest_marker("real_startup") or source_matches(item.path, INSPECTS_PROCESSES):
        return (yield)
    with forkserver.enabled(settle_queues=item.get_closest_marker("faults") is not None):
        return (yield)


@cache
def source_matches(module: Path, pattern: re.Pattern[str]) -> bool:
    return pattern.search(module.read_text()) is not None


@pytest.hookimpl(trylast=True)  # after the markers of tests.support.selection
def pytest_itemcollected(item: pytest.Function) -> None:
    """Add the markers that follow from a test's fixtures and imports."""
    path = item.nodeid.removeprefix("tests/")
    needs = set(item.fixturenames)
    if hasattr(item, "callspec") and path.startswith(("integration/", "faults/")):
        needs |= {value for value in item.callspec.params.values() if isinstance(value, str)}
    for name in needs & FIXTURE_MARKERS.keys():
        item.add_marker(FIXTURE_MARKERS[name])
    if source_matches(item.path, USES_AMQP):
        item.add_marker("both_brokers")
    limit_duration(item)


def limit_duration(item: pytest.Item) -> None:
    """Set the test's timeout, unless pyproject.toml's applies."""
    if LONG:
        item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S), append=False)
    elif is_default(item):
        item.add_marker(pytest.mark.timeout(TIMEOUT_S))


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test whose markers ask for something that is unavailable."""
    for marker in item.iter_markers():
        if marker.name == "rabbitmq" and not is_installed():
            pytest.skip(f"needs {PACKAGE}")
        if marker.name == "peers" and not all(map(has_program, marker.args)):
            pytest.skip(f"needs {' and '.join(marker.args)}")
        if marker.name == "system" and not (os.geteuid() == 0 and os.environ.get("ALLOW_SYSTEM_CHANGES")):
            pytest.skip("changes the system: run ./scripts/test --all --install as root")
        if marker.name == "long" and not LONG:
            pytest.skip("run ./scripts/test --long")


@pytest.fixture
def public_path() -> Iterator[Path]:
    """Like ``tmp_path``, but other users can enter it."""
    with public_directory() as directory:
        yield directory


@pytest.fixture(scope="session")
def shared_node() -> Iterator[RabbitNode]:
    """The node of ``python -m tests.support.rabbitmq exec`` if there is one; otherwise a node that is started here."""
    directory = os.environ.get("RABBITMQ_TEST_DIR")
    if directory is not None:
        yield RabbitNode.attach(Path(directory))
        return
    if not is_installed():
        pytest.skip(f"install {PACKAGE} (Debian package) to run this")
    with running_node() as node:
        yield node


@pytest.fixture(scope="module")
def rabbitmq(shared_node: RabbitNode) -> Iterator[RabbitNode]:
    """A RabbitMQ node shared by all tests. Use unique queue names, and never stop or block it.

    Each file gets a temporary virtual host, because thousands of leftover quorum queues make the node unresponsive.
    """
    with shared_node.temporary_vhost() as node:
        yield node


@pytest.fixture(scope="session")
def postgresql() -> Iterator[postgres.PostgresServer]:
    """A PostgreSQL server shared by all tests. Use a separate database, and never stop it."""
    if not postgres.is_installed():
        pytest.skip(f"install {postgres.PACKAGE} (Debian package) to run this")
    with postgres.running_server() as server:
        yield server
