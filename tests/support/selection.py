"""A pytest plugin that selects the tests of the default run, and reports those that have become too expensive for it.

The default run has the tests outside ``INTEGRATION_DIRECTORIES`` that are not marked ``slow``, and the end-to-end set
in ``tests/end_to_end.txt``. None of them needs RabbitMQ or another program.

PYTEST_DONT_REWRITE, because ``conftest.py`` imports this module before pytest loads it as a plugin.
"""

from __future__ import annotations

import resource
from collections.abc import Generator
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]
INTEGRATION_DIRECTORIES = ("tests/integration/", "tests/faults/", "tests/browser/")
END_TO_END = [
    f"tests/{line}" for line in (TESTS / "end_to_end.txt").read_text().splitlines() if line and not line.startswith("#")
]

#: The CPU time that one test case may use, with its fixtures and subprocesses, unless it is in the end-to-end set.
CPU_BUDGET_S = 0.5

_END_TO_END_PATHS = {TESTS.parent / entry.partition("::")[0] for entry in END_TO_END}
_END_TO_END_PATHS |= {directory for path in _END_TO_END_PATHS for directory in path.parents}


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add ``--quick`` and ``--report-cpu``."""
    parser.addoption("--quick", action="store_true", help="unless paths are given, run only the default selection")
    parser.addoption("--report-cpu", action="store_true", help="list the default tests that exceed their CPU budget")


def pytest_configure(config: pytest.Config) -> None:
    """Let tests that are named on the command line override ``--quick``."""
    if config.args_source is pytest.Config.ArgsSource.ARGS:
        config.option.quick = False
    if config.option.report_cpu:
        config.pluginmanager.register(_CpuReport())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """With ``--quick``, do not even import the integration tests that have no part in the end-to-end set."""
    if not config.option.quick or collection_path in _END_TO_END_PATHS:
        return None
    return f"{collection_path.relative_to(TESTS.parent)}/".startswith(INTEGRATION_DIRECTORIES) or None


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the integration tests and the end-to-end set."""
    if item.nodeid.startswith(INTEGRATION_DIRECTORIES):
        item.add_marker("integration")
        file, function = item.nodeid.partition("::")[0], item.nodeid.partition("[")[0]
        if any(name in END_TO_END for name in (file, function, item.nodeid)):
            item.add_marker("end_to_end")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """With ``--quick``, deselect all but the default tests."""
    if config.option.quick:
        config.hook.pytest_deselected(items=[item for item in items if not is_default(item)])
        items[:] = filter(is_default, items)


def is_default(item: pytest.Item) -> bool:
    """Return whether ``./scripts/test`` runs *item* without ``--all``."""
    markers = {marker.name for marker in item.iter_markers()}
    is_cheap = markers.isdisjoint({"integration", "slow"})
    return (is_cheap or "end_to_end" in markers) and markers.isdisjoint({"rabbitmq", "peers", "long"})


class _CpuReport:
    """Lists the tests over ``CPU_BUDGET_S``. It never fails them, because CPU time depends on the machine."""

    def __init__(self) -> None:
        self._cpu_before_test_s = 0.0
        self._used_s: dict[str, float] = {}

    def pytest_runtest_logstart(self) -> None:
        self._cpu_before_test_s = _cpu_time_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown" and is_default(item) and not item.get_closest_marker("end_to_end"):
            vars(report)["cpu_s"] = _cpu_time_s() - self._cpu_before_test_s  # the report leaves the worker process
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if (cpu_s := getattr(report, "cpu_s", 0)) > CPU_BUDGET_S:
            self._used_s[report.nodeid] = cpu_s

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._used_s:
            terminalreporter.section(f"default tests over {CPU_BUDGET_S} s of CPU time: speed up or mark as slow")
        for test, cpu_s in sorted(self._used_s.items(), key=lambda entry: -entry[1]):
            terminalreporter.line(f"{cpu_s:6.1f} s  {test}")


def _cpu_time_s() -> float:
    """Return the CPU time of this process and its finished subprocesses."""
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)
