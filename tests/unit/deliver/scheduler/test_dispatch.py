"""The dispatcher: job order, connection counts and limits, with fake connections."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from itertools import pairwise

import pytest

from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.routing.router import Route
from mtaq.deliver.scheduler import connection_limiter, dispatch, pool, ready
from mtaq.deliver.scheduler import slots as slot_queue
from mtaq.deliver.scheduler.dispatch import Dispatcher
from mtaq.deliver.scheduler.ready import JobResult, RulesChanged
from mtaq.deliver.tls.policy import TlsRequirement
from mtaq.model.address import Address
from mtaq.model.dns import MxHost
from mtaq.model.errors import ShuttingDown
from mtaq.model.parking import ParkingState, Postponed
from mtaq.protocols.smtp.client_commands import PeerExtensions, Transaction
from mtaq.rules.types.throttle import EffectiveLimits, Limit
from mtaq.rules.types.warm_up import DailyCap
from tests.support.counters import new_counters
from tests.support.delivery import START, FakeSlots, options
from tests.support.waiting import until

pytestmark = [pytest.mark.plain, pytest.mark.compiled]  # plain: its connections are fakes

ACCEPTED = AttemptResult(state="message", result="accepted", code=250, description="ok")
STALE = AttemptResult(state="mailfrom", result="lost", description="gone", stale=True)
DEAD = AttemptResult(state="connect", result="timeout", description="dead")


class FakeConnection:
    """Delivers a job once its opener's ``gate`` is set, with a scripted result."""

    def __init__(self, opener: FakeOpener, endings: Callable[[FakeConnection], AttemptResult | Exception]) -> None:
        self.message_count = 0
        self.is_usable = True
        self.extensions = PeerExtensions()
        self.carried: list[str] = []
        self.left = asyncio.Event()
        self._opener = opener
        self._endings = endings

    async def deliver(self, transaction: Transaction, deadline: float) -> list[AttemptResult]:
        self.message_count += 1
        self.carried.append(transaction.forward_paths[0].local_part)
        self._opener.busy.release()
        await self._opener.gate.wait()
        await asyncio.sleep(0)  # a real reply takes at least one loop iteration
        attempt_result = self._endings(self)
        if isinstance(attempt_result, Exception):
            raise attempt_result
        self.is_usable = not attempt_result.stale
        return [attempt_result]

    async def wait_idle(self, wake: asyncio.Future[bool], idle_s: float) -> None:
        peer_left = asyncio.ensure_future(self.left.wait())
        await asyncio.wait([peer_left, wake], return_when=asyncio.FIRST_COMPLETED)
        peer_left.cancel()

    async def close(self) -> None:
        self._opener.open_now -= 1

    def abort(self) -> None:
        self.is_usable = False


class FakeOpener:
    """Opens connections, or fails, once its ``open_gate`` event is set."""

    def __init__(self) -> None:
        self.gate = asyncio.Event()
        self.gate.set()
        self.open_gate = asyncio.Event()
        self.open_gate.set()
        self.busy = asyncio.Semaphore(0)
        self.asked: list[str | None] = []
        self.opened: list[FakeConnection] = []
        self.open_now = self.peak_connections = 0
        self.failures: list[AttemptResult | Exception | None] = []
        self.endings: Callable[[FakeConnection], AttemptResult | Exception] = lambda connection: ACCEPTED

    async def open(
        self, route: Route, source: str | None, tls: TlsRequirement, take_turn: Callable[[], float]
    ) -> FakeConnection | AttemptResult:
        self.asked.append(source)
        await self.open_gate.wait()
        failure = self.failures.pop(0) if self.failures else None
        if isinstance(failure, Exception):
            raise failure
        if failure is not None:
            return failure
        connection = FakeConnection(self, self.endings)
        self.opened.append(connection)
        self.open_now += 1
        self.peak_connections = max(self.peak_connections, self.open_now)
        return connection


def site(name: str = "mx") -> Route:
    return Route(name, (), 25)


