"""How many jobs a site may hold under memory pressure, and when postponed jobs return."""

from __future__ import annotations

import asyncio
import math
import random
import time

import pytest

from mtaq.deliver.routing.router import Route
from mtaq.deliver.scheduler import ready
from mtaq.deliver.scheduler.connection_limiter import ConnectionLimiter
from mtaq.deliver.scheduler.cpu_load import CpuMonitor
from mtaq.deliver.scheduler.limiter import PathLimiter
from mtaq.deliver.scheduler.pool import ConnectionPool
from mtaq.deliver.scheduler.ready import ConnectionGroup, Job, ReadyQueue
from mtaq.deliver.tls.policy import TlsRequirement
from mtaq.model.parking import ParkingState
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.rules.types.throttle import NO_LIMITS
from tests.support.counters import new_counters
from tests.support.delivery import START, FakeSlots

pytestmark = pytest.mark.compiled


def ready_queue() -> ReadyQueue:
    """Return a queue without limits, created at time 0."""
    route, tls = Route("mx", (), 25), TlsRequirement(security="optional")
    limiter = PathLimiter(NO_LIMITS, None, new_counters(lambda: 0.0))
    group = ConnectionGroup(b"mx", ConnectionLimiter(limiter.counters, FakeSlots()))
    return ReadyQueue(group, (None, tls, route, NO_LIMITS, None), route, None, tls, limiter, ConnectionPool(0.0))


def job(since: float = 0.0, *, times: int = 0) -> Job:
    """Return a job that has already been postponed *times* times."""
    transaction = Transaction(reverse_path=None, forward_paths=(), content=b"")
    parked = ParkingState(until=START, source=None, reservation_key=b"", park_count=times, seen_at=START)
    return Job(transaction, 0.0, math.inf, parked, 0.0, future=None, queued_at=since)


@pytest.mark.parametrize(("strained", "done", "room"), [(True, 30, math.inf), (False, 30, 600), (True, 1, 20)])
def test_own_cpu_saturation_does_not_mark_site_as_slow(strained, done, room):
    queue = ready_queue()
    queue.jobs.add(job())
    for second in range(1, 30):
        queue.completed_count, queue.overflow_count, queue.pool.last_reply_at = done, 20, float(second)
        queue.update_capacity(1.0, now=float(second), congested=True, is_cpu_bound=strained)
    assert queue.capacity == pytest.approx(room)


def test_site_queue_size_is_capped_only_when_messages_wait_too_long():
    queue = ready_queue()
    for second in range(3600, 3660):
        queue.jobs.add(job(second - ready.LATE_THRESHOLD_S / 2))
        queue.completed_count = second % 5 == 0
        queue.pool.last_reply_at = queue.progress_at = second - 1.0
        queue.update_capacity(1.0, now=float(second), congested=True)
        assert queue.capacity == math.inf
        queue.jobs.pop_first()
    queue.jobs.add(job(3660.0))
    queue.update_capacity(1.0, now=3660.0 + ready.LATE_THRESHOLD_S, congested=True)
    assert queue.capacity < math.inf


def test_postponed_messages_return_before_site_queue_empties():
    queue, rng = ready_queue(), random.Random(1)
    queue.backlog_throughput = 10.0
    waits = [queue.postpone_overflow(job(times=50), rng).wait_s for _ in range(6000)]
    assert max(waits[:150]) <= ready.INITIAL_OVERFLOW_DELAY_S
    assert 150 < max(waits[3000:]) <= ready.MAX_OVERFLOW_DELAY_S


async def test_cancelled_delivery_is_dropped_when_multi_recipient_batch_is_requeued():
    queue, jobs = ready_queue(), [job() for _ in range(3)]
    for each in jobs:
        each.future = asyncio.get_running_loop().create_future()
    jobs[0].future.cancel()
    queue.jobs.put_back_combined(jobs, 3)
    assert queue.jobs.first.members == jobs[1:]


def test_cpu_monitor_distinguishes_busy_from_sleeping_thread():
    monitor = CpuMonitor()

    def utilization_during(action):
        action()
        return monitor.utilization()

    # A single sample can be off on a busy machine.
    assert any(utilization_during(lambda: sum(range(1_000_000))) > 0.7 for _ in range(300))
    assert any(utilization_during(lambda: time.sleep(0.1)) < 0.3 for _ in range(300))
