"""The virtual clock, the freezer and the deadline scale, which keep tests independent of the machine's speed."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from mtaq.limits.deadlines import SCALE_VARIABLE, scale_deadline
from tests.support import freezing
from tests.support.instance import wait_until
from tests.support.virtual_time import VirtualTimeLoop
from tests.support.waiting import MAX_WAIT_S

#: Long enough for a loop that wrongly jumps to get to its timeout first.
DELAY_S = 0.05


@pytest.fixture(scope="module")
def executor():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        yield pool


@pytest.mark.usefixtures("executor")
async def test_idle_loop_jumps_to_next_timer_despite_thread_of_shared_fixture():
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    await asyncio.sleep(86_400)
    assert loop.time() - started_at == pytest.approx(86_400, abs=0.01)


async def test_blocked_loop_does_not_reach_a_timeout():
    async with asyncio.timeout(DELAY_S / 2):
        time.sleep(DELAY_S)
        await asyncio.sleep(0.001)


async def test_timer_fires_while_a_task_polls():
    timer = asyncio.create_task(asyncio.sleep(0.001))
    while not timer.done():
        await asyncio.sleep(0)


async def test_loop_waits_for_a_thread():
    timer = threading.Timer(DELAY_S, lambda: None)
    timer.start()
    await asyncio.wait_for(wait_for_exit(timer.is_alive), MAX_WAIT_S)


async def test_loop_waits_for_a_subprocess():
    with subprocess.Popen(["sleep", str(DELAY_S)]) as process:
        await asyncio.wait_for(wait_for_exit(lambda: process.poll() is None), MAX_WAIT_S)


async def wait_for_exit(is_running):
    """Poll so rarely that a loop that jumps uses up ``MAX_WAIT_S`` at once."""
    while is_running():
        await asyncio.sleep(0.25)


async def test_loop_waits_for_an_executor_of_a_shared_fixture(executor):
    await asyncio.wait_for(asyncio.get_running_loop().run_in_executor(executor, time.sleep, DELAY_S), MAX_WAIT_S)


async def test_loop_does_not_jump_while_it_watches_a_socket():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        started_at = time.monotonic()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.get_running_loop().sock_recv(ours, 1), DELAY_S)
        assert time.monotonic() - started_at > DELAY_S / 2


@pytest.mark.real_time
async def test_marker_selects_the_standard_loop():
    assert not isinstance(asyncio.get_running_loop(), VirtualTimeLoop)


def test_deadlines_are_scaled_only_in_tests(monkeypatch):
    assert scale_deadline(3) > 3
    monkeypatch.delenv(SCALE_VARIABLE)
    assert scale_deadline(3) == 3


def test_freezer_stops_its_parent_and_resumes_it_when_terminated():
    program = f"{sys.executable} -P {freezing.__file__} $$ 0.01 & echo $!; wait"
    with subprocess.Popen(["sh", "-c", program], stdout=subprocess.PIPE, text=True) as shell:
        [freezer] = [line for line in (shell.stdout.readline(), shell.stdout.readline()) if line != "ready\n"]
        try:
            wait_until(lambda: ") T " in Path(f"/proc/{shell.pid}/stat").read_text(), "the shell to be stopped")
        finally:
            os.kill(int(freezer), signal.SIGTERM)
        assert shell.wait(MAX_WAIT_S) == 0