class DispatcherHarness:
    """A dispatcher and its opener."""

    def __init__(self, slots: int = 1 << 30, processes: int = 1, prefetch: int = 1000, **changes) -> None:
        self.is_congested = False
        self.meters = new_counters(processes=processes)
        self.opener = FakeOpener()
        self.slots = FakeSlots(slots)
        self.full_signals: list[None] = []
        self.dispatcher = Dispatcher(
            LiveOptions(options(**changes)),
            connector=self.opener,
            slots=self.slots,
            counters=self.meters,
            rng=random.Random(1),
            on_full=lambda: self.full_signals.append(None),
            is_congested=lambda: self.is_congested,
            prefetch=prefetch,
        )

    def put(
        self,
        name: str = "bob",
        *,
        route: Route | None = None,
        source: str | None = None,
        life_s: float = 60.0,
        **terms,
    ) -> asyncio.Task[JobResult]:
        transaction = Transaction(reverse_path=None, forward_paths=(Address(name, "example.com"),), content=b"")
        return asyncio.ensure_future(
            self.dispatcher.deliver(
                transaction,
                route or site(),
                source=source,
                tls=TlsRequirement(security="optional"),
                deadline=asyncio.get_running_loop().time() + life_s,
                **terms,
            )
        )

    async def prove(self, **terms) -> None:
        """Deliver enough messages that the site may have as many connections as a test needs."""
        for _ in range(10):
            assert await self.put(**terms) is ACCEPTED
        await self.settle()

    async def settle(self) -> None:
        """Let all ready tasks run."""
        for _ in range(50):
            await asyncio.sleep(0)

    async def sweep(self) -> None:
        """Have the dispatcher sweep its queues, as it does every ``SWEEP_INTERVAL_S``, and settle."""
        before = self.dispatcher._sweep_timer
        await until(lambda: self.dispatcher._sweep_timer is not before)
        await self.settle()


@pytest.fixture
async def make_harness():
    harnesses: list[DispatcherHarness] = []

    def make(**changes) -> DispatcherHarness:
        harnesses.append(DispatcherHarness(**changes))
        return harnesses[-1]

    yield make
    for each in harnesses:
        each.opener.gate.set()
        each.opener.open_gate.set()
        await each.dispatcher.stop(1)


async def test_sequential_jobs_reuse_one_connection(make_harness):
    b = make_harness()
    assert await b.put() is ACCEPTED
    assert await b.put() is ACCEPTED
    assert [connection.message_count for connection in b.opener.opened] == [2]


async def test_only_one_connection_is_attempted_until_site_answers(make_harness):
    b = make_harness()
    b.opener.open_gate.clear()
    jobs = [b.put() for _ in range(100)]
    await b.settle()
    assert len(b.opener.asked) == 1
    b.opener.failures = [DEAD]
    b.opener.open_gate.set()
    assert set(await asyncio.gather(*jobs)) == {DEAD}
    assert len(b.opener.asked) == 1


async def test_connections_ramp_up_to_the_limit(make_harness):
    b = make_harness(delivery_connections_per_site=7)
    await b.prove()
    b.opener.gate.clear()
    jobs = [b.put() for _ in range(100)]
    await b.settle()
    assert b.opener.open_now == 7
    b.opener.gate.set()
    await asyncio.gather(*jobs)
    assert b.opener.peak_connections == 7


async def test_connections_to_new_site_start_at_two_and_grow_by_two_per_reply(make_harness):
    b = make_harness(delivery_connections_per_site=20)
    attempt_result = DEAD
    b.opener.endings = lambda connection: attempt_result
    b.opener.gate.clear()
    jobs = [b.put(f"user{n}") for n in range(100)]
    await b.settle()
    assert b.opener.open_now == 2
    b.opener.gate.set()
    assert set(await asyncio.gather(*jobs)) == {DEAD}
    assert b.opener.peak_connections == 2
    attempt_result = ACCEPTED
    assert await b.put() is ACCEPTED
    assert await b.put() is ACCEPTED
    b.opener.gate.clear()
    jobs = [b.put(f"user{n}") for n in range(100)]
    await b.settle()
    assert b.opener.open_now == 4
    b.opener.gate.set()
    assert set(await asyncio.gather(*jobs)) == {ACCEPTED}
    assert b.opener.peak_connections == 20


async def test_unresponsive_site_gets_no_new_connections_under_memory_pressure(make_harness, clock):
    b = make_harness(delivery_connections_per_site=8)
    await b.prove()
    b.is_congested = True
    b.opener.gate.clear()
    clock.forward(pool.SILENT_THRESHOLD_S)
    jobs = [b.put(f"user{n}") for n in range(20)]
    await b.settle()
    assert b.opener.open_now == 1
    b.opener.gate.set()
    assert set(await asyncio.gather(*jobs)) == {ACCEPTED}
    assert b.opener.peak_connections > 1


