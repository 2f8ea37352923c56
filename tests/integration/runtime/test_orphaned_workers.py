"""No worker outlives a supervisor that was killed with SIGKILL."""

from __future__ import annotations

import contextlib
import os
import signal

import pytest

from tests.support.instance import Relay, free_port, wait_until

#: A hook module that shortens the worker's stop timeout, reports that it was imported, and then runs ``{hang}``.
HANGING_HOOK = """
import pathlib, threading
from mtaq.runtime import exits

def check(*arguments):
    pass

exits.STOP_TIMEOUT_S = 0.5
pathlib.Path(__file__).with_name("imported").touch()
{hang}
"""


@pytest.fixture
def relay(tmp_path):
    relay = Relay(tmp_path, f"embedded://{tmp_path / 'queue'}")
    yield relay
    relay.cleanup()
    for pid in worker_pids(relay):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def worker_pids(relay):
    return [pid for role in ("receive", "deliver", "console") for pid in relay.worker_pids(role)]


def kill_supervisor_and_wait_for_workers(relay):
    assert worker_pids(relay)
    relay.process.kill()
    relay.process.wait()
    wait_until(lambda: not worker_pids(relay), "the workers to exit")


@pytest.mark.parametrize("stage", ["starting", "waiting for the broker", "ready"])
def test_workers_exit_when_supervisor_is_killed(relay, stage):
    relay.options["www-port"] = free_port()
    if stage == "waiting for the broker":
        relay.options["rabbitmq-address"] = f"amqp://127.0.0.1:{free_port()}/"
    relay.start()
    wait_until(lambda: len(relay.events("worker.started")) == 3, "the workers")
    if stage == "ready":
        relay.wait_ready()
    elif stage == "waiting for the broker":
        wait_until(lambda: relay.events("broker.lost"), "a connection attempt")
    kill_supervisor_and_wait_for_workers(relay)
    assert "Traceback" not in relay.log.read_text()


@pytest.mark.parametrize(
    "hang",
    ["threading.Event().wait()", "threading.Thread(target=threading.Event().wait, daemon=False).start()"],
    ids=["startup", "shutdown"],
)
@pytest.mark.real_startup
def test_hung_worker_kills_itself_after_supervisor_is_killed(relay, tmp_path, hang):
    (tmp_path / "hanging_hook.py").write_text(HANGING_HOOK.format(hang=hang))
    relay.options["smtp-hook"] = "python://hanging_hook:check"
    relay.environment["PYTHONPATH"] = str(tmp_path)
    relay.start()
    wait_until((tmp_path / "imported").exists, "the hook")
    kill_supervisor_and_wait_for_workers(relay)
