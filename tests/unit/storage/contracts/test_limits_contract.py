"""Delivery limits and their displayed usage, on a single host and in a cluster."""

import asyncio
from contextlib import closing

import pytest

from mtaq.console.stats.limits import SharedCounters
from mtaq.deliver.scheduler.cluster_limiter import create_limiter
from mtaq.rules.types.throttle import NO_LIMITS, EffectiveLimits, Limit
from mtaq.rules.types.warm_up import DailyCap
from tests.support.waiting import until


@pytest.fixture
async def workers(new_process):
    processes = [new_process(), new_process()]
    for process in processes:
        await process.start_delivery()
    return processes


def try_send(limiter):
    return not (limiter.next_token_s() or limiter.try_acquire_message(1)) and limiter.try_acquire_daily()


async def wait_for_usage(process, condition):
    """Wait until the console would show a usage that meets *condition*; the test's timeout applies."""
    with closing(SharedCounters(process.settings)) as local_usage:
        while not condition(await process.stores.read_limit_usage(local_usage)):
            await asyncio.sleep(0.05)


async def test_workers_use_a_daily_cap_fully_and_never_exceed_it(workers):
    cap, sent = DailyCap(6, b"today"), []
    limiters = [create_limiter(NO_LIMITS, cap, worker.counters) for worker in workers]

    def send_until_capped():
        sent.extend(filter(try_send, limiters))
        return all(limiter.is_daily_cap_reached for limiter in limiters)

    await until(send_until_capped)
    assert len(sent) == 6
    assert not any(map(try_send, limiters))
    await wait_for_usage(workers[0], lambda usage: usage.count_today(cap.counter) == 6)


async def test_message_sent_by_one_worker_counts_against_the_rate_of_all(workers):
    rate = Limit(1 / 60, b"one an hour")
    limiters = [create_limiter(EffectiveLimits(messages_per_minute=rate), None, worker.counters) for worker in workers]
    await until(lambda: any(map(try_send, limiters)))
    assert not any(map(try_send, limiters))
    await wait_for_usage(workers[1], lambda usage: usage.saturation("messages_per_minute", rate.counter, rate.amount))