async def test_connections_ramp_up_after_memory_pressure_ends(make_harness, clock, monkeypatch):
    monkeypatch.setattr(dispatch, "SWEEP_INTERVAL_S", 0.01)
    b = make_harness(delivery_connections_per_site=8)
    b.is_congested = True
    b.opener.gate.clear()
    jobs = [b.put(f"user{n}") for n in range(20)]
    await b.settle()
    assert b.opener.open_now == 1
    b.is_congested = False
    await b.sweep()
    assert b.opener.open_now == 2
    b.opener.gate.set()
    assert set(await asyncio.gather(*jobs)) == {ACCEPTED}


async def test_no_more_connections_are_opened_than_messages_are_waiting(make_harness):
    b = make_harness()
    await b.prove()
    b.opener.gate.clear()
    jobs = [b.put() for _ in range(3)]
    await b.settle()
    assert b.opener.open_now == 3
    b.opener.gate.set()
    await asyncio.gather(*jobs)


async def test_jobs_on_one_connection_are_delivered_in_order(make_harness):
    b = make_harness(delivery_connections_per_site=1)
    await asyncio.gather(*[b.put(f"user{n}") for n in range(10)])
    assert b.opener.opened[0].carried == [f"user{n}" for n in range(10)]


async def test_rejected_extra_connection_is_not_retried_immediately(make_harness):
    b = make_harness()
    b.opener.gate.clear()
    b.opener.failures = [None, *[DEAD] * 50]
    jobs = [b.put() for _ in range(20)]
    await b.settle()
    b.opener.gate.set()
    assert set(await asyncio.gather(*jobs)) == {ACCEPTED}
    assert len(b.opener.asked) == 2


async def test_site_connection_limit_is_shared_fairly_between_source_ips(make_harness):
    b = make_harness(delivery_connections_per_site=2)
    b.opener.gate.clear()
    first = [b.put(source="192.0.2.1") for _ in range(10)]
    await b.settle()
    second = [b.put(source="192.0.2.2") for _ in range(10)]
    await b.settle()
    assert b.opener.asked == ["192.0.2.1", "192.0.2.1"]
    b.opener.gate.set()
    await asyncio.wait(second, return_when=asyncio.FIRST_COMPLETED)
    assert b.opener.asked[2] == "192.0.2.2"
    assert not all(job.done() for job in first)
    await asyncio.gather(*first, *second)
    assert b.opener.peak_connections == 2


A, B = MxHost(10, "a.example"), MxHost(20, "b.example")
SHARED = EffectiveLimits(connections=Limit(2, b"one for all sites"))


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (Route("a", (A,), 25), Route("b", (B,), 25)),
        (Route("a", (A,), 25, is_configured=True), Route("a", (A,), 25)),
        (Route("a", (A,), 25), Route("a", (A,), 26)),
        (Route("ab", (A, B), 25), Route("ab", (B._replace(preference=1), A), 25)),
    ],
    ids=["site", "operator", "port", "order"],
)
async def test_different_routes_use_separate_connections_despite_shared_limits(make_harness, one, other):
    b = make_harness()
    assert await b.put(route=one, limits=SHARED) is ACCEPTED
    b.opener.failures = [DEAD]
    assert await b.put(route=other, limits=SHARED) is DEAD
    assert await b.put(route=one, limits=SHARED) is ACCEPTED
    assert len(b.opener.opened) == 1


async def test_stuck_site_does_not_block_other_sites(make_harness):
    b = make_harness(delivery_connections_per_site=1)
    b.opener.gate.clear()
    stuck = b.put(route=site("slow"))
    await b.settle()
    b.opener.gate.set()
    assert await b.put(route=site("fast")) is ACCEPTED
    await stuck


async def test_job_on_stale_connection_is_retried_first_on_a_new_one(make_harness):
    b = make_harness(delivery_connections_per_site=1)
    b.opener.endings = lambda connection: STALE if connection.message_count > 1 else ACCEPTED
    jobs = [b.put(f"user{n}") for n in range(4)]
    assert await asyncio.gather(*jobs) == [ACCEPTED] * 4
    assert [connection.carried for connection in b.opener.opened] == [
        ["user0", "user1"], ["user1", "user2"], ["user2", "user3"], ["user3"],
    ]  # fmt: skip


