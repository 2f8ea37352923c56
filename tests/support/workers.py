"""A pytest plugin that collects the tests once and then forks ``--workers N`` processes to run them.

With pytest-xdist, every worker would collect the tests again; docs/develop/dependencies.md has the cost.
One worker runs a whole file, so module fixtures start once. Session fixtures start once per worker.
A test marked ``starts_first`` is taken out of its file, so that its waiting overlaps with the rest of the run.
"""

from __future__ import annotations

import itertools
import os
import signal
import sys
import traceback
import warnings
from collections.abc import Iterator, Sequence
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import Any, NoReturn

import pytest

_INDEX_BYTES = 2


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add ``--workers``."""
    parser.addoption("--workers", type=int, default=1, metavar="N", help="run the test files in N forked processes")


def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """Run the tests in workers; return ``None`` to leave them to pytest."""
    option = session.config.option
    files = _group_tests(session.items)
    count = min(option.workers, len(files))
    uses_xdist = getattr(option, "numprocesses", None) is not None or hasattr(session.config, "workerinput")
    if count < 2 or session.testsfailed or option.collectonly or option.usepdb or uses_xdist:
        return None
    # Workers take the index of their next file from this pipe.
    pending, writer = os.pipe()
    os.write(writer, b"".join(index.to_bytes(_INDEX_BYTES) for index in range(len(files))))
    os.close(writer)
    base: Path = session.config._tmp_path_factory.getbasetemp()  # type: ignore[attr-defined]  # not public
    workers: dict[Connection, int] = {}
    try:
        for number in range(count):
            ours, theirs = Pipe(duplex=False)
            sys.stdout.flush()
            if (pid := os.fork()) == 0:
                for connection in (ours, *workers):
                    connection.close()
                _Worker(session, theirs).run(_claim_files(files, pending), base / f"w{number}")
            theirs.close()
            workers[ours] = pid
        _report(session, workers)
    finally:
        os.close(pending)
        for pid in workers.values():
            os.kill(pid, signal.SIGINT)
        for connection, pid in workers.items():
            connection.close()
            os.waitpid(pid, 0)
    return True


def _group_tests(items: Sequence[pytest.Item]) -> list[list[pytest.Item]]:
    """Return the tests of each file in running order. A test marked ``starts_first`` counts as a file of its own."""
    first = [[item] for item in items if item.get_closest_marker("starts_first")]
    others = (item for item in items if not item.get_closest_marker("starts_first"))
    return first + [list(file) for _, file in itertools.groupby(others, key=lambda item: item.path)]


def _claim_files(files: Sequence[list[pytest.Item]], pending: int) -> Iterator[list[pytest.Item]]:
    while index := os.read(pending, _INDEX_BYTES):
        yield files[int.from_bytes(index)]


def _report(session: pytest.Session, workers: dict[Connection, int]) -> None:
    """Pass the workers' results to pytest's hooks, and remove each worker from *workers* when it exits."""
    config, last_test = session.config, dict.fromkeys(workers, "its startup")
    while workers:
        for connection in wait(list(workers)):
            assert isinstance(connection, Connection)
            try:
                kind, data = connection.recv()
            except EOFError:
                if status := os.waitstatus_to_exitcode(os.waitpid(workers.pop(connection), 0)[1]):
                    session.shouldfail = f"a worker exited with status {status} in or after {last_test[connection]}"
                    raise session.Failed(session.shouldfail) from None
                continue
            if kind == "warning":
                config.hook.pytest_warning_recorded.call_historic(kwargs=data)
            else:
                report = config.hook.pytest_report_from_serializable(config=config, data=data)
                last_test[connection] = report.nodeid
                config.hook.pytest_runtest_logreport(report=report)
            if session.shouldfail:
                raise session.Failed(session.shouldfail)


class _Worker:
    """Runs tests in a forked process, and sends their results to the main process."""

    def __init__(self, session: pytest.Session, connection: Connection) -> None:
        self._session = session
        self._connection = connection

    def run(self, files: Iterator[list[pytest.Item]], temporary: Path) -> NoReturn:
        session: Any = self._session
        status = 1
        try:
            self._detach(temporary)
            try:
                for items in files:
                    # With the session as the next item, a file's last test leaves only session fixtures running.
                    for item, following in itertools.pairwise([*items, session]):
                        session.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
            finally:
                signal.signal(signal.SIGINT, signal.SIG_IGN)
                session._setupstate.teardown_exact(None)
            status = 0
        except (KeyboardInterrupt, BrokenPipeError):
            pass
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(status)

    def _detach(self, temporary: Path) -> None:
        """Stop sharing the terminal's Ctrl-C, the captured output and the temporary directory."""
        os.setpgid(0, 0)
        config: Any = self._session.config
        config.pluginmanager.register(self)
        config.pluginmanager.get_plugin("terminalreporter")._tw._file = open(os.devnull, "w")  # noqa: SIM115
        capture = config.pluginmanager.get_plugin("capturemanager")
        capture.stop_global_capturing()
        capture.start_global_capturing()
        capture.suspend_global_capture()
        temporary.mkdir()
        config._tmp_path_factory._basetemp = temporary

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        config = self._session.config
        data = config.hook.pytest_report_to_serializable(config=config, report=report)
        self._connection.send(("report", data))

    def pytest_warning_recorded(self, warning_message: warnings.WarningMessage, when: str, nodeid: str) -> None:
        if when == "runtest":  # on registration, pytest replays the warnings from collection
            text = f"{warning_message.category.__name__}: {warning_message.message}"
            copy = warnings.WarningMessage(text, Warning, warning_message.filename, warning_message.lineno)
            arguments = {"warning_message": copy, "when": when, "nodeid": nodeid, "location": None}
            self._connection.send(("warning", arguments))
