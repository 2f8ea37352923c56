"""The supervisor, where a worker cannot even be started."""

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
    """Nothing to prepare."""


async def test_a_worker_that_cannot_be_forked_is_tried_again(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The system has no process to give: that is logged, tried again, and the end is still in order."""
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


async def test_a_python_that_the_user_may_not_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """It never will: the instance ends, and says which program it is about."""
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


async def test_a_python_that_may_not_be_run_for_a_while(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """An instance whose workers have run goes on: somebody may be installing a new version."""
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