async def test_retries_on_stale_connections_are_limited(make_harness):
    b = make_harness()
    b.opener.endings = lambda connection: STALE
    assert await b.put() is STALE
    assert len(b.opener.opened) == dispatch.MAX_STALE_RETRIES + 1


async def test_waiting_job_times_out_at_its_deadline(make_harness, monkeypatch):
    monkeypatch.setattr(dispatch, "SWEEP_INTERVAL_S", 0.01)
    b = make_harness(delivery_connections_per_site=1)
    b.opener.open_gate.clear()
    attempt_result = await b.put(life_s=0)
    assert (attempt_result.state, attempt_result.result) == ("connect", "timeout")
    b.opener.open_gate.set()
    b.opener.gate.clear()
    busy = b.put()
    await b.settle()
    attempt_result = await b.put(life_s=0)
    assert (attempt_result.state, attempt_result.result) == ("process", "timeout")
    b.opener.gate.set()
    assert await busy is ACCEPTED


async def test_unexpected_exception_fails_only_affected_deliveries(make_harness):
    b = make_harness()
    b.opener.failures = [ZeroDivisionError("open")]
    with pytest.raises(ZeroDivisionError):
        await b.put()
    b.opener.endings = lambda connection: ZeroDivisionError("deliver")
    with pytest.raises(ZeroDivisionError):
        await b.put()
    b.opener.endings = lambda connection: ACCEPTED
    assert await b.put() is ACCEPTED


async def test_cancelled_job_is_not_delivered(make_harness):
    b = make_harness(delivery_connections_per_site=1)
    b.opener.gate.clear()
    first, second = b.put("first"), b.put("second")
    await b.settle()
    second.cancel()
    b.opener.gate.set()
    await first
    assert await b.put("third") is ACCEPTED
    assert b.opener.opened[0].carried == ["first", "third"]


async def test_shutdown_requeues_waiting_jobs_and_finishes_running_ones(make_harness):
    b = make_harness(delivery_connections_per_site=1)
    b.opener.gate.clear()
    running = b.put()
    await b.settle()
    waiting = b.put()
    await b.settle()
    stopping = asyncio.ensure_future(b.dispatcher.stop(5))
    with pytest.raises(ShuttingDown):
        await waiting
    with pytest.raises(ShuttingDown):
        await b.put()
    b.opener.gate.set()
    assert await running is ACCEPTED
    await stopping
    assert b.opener.open_now == 0


async def test_idle_site_queues_are_removed(make_harness):
    b = make_harness()
    for number in range(10):
        await b.put(route=site(f"mx{number}"))
    for connection in b.opener.opened:
        connection.left.set()
    await b.settle()
    assert b.opener.open_now == 0
    assert not b.dispatcher.queues()


@pytest.fixture
def fast_slot_polling(monkeypatch):
    """Poll for free slots every millisecond."""
    monkeypatch.setattr(slot_queue, "POLL_INTERVAL_S", 0.001)


async def test_mail_waits_while_no_connection_slot_is_free(make_harness, fast_slot_polling):
    b = make_harness(slots=0)
    jobs = [b.put(route=site(f"mx{number}")) for number in range(5)]
    await asyncio.sleep(0.01)
    assert b.opener.asked == []
    assert b.full_signals == [None]
    b.slots.free = 1
    await asyncio.wait(jobs, return_when=asyncio.FIRST_COMPLETED)
    assert [job.done() for job in jobs] == [True, False, False, False, False]
    assert await asyncio.gather(*jobs) == [ACCEPTED] * 5
    assert b.opener.peak_connections == 1
    assert [connection.message_count for connection in b.opener.opened] == [1] * 5


async def test_idle_connection_is_closed_to_free_slot_for_another_site(make_harness, fast_slot_polling):
    b = make_harness(slots=2)
    assert await b.put(route=site("first")) is ACCEPTED
    assert await b.put(route=site("second")) is ACCEPTED
    await b.settle()
    assert b.opener.open_now == 2
    assert await b.put(route=site("third")) is ACCEPTED
    assert (len(b.opener.opened), b.opener.peak_connections) == (3, 2)


