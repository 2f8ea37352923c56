"""The supervisor, when a worker cannot be started."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path

import pytest

from mtaq.config import Settings
from mtaq.runtime import exits
from mtaq.runtime.supervisor import Supervisor
from mtaq.telemetry.events import EventLog
from tests.unit.receive.fakes import event_log, settings

pytestmark = pytest.mark.real_startup


async def no_queues(_settings: Settings, _events: EventLog) -> None:
    """Skip declaring the queues."""


async def test_failed_worker_start_is_logged_and_retried_with_backoff(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(sys, "executable", str(tmp_path / "absent"))
    events, lines = event_log()
    descriptors = len(os.listdir("/proc/self/fd"))
    supervisor = Supervisor(
        settings(), worker_numbers={"receive": [1]}, listeners=[], events=events, reload=settings,
        prepare_queues=no_queues, metrics_directory=str(tmp_path),
    )  # fmt: skip
    running = asyncio.create_task(supervisor.run())
    while len(died := [record for record in lines.records if record["event"] == "worker.died"]) < 2:
        await asyncio.sleep(0.01)
    os.kill(os.getpid(), signal.SIGTERM)
    assert await running == 0
    assert str(tmp_path / "absent") in died[0]["error"]
    assert died[1]["restart_s"] > died[0]["restart_s"]
    assert len(os.listdir("/proc/self/fd")) <= descriptors + 1


async def test_non_executable_python_at_startup_exits_with_error(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    program = tmp_path / "python"
    program.touch(mode=0o600)
    monkeypatch.setattr(sys, "executable", str(program))
    events, _ = event_log()
    supervisor = Supervisor(
        settings(), worker_numbers={"receive": [1]}, listeners=[], events=events, reload=settings,
        prepare_queues=no_queues, metrics_directory=str(tmp_path),
    )  # fmt: skip
    assert await supervisor.run() == exits.NO_PERMISSION
    assert str(program) in capfd.readouterr().err


async def test_non_executable_python_is_retried_once_workers_have_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """An upgrade may be in progress."""
    program = tmp_path / "python"
    program.touch(mode=0o600)
    monkeypatch.setattr(sys, "executable", str(program))
    events, lines = event_log()
    supervisor = Supervisor(
        settings(), worker_numbers={"receive": [1, 2]}, listeners=[], events=events, reload=settings,
        prepare_queues=no_queues, metrics_directory=str(tmp_path),
    )  # fmt: skip
    supervisor.workers[0].process = await asyncio.create_subprocess_exec("true")
    await supervisor.workers[0].process.wait()
    running = asyncio.create_task(supervisor.run())
    while len([record for record in lines.records if record["event"] == "worker.died"]) < 3:
        await asyncio.sleep(0.01)
    os.kill(os.getpid(), signal.SIGTERM)
    assert await running == 0