async def test_connection_slot_is_released_however_outbound_connection_ends(make_harness, fast_slot_polling):
    b = make_harness(slots=1)
    b.opener.failures = [DEAD, ZeroDivisionError("open")]
    assert await b.put() is DEAD
    await b.settle()
    assert b.slots.held == set()
    with pytest.raises(ZeroDivisionError):
        await b.put()
    b.opener.endings = lambda connection: ZeroDivisionError("deliver")
    with pytest.raises(ZeroDivisionError):
        await b.put()
    b.opener.endings = lambda connection: ACCEPTED
    assert await b.put() is ACCEPTED
    assert len(b.slots.held) == 1
    b.opener.gate.clear()
    cut_off, waiting = b.put(), b.put(route=site("other"))
    await b.settle()
    await b.dispatcher.stop(0.01)
    for job in (cut_off, waiting):
        with pytest.raises((ShuttingDown, asyncio.CancelledError)):
            await job
    await b.settle()
    assert b.slots.held == set()


async def test_shutdown_during_connect_releases_connection_slot(make_harness):
    b = make_harness()
    b.opener.open_gate.clear()
    job = b.put()
    await b.settle()
    assert len(b.slots.held) == 1
    await b.dispatcher.stop(0.01)
    with pytest.raises(ShuttingDown):
        await job
    await b.settle()
    assert b.slots.held == set()


async def test_message_that_times_out_waiting_for_connection_slot_is_requeued_without_attempt(
    make_harness, monkeypatch
):
    monkeypatch.setattr(dispatch, "SWEEP_INTERVAL_S", 0.01)
    b = make_harness(slots=0)
    with pytest.raises(ShuttingDown):
        await b.put(life_s=0)
    b.slots.free = 1
    await asyncio.sleep(2 * slot_queue.POLL_INTERVAL_S)
    await b.settle()
    assert b.slots.held == set()
    assert b.opener.asked == []
    assert not b.dispatcher.queues()


async def test_connection_slot_is_released_if_waiter_is_cancelled_as_it_is_granted(fast_slot_polling):
    slots = FakeSlots(0)
    queue = slot_queue.SlotQueue(slots, close_idle=lambda: None, on_full=lambda: None)
    first, second = (asyncio.create_task(queue.acquire()) for _ in range(2))
    await asyncio.sleep(0)
    second.cancel()
    await asyncio.sleep(0)
    slots.free = 1
    queue._poll()
    first.cancel()
    await asyncio.gather(first, second, return_exceptions=True)
    assert slots.held == set()
    assert not queue.waiting
    queue.stop()
    assert await queue.acquire() is None


def limited(counter: str = "gmail", **amounts: float) -> EffectiveLimits:
    return EffectiveLimits(**{name: Limit(amount, f"{counter} {name}".encode()) for name, amount in amounts.items()})


class Time:
    """An adjustable event loop clock."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        loop = asyncio.get_running_loop()
        self._really = loop.time
        self._ahead = 0.0
        monkeypatch.setattr(loop, "time", lambda: self._really() + self._ahead)

    def forward(self, seconds: float) -> None:
        self._ahead += seconds


@pytest.fixture
async def clock(monkeypatch):
    return Time(monkeypatch)


async def test_rate_limit_keeps_a_few_messages_in_memory_and_postpones_the_rest(make_harness, clock):
    b = make_harness()
    jobs = [b.put(f"user{n}", limits=limited(messages_per_minute=60)) for n in range(10)]
    await b.settle()
    away = [job.result() for job in jobs if job.done() and job.result() is not ACCEPTED]
    assert [type(postponed) for postponed in away] == [Postponed] * 8
    waits = [postponed.wait_s for postponed in away]
    # Each wait is measured from its own start, which a slow machine may delay.
    assert [after - before for before, after in pairwise(waits)] == pytest.approx([61 / 60] * 7, abs=0.5)
    assert waits[0] > 1.5
    assert {postponed.reservation_key for postponed in away} == {b.dispatcher.queues()[0].limiter.reservation_key}
    assert b.opener.opened[0].carried == ["user0"]
    for _ in range(3):
        clock.forward(0.6)
        await b.settle()
    assert b.opener.opened[0].carried == ["user0", "user1"]
    assert len(b.opener.opened) == 1


async def test_postponed_message_with_reserved_send_time_goes_before_new_messages(make_harness, clock):
    b = make_harness()
    limits = limited(messages_per_minute=60)
    first = [b.put(limits=limits) for _ in range(9)]
    await b.settle()
    postponed = first[2].result()
    assert isinstance(postponed, Postponed)
    clock.forward(postponed.wait_s)
    parked = ParkingState(
        until=START, source=None, reservation_key=postponed.reservation_key, park_count=0, seen_at=START
    )
    back = b.put("back", limits=limits, parked=parked)
    await b.settle()
    newcomer = b.put("new", limits=limits)
    for _ in range(3):
        await b.settle()
        clock.forward(0.6)
    await b.settle()
    assert back.result() is ACCEPTED
    assert isinstance(newcomer.result(), Postponed)


async def test_message_requeued_early_keeps_reserved_send_time_unless_rate_limits_changed(make_harness):
    b = make_harness()
    limits = limited(messages_per_minute=1)
    jobs = [b.put(limits=limits) for _ in range(3)]
    await b.settle()
    postponed = jobs[2].result()
    assert isinstance(postponed, Postponed)
    parked = ParkingState(
        until=START, source=None, reservation_key=postponed.reservation_key, park_count=0, seen_at=START
    )
    again = await b.put(limits=limits, parked=parked, early_s=1234.0)
    assert isinstance(again, Postponed)
    assert (again.wait_s, again.reservation_key) == (1234.0, postponed.reservation_key)
    assert await b.put(limits=limited(messages_per_minute=6000), parked=parked, early_s=1234.0) is ACCEPTED


async def test_job_that_would_expire_first_gets_no_rate_limit_reservation(make_harness):
    b = make_harness()
    limits = limited(messages_per_minute=1)
    jobs = [b.put(limits=limits, expires_in_s=100.0) for _ in range(5)]
    await b.settle()
    waits = [job.result().wait_s for job in jobs[1:]]
    assert waits[0] < 100
    assert waits[-2:] == [100.0, 100.0]
    assert b.dispatcher.queues()[0].limiter.backlog_s() < 200


async def test_job_with_long_rate_limit_wait_is_postponed(make_harness):
    b = make_harness()
    limits = limited(messages_per_minute=1, messages_burst=2)
    b.opener.gate.clear()
    jobs = [b.put(limits=limits) for _ in range(2)]
    await b.settle()
    b.opener.gate.set()
    assert await asyncio.gather(*jobs) == [ACCEPTED] * 2
    third = await b.put(limits=limits)
    assert isinstance(third, Postponed)
    assert third.wait_s > 50


async def test_throttled_domain_does_not_delay_others_on_same_site(make_harness):
    b = make_harness(delivery_connections_per_site=2)
    slow = [b.put("slow", limits=limited(messages_per_minute=1)) for _ in range(5)]
    fast = [b.put(f"fast{n}") for n in range(50)]
    assert set(await asyncio.gather(*fast)) == {ACCEPTED}
    assert b.opener.peak_connections <= 2
    await asyncio.gather(*slow, return_exceptions=True)


async def test_connection_rate_limit_spaces_out_new_connections(make_harness, clock):
    b = make_harness(delivery_messages_per_connection=1)
    jobs = [b.put(limits=limited(connections_per_minute=60)) for _ in range(2)]
    await b.settle()
    assert len(b.opener.opened) == 1
    for _ in range(4):
        clock.forward(0.6)
        await b.settle()
    assert await asyncio.gather(*jobs) == [ACCEPTED] * 2
    assert len(b.opener.opened) == 2


async def test_connection_limit_counts_other_processes(make_harness, clock):
    b = make_harness(delivery_connections_per_site=3)
    b.slots.elsewhere[b"site mx"] = 3
    job = b.put()
    await b.settle()
    assert b.opener.asked == []
    b.slots.elsewhere[b"site mx"] = 2
    clock.forward(1)
    await b.settle()
    assert await job is ACCEPTED


async def test_throttle_overrides_configured_connection_limit(make_harness):
    b = make_harness(delivery_connections_per_site=2)
    b.opener.gate.clear()
    capped = [b.put(limits=limited(connections=1)) for _ in range(10)]
    await b.settle()
    assert b.opener.open_now == 1
    b.opener.gate.set()
    await b.prove(limits=limited("other", connections=0))
    b.opener.gate.clear()
    uncapped = [b.put(limits=limited("other", connections=0)) for _ in range(10)]
    await b.settle()
    assert b.opener.open_now == 11
    b.opener.gate.set()
    await asyncio.gather(*capped, *uncapped)


async def test_throttle_can_limit_messages_per_connection(make_harness):
    b = make_harness(delivery_connections_per_site=1)
    await asyncio.gather(*[b.put(limits=limited(messages_per_connection=2)) for _ in range(5)])
    assert [connection.message_count for connection in b.opener.opened] == [2, 2, 1]


async def test_process_over_its_share_of_site_connections_closes_some_on_request(make_harness, clock):
    b = make_harness(processes=2, delivery_connections_per_site=4)
    await b.prove()
    b.opener.gate.clear()
    jobs = [b.put() for _ in range(40)]
    await b.settle()
    assert b.opener.open_now == 4
    connection_limiter.request_share(b.meters, b"site mx")
    clock.forward(connection_limiter.TIME_SLICE_S)
    connection_limiter.request_share(b.meters, b"site mx")
    b.opener.gate.set()
    for _ in range(6):
        await asyncio.sleep(0)
    assert b.opener.open_now == 2
    await asyncio.gather(*jobs)


async def test_process_asks_others_to_close_connections_only_when_below_its_share_of_site_limit(make_harness):
    b = make_harness(processes=2, delivery_connections_per_site=4)
    b.slots.elsewhere[b"site mx"] = 4
    job = b.put()
    await b.settle()
    assert connection_limiter.is_share_requested(b.meters, b"site mx")
    job.cancel()
    c = make_harness(processes=2, delivery_connections_per_site=4)
    c.slots.elsewhere[b"site mx"] = 2
    c.opener.gate.clear()
    jobs = [c.put() for _ in range(10)]
    await c.settle()
    assert c.opener.open_now == 2
    assert not connection_limiter.is_share_requested(c.meters, b"site mx")
    c.opener.gate.set()
    await asyncio.gather(*jobs)


async def test_jobs_beyond_ready_queue_limit_are_postponed_with_backoff(make_harness):
    b = make_harness(delivery_connections_per_site=1)
    b.opener.gate.clear()
    running = b.put()
    await b.settle()
    limits = limited(ready_messages=2)
    jobs = [b.put(limits=limits) for _ in range(4)]
    await b.settle()
    postponed = jobs[3].result()
    assert isinstance(postponed, Postponed)
    assert postponed.reason == "full"
    assert 7.5 <= postponed.wait_s <= 15
    parked = ParkingState(until=START, source=None, reservation_key=b"", park_count=3, seen_at=START)
    later = await b.put(limits=limits, parked=parked)
    assert isinstance(later, Postponed)
    assert 60 <= later.wait_s <= 120
    b.opener.gate.set()
    assert await asyncio.gather(running, *jobs[:2]) == [ACCEPTED] * 3


async def test_excess_mail_for_slow_site_is_postponed_under_memory_pressure(make_harness, clock, monkeypatch):
    monkeypatch.setattr(dispatch, "SWEEP_INTERVAL_S", 0.01)
    b = make_harness(delivery_connections_per_site=1)
    b.opener.gate.clear()
    jobs = [b.put(f"user{n}") for n in range(100)]
    await b.settle()
    clock.forward(10)
    await b.sweep()
    assert not any(job.done() for job in jobs)
    b.is_congested = True
    await b.sweep()
    assert [n for n, job in enumerate(jobs) if not job.done()] == list(range(20))
    assert {job.result().reason for job in jobs[20:]} == {"full"}
    assert isinstance(await b.put(), Postponed)
    b.opener.gate.set()
    assert set(await asyncio.gather(*jobs[:20])) == {ACCEPTED}


async def test_burst_after_idle_period_does_not_mark_site_as_slow(make_harness, clock, monkeypatch):
    monkeypatch.setattr(dispatch, "SWEEP_INTERVAL_S", 0.01)
    b = make_harness(delivery_connections_per_site=1)
    await b.prove()
    clock.forward(3600)
    await b.sweep()
    b.is_congested = True
    b.opener.gate.clear()
    jobs = [b.put(f"user{n}") for n in range(100)]
    await b.sweep()
    assert not any(job.done() for job in jobs)
    b.opener.gate.set()
    assert set(await asyncio.gather(*jobs)) == {ACCEPTED}


async def test_unresponsive_sites_together_hold_at_most_a_quarter_of_amqp_prefetch(make_harness, monkeypatch):
    monkeypatch.setattr(dispatch, "SWEEP_INTERVAL_S", 0.01)
    for module in (pool, ready):
        monkeypatch.setattr(module, "SILENT_THRESHOLD_S", 0.0)
    b = make_harness(prefetch=400)
    b.opener.open_gate.clear()
    b.is_congested = True
    jobs = [b.put(route=site(f"mx{n}")) for _ in range(20) for n in range(50)]
    await until(lambda: sum(not job.done() for job in jobs) <= 100)
    await b.sweep()
    waiting = [job for job in jobs if not job.done()]
    assert len(waiting) == 100
    assert {job.result().reason for job in jobs if job.done()} == {"full"}
    b.opener.open_gate.set()
    assert set(await asyncio.gather(*waiting)) == {ACCEPTED}


async def test_messages_being_sent_count_toward_prefetch_limit_for_unresponsive_sites(make_harness, clock, monkeypatch):
    monkeypatch.setattr(dispatch, "SWEEP_INTERVAL_S", 0.01)
    b = make_harness(prefetch=400)
    b.opener.gate.clear()
    b.is_congested = True
    jobs = [b.put(route=site(f"mx{n}")) for _ in range(20) for n in range(50)]
    await b.settle()
    clock.forward(pool.SILENT_THRESHOLD_S)
    await until(lambda: sum(not job.done() for job in jobs) <= 100)
    await b.sweep()
    assert b.opener.open_now == 50
    waiting = [job for job in jobs if not job.done()]
    assert len(waiting) == 100
    b.opener.gate.set()
    assert set(await asyncio.gather(*waiting)) == {ACCEPTED}


async def test_jobs_beyond_daily_cap_are_postponed(make_harness):
    b = make_harness()
    jobs = [b.put(daily=DailyCap(2, b"day")) for _ in range(4)]
    outcomes = [await job for job in jobs]
    assert outcomes[:2] == [ACCEPTED] * 2
    assert [postponed.reason for postponed in outcomes[2:]] == ["warm-up"] * 2


async def test_no_connection_is_opened_after_daily_cap_is_reached(make_harness):
    b = make_harness()
    day = DailyCap(1, b"day")
    assert await b.put(daily=day) is ACCEPTED
    postponed = await b.put(daily=day, route=site("other"))
    assert postponed.reason == "warm-up"
    assert len(b.opener.opened) == 1


async def test_waiting_jobs_are_rechecked_after_rule_change(make_harness, monkeypatch):
    monkeypatch.setattr(dispatch, "SWEEP_INTERVAL_S", 0.01)
    b = make_harness(delivery_connections_per_site=1)
    b.opener.gate.clear()
    running, waiting = b.put(), b.put()
    await b.settle()
    b.dispatcher.recheck_waiting()
    assert isinstance(await waiting, RulesChanged)
    b.opener.gate.set()
    assert await running is ACCEPTED
    await until(lambda: not b.dispatcher.queues())
    assert b.opener.open_now == 0
    assert not b.dispatcher.queues()


async def test_urgent_mail_goes_first_but_leaves_every_fifth_turn_to_others(make_harness):
    b = make_harness(delivery_connections_per_site=1)
    b.opener.gate.clear()
    jobs = [b.put("first")]
    await b.settle()
    jobs += [b.put(f"news{number}") for number in range(3)]
    jobs += [b.put(f"urgent{number}", urgent=True) for number in range(6)]
    await b.settle()
    b.opener.gate.set()
    await asyncio.gather(*jobs)
    (connection,) = b.opener.opened
    urgent = [f"urgent{number}" for number in range(6)]
    assert connection.carried == ["first", *urgent[:4], "news0", *urgent[4:], "news1", "news2"]


async def test_urgent_mail_bypasses_rate_limit_backlog(make_harness):
    b = make_harness()
    limits = EffectiveLimits(messages_per_minute=Limit(60.0, b"slow"))
    news = [b.put(f"news{number}", limits=limits) for number in range(200)]
    await b.settle()
    urgent = b.put("urgent", limits=limits, urgent=True)
    await b.settle()
    assert sum(job.done() and isinstance(job.result(), Postponed) for job in news) > 100
    assert not urgent.done() or urgent.result() is ACCEPTED
    for job in (*news, urgent):
        job.cancel()
