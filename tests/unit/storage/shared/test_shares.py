"""Delivery limits across instances, with real files and a real PostgreSQL. Only the clock is simulated."""

import asyncio
import contextlib
import itertools
import math
import random
from bisect import bisect_right
from datetime import UTC, datetime

import pytest

from mtaq.console.stats.limits import get_limit_usage
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.scheduler import dispatch, ready
from mtaq.deliver.scheduler.cluster_limiter import create_limiter
from mtaq.deliver.scheduler.counters import DeliveryCounters
from mtaq.deliver.scheduler.dispatch import Dispatcher
from mtaq.limits.slots import ConnectionSlots
from mtaq.model.parking import ParkingState, Postponed
from mtaq.rules.scopes import DeliveryPath, Scope
from mtaq.rules.types.throttle import NO_LIMITS, EffectiveLimits, Limit, Limits, Throttle, compute_limits
from mtaq.rules.types.warm_up import DailyCap
from mtaq.storage.limit_shares.agent import ShareAgent
from mtaq.storage.limit_shares.limit import PARTITIONS, connection_limit
from mtaq.storage.limit_shares.local import LocalShares
from mtaq.storage.postgresql.database import DatabaseUnavailable, SharedDatabase
from mtaq.storage.postgresql.lease import Lease, read_instance_id
from mtaq.telemetry.events import EventLog
from tests.conftest import LONG
from tests.support.delivery import START, Lines, live_rules, options, set_rules
from tests.support.pgbouncer import running_pgbouncer
from tests.support.waiting import until
from tests.unit.deliver.scheduler.test_dispatch import ACCEPTED, DispatcherHarness, FakeOpener

pytestmark = pytest.mark.plain  # its connections are fakes

SITE = b"site mx"


class SettledLease(Lease):
    is_settled = True


class Instance:
    """One instance with one delivery worker."""

    def __init__(self, cluster, name, data_name=None):
        run, data = cluster.directory / name, cluster.directory / f"{data_name or name}-data"
        run.mkdir(exist_ok=True)
        data.mkdir(exist_ok=True)
        self.is_cut_off = False
        self.sent = []
        self.held = []
        self.log = Lines()
        self.database = SharedDatabase(cluster.address)
        self.lease = SettledLease(
            self.database, instance=read_instance_id(run), role="deliver", broker=None, exchange=None
        )
        self.slots = ConnectionSlots(run / "slots", 100, direction="out")
        self.counters = DeliveryCounters(run, data)
        self.shares = self.counters.shares = LocalShares(run, self.slots, self.counters.daily_counts)
        events = EventLog(self.log, node=name, clock=lambda: START, level="debug")
        self.agent = ShareAgent(self.shares, self.database, self.lease, events, run_directory=run, data_directory=data)

    def try_send(self, limits=NO_LIMITS, daily=None, size_bytes=1):
        limiter = create_limiter(limits, daily, self.counters)
        if not (limiter.next_token_s() or limiter.try_acquire_message(size_bytes)) and limiter.try_acquire_daily():
            self.sent.append(self.shares.now())

    def try_connect(self, connections, counter=SITE):
        slot = self.slots.acquire()
        wait_s = self.shares.acquire_connection(connection_limit(counter, connections), slot, counter, connections)
        (self.slots.release if wait_s else self.held.append)(slot)
        return wait_s

    def fill_connections(self, connections):
        """Close and open connections as the dispatcher does with a backlog."""
        for _ in range(self.shares.excess_connections(connection_limit(SITE, connections), has_backlog=True)):
            self.slots.release(self.held.pop())
        while len(self.held) < connections and not self.try_connect(connections):
            pass

    def disconnect(self):
        while self.held:
            self.slots.release(self.held.pop())


class Cluster:
    """Instances whose agents run one round for each simulated *round_s*."""

    def __init__(self, directory, address):
        self.directory, self.address = directory, address
        self.now = 1000.0
        self.instances = []
        self.exits = contextlib.AsyncExitStack()
        self._heard_at = {}

    async def add(self, name, data_name=None, *, simulated=True):
        instance = Instance(self, name, data_name)
        for close in (instance.slots.close, instance.counters.close):
            self.exits.callback(close)
        for stop in (instance.database.close, instance.agent.stop, instance.lease.stop):
            self.exits.push_async_callback(stop)
        await instance.lease.start()
        self.instances.append(instance)
        if not simulated:
            await instance.agent.start()
            return instance
        read = instance.agent.store.read

        async def read_at_simulated_time():
            self._heard_at[instance.lease.instance] = self.now
            reporting = frozenset(name for name, at in self._heard_at.items() if self.now - at < 6)
            return (await read())._replace(now=self.now, reporting=reporting)

        instance.agent.store.read = read_at_simulated_time
        instance.shares.now = instance.counters.now = lambda: self.now
        return instance

    async def start(self, names="abc"):
        added = [await self.add(name) for name in names]
        await self.run(3)
        return added

    async def run(self, seconds, work=lambda: None, *, round_s=0.25):
        for _ in range(int(seconds / round_s)):
            for _ in range(5):
                self.now += round_s / 5
                work()
            for instance in self.instances:
                if not instance.is_cut_off:
                    await instance.agent.sync()

    async def kill(self, instance):
        self.instances.remove(instance)
        instance.disconnect()
        await instance.lease.stop()

    def cut_off(self, instances, is_cut_off=True):
        for instance in instances:
            instance.is_cut_off = is_cut_off

    async def pools(self):
        rows = await self.instances[0].database.query("SELECT key FROM mtaq_limit_shares WHERE key <> 'roster'")
        return [key for (key,) in rows]


@pytest.fixture
async def cluster(postgresql, tmp_path):
    created = Cluster(tmp_path, postgresql.create_database())
    async with created.exits:
        yield created


def per_minute(amount, name="messages_per_minute"):
    return EffectiveLimits(**{name: Limit(amount, f"{name} {amount}".encode())})


def busiest_minute(instances):
    times = sorted(at for instance in instances for at in instance.sent)
    return max(bisect_right(times, at + 60) - number for number, at in enumerate(times))


def sent_since(instances, start):
    return sum(at > start for instance in instances for at in instance.sent)


def backlog(instances, *args, **keywords):
    def work():
        for instance in instances:
            instance.try_send(*args, **keywords)

    return work


@pytest.mark.parametrize(("amount", "busy_count"), [(10, 3), (60, 1), *([(10, 1), (60, 3)] if LONG else [])])
async def test_backlog_reaches_shared_rate_limit_without_exceeding_it(cluster, amount, busy_count):
    busy = (await cluster.start())[:busy_count]
    start = cluster.now
    await cluster.run(120, backlog(busy, per_minute(amount)), round_s=0.5)
    assert busiest_minute(busy) <= amount
    assert sent_since(busy, start) >= 0.9 * 2 * amount
    assert min(len(instance.sent) for instance in busy) >= 0.5 * 2 * amount / busy_count


async def test_unused_share_of_cluster_rate_limit_goes_to_busier_instances(cluster):
    """One instance sends in short bursts: each burst is throttled, but most of its share goes unused."""
    all_instances = slow, *busy = await cluster.start()
    limits, ticks, minutes = per_minute(1200), itertools.count(1), 2 if LONG else 1

    def work():
        backlog(busy, limits)()
        if next(ticks) % 10 == 0:  # twice a second, of which only the first attempt succeeds
            backlog([slow, slow], limits)()

    await cluster.run(60 * minutes, work)
    assert busiest_minute(all_instances) <= 1200
    assert sent_since(all_instances, 0) >= 0.9 * 1200 * minutes
    assert len(slow.sent) >= 0.9 * 120 * minutes


@pytest.mark.long
async def test_late_instance_gets_its_share_of_a_saturated_rate_limit(cluster):
    a, b = await cluster.start("ab")
    await cluster.run(60, backlog([a], per_minute(30)), round_s=1)
    start = cluster.now
    await cluster.run(60, backlog([a, b], per_minute(30)), round_s=0.5)
    assert busiest_minute([a, b]) <= 30
    assert sent_since([a, b], start) >= 27
    assert min(sent_since([a], start), sent_since([b], start)) >= 12


async def test_instances_take_turns_with_messages_larger_than_the_byte_limit(cluster):
    both = await cluster.start("ab")
    await cluster.run(70, backlog(both, per_minute(1000, "bytes_per_minute"), size_bytes=5000), round_s=1)
    assert [len(instance.sent) for instance in both] == [1, 1]
    assert busiest_minute(both) == 1


async def test_rate_limits_hold_during_network_partition_and_database_outage(cluster):
    all_instances = a, b, c = await cluster.start()
    await cluster.run(10, backlog([a], per_minute(120)))  # b and c lend nearly all of their permits
    for cut_off in ([c], all_instances):
        cluster.cut_off(cut_off)
        start = cluster.now
        await cluster.run(65, backlog(all_instances, per_minute(120)), round_s=0.25 if cut_off is all_instances else 1)
        assert all(sent_since([instance], start) for instance in all_instances)
        assert sent_since(all_instances, start) >= 108
    cluster.cut_off(all_instances, is_cut_off=False)
    await cluster.run(10, backlog([b, c], per_minute(120)))
    assert busiest_minute(all_instances) <= 120


async def test_limit_first_used_during_database_outage_is_divided_between_instances(cluster):
    all_instances = await cluster.start()
    cluster.cut_off(all_instances)
    await cluster.run(130, backlog(all_instances, per_minute(10)))
    assert busiest_minute(all_instances) == 10
    assert all(instance.sent for instance in all_instances)
    for instance in all_instances:
        instance.fill_connections(20)
    assert sorted(len(instance.held) for instance in all_instances) == [6, 7, 7]
    assert sorted(instance.try_connect(1, b"site other") for instance in all_instances) == [0, math.inf, math.inf]


@pytest.mark.parametrize("connections", [1, 20])
async def test_cluster_connection_limit_is_redistributed_between_instances_on_demand(cluster, connections):
    all_instances = a, _, _ = await cluster.start()
    await cluster.run(3, lambda: a.fill_connections(connections))
    assert len(a.held) == connections
    samples = []

    def work():
        for instance in all_instances:
            instance.fill_connections(connections)
        samples.append([len(instance.held) for instance in all_instances])

    await cluster.run(25 if connections == 1 else 10, work)
    assert max(map(sum, samples)) == connections
    assert sum(map(sum, samples)) >= 0.9 * connections * len(samples)
    assert all(sum(counts) >= 0.15 * connections * len(samples) for counts in zip(*samples, strict=True))
    for instance in all_instances:
        instance.disconnect()
    await cluster.run(14, round_s=1)
    assert await cluster.pools() == []
    limit = connection_limit(SITE, connections)
    assert sum(instance.shares.allowed_connections(limit) for instance in all_instances) == connections


async def test_database_outage_during_handover_leaves_connection_permit_usable(cluster):
    a, b = await cluster.start("ab")
    await cluster.run(2, lambda: a.fill_connections(1))
    await cluster.run(3, lambda: b.try_connect(1))
    limit = connection_limit(SITE, 1)
    assert (len(a.held), a.shares.allowed_connections(limit), b.held) == (1, 0, [])
    a.disconnect()
    await a.database.close()
    with pytest.raises(DatabaseUnavailable):
        await a.agent.sync()
    cluster.cut_off([a])
    await cluster.run(8, lambda: b.try_connect(1), round_s=1)
    assert (a.try_connect(1), b.held) == (0, [])


async def test_connection_permit_is_handed_over_even_if_holder_keeps_reconnecting(cluster):
    limit = connection_limit(SITE, 1)
    a, b = sorted(await cluster.start("ab"), key=lambda each: each.shares.allowed_connections(limit))
    await cluster.run(2, lambda: a.fill_connections(1))
    for _ in range(12):
        await cluster.run(0.5, lambda: (a.fill_connections(1), b.fill_connections(1)), round_s=0.5)
        a.disconnect()
        await cluster.run(0.5, lambda: b.fill_connections(1), round_s=0.5)
    assert b.held


async def test_first_connection_to_each_site_needs_no_shared_limit_in_database(cluster):
    all_instances = await cluster.start()
    for number in range(1000):
        instance = all_instances[number % 3]
        assert instance.try_connect(20, b"site %d" % number) == 0
        instance.disconnect()
    await cluster.run(1)
    assert await cluster.pools() == []


async def test_new_instance_does_not_reuse_permits_that_are_in_use(cluster):
    [a] = await cluster.start("a")
    a.fill_connections(4)
    await cluster.run(60, backlog([a], per_minute(30)), round_s=1)
    b = await cluster.add("b")

    def work():
        b.try_send(per_minute(30))
        b.fill_connections(4)

    await cluster.run(20, work, round_s=0.5)
    assert (len(a.held), len(b.held)) == (4, 0)  # a is still busy with them
    assert b.sent
    assert busiest_minute([a, b]) <= 30
    assert a.shares.table.partitions.bit_count() == b.shares.table.partitions.bit_count() == PARTITIONS // 2


async def test_dead_instance_frees_connection_permits_at_once_and_rate_share_after_a_minute(cluster):
    a, b = await cluster.start("ab")
    await cluster.run(30, backlog([b], per_minute(60)), round_s=1)
    await cluster.run(2, lambda: b.fill_connections(4))
    await cluster.kill(b)
    await cluster.run(2, lambda: a.fill_connections(4))
    assert len(a.held) == 4
    await cluster.run(65, backlog([a], per_minute(60)), round_s=1)
    start = cluster.now
    await cluster.run(20, backlog([a], per_minute(60)))
    assert sent_since([a], start) >= 18
    assert busiest_minute([a, b]) <= 60
    assert a.shares.table.partitions.bit_count() == PARTITIONS


async def test_instances_never_exceed_cluster_limit_when_database_writes_fail(cluster):
    """A write fails before or after its commit, while demand keeps moving and instances join."""
    rng = random.Random(1)

    def make_unreliable(instance):
        swap, sync = instance.agent.store.swap, instance.agent.sync

        async def unreliable_swap(changes):
            saved = await swap(changes) if rng.random() < 0.8 else None
            if saved is None or rng.random() < 0.2:
                raise DatabaseUnavailable("connection lost")
            return saved

        async def patient_sync():
            with contextlib.suppress(DatabaseUnavailable):
                await sync()

        instance.agent.store.swap, instance.agent.sync = unreliable_swap, patient_sync

    def work():
        instance = rng.choice(cluster.instances)
        instance.disconnect() if rng.random() < 0.1 else instance.fill_connections(5)
        instance.try_send(daily=DailyCap(20, b"today"))
        limit = connection_limit(SITE, 5)
        assert sum(max(len(each.held), each.shares.allowed_connections(limit)) for each in cluster.instances) <= 5

    for name in "abcd":
        make_unreliable(await cluster.add(name))
        await cluster.run(8, work)
    assert sent_since(cluster.instances, 0) == 20


async def test_ip_warm_up_counts_mail_sent_before_upgrade_and_during_database_outage(cluster):
    all_instances = a, b, c = await cluster.start()
    cap = DailyCap(30, b"today")
    for _ in range(8):
        assert a.counters.daily_counts.try_increment(cap.counter, limit=30)
    cluster.cut_off(all_instances)
    await cluster.run(10, backlog([a, c], daily=cap))
    assert (len(a.sent), len(c.sent)) == (2, 10)
    cluster.cut_off(all_instances, is_cut_off=False)
    await cluster.run(1)
    await cluster.run(10, backlog([b], daily=cap))
    assert len(b.sent) == 10
    assert all(create_limiter(NO_LIMITS, cap, each.counters).is_daily_cap_reached for each in all_instances)
    assert (await a.agent.store.read_usage()).count_today(cap.counter) == 30

    raised = DailyCap(35, b"today")
    assert not create_limiter(NO_LIMITS, raised, a.counters).is_daily_cap_reached
    await cluster.run(8, backlog(all_instances, daily=raised))
    assert sent_since(all_instances, 0) == 35 - 8
    cluster.now += 2 * 86_400
    await cluster.run(1)
    assert await cluster.pools() == []


async def test_ip_warm_up_waits_for_message_counts_of_idle_instances(cluster):
    a, b, _ = await cluster.start()
    cap = DailyCap(10, b"today")
    for _ in range(9):
        assert b.counters.daily_counts.try_increment(cap.counter, limit=10)
    await cluster.run(5, backlog([a], daily=cap))
    assert len(a.sent) == 1


async def test_ip_warm_up_count_survives_reboot_without_double_counting(cluster):
    a, b = await cluster.start("ab")
    cap = DailyCap(20, b"today")
    await cluster.run(3, backlog([a], daily=cap))
    await cluster.run(1)
    assert 0 < len(a.sent) < 15
    await cluster.kill(a)
    rebooted = await cluster.add("a2", data_name="a")
    await cluster.run(15, backlog([rebooted, b], daily=cap))
    assert sent_since([a, b, rebooted], 0) == 19  # the slice that a held is lost


async def test_console_shows_the_usage_of_all_instances(cluster):
    all_instances = await cluster.start()
    rules = live_rules(lambda: datetime.now(UTC))
    set_rules(rules, "throttles", Throttle(scope=Scope(), limits=Limits(messages_per_minute=60), created_at=START))
    await cluster.run(10, backlog(all_instances, compute_limits(rules, DeliveryPath("", "mx"))))
    for instance in all_instances:
        assert instance.try_connect(20) == 0
    await cluster.run(20, round_s=5)  # usage is reported less often on a slow machine
    usage = await all_instances[0].agent.store.read_usage()
    reported = get_limit_usage(rules, usage, "mx", [], 20, is_held=True)
    assert [(use.used, use.full) for use in reported] == [(3, False), (sent_since(all_instances, 0), True)]


# The rest runs in real time.


def make_harness(instance, opener):
    harness = DispatcherHarness()
    harness.dispatcher._sweep_timer.cancel()
    harness.dispatcher = Dispatcher(
        LiveOptions(options(delivery_connections_per_site=1)),
        connector=opener,
        slots=instance.slots,
        counters=instance.counters,
        rng=random.Random(1),
        on_full=lambda: None,
    )
    return harness


@pytest.mark.peers("pgbouncer")
async def test_dispatchers_share_one_connection_permit_behind_pgbouncer(cluster, monkeypatch):
    monkeypatch.setattr(dispatch, "SWEEP_INTERVAL_S", 0.1)
    cluster.address = cluster.exits.enter_context(running_pgbouncer(cluster.address))
    all_instances = await asyncio.gather(*(cluster.add(name, simulated=False) for name in "abc"))
    opener = FakeOpener()
    harnesses = [make_harness(instance, opener) for instance in all_instances]
    assert await asyncio.gather(*(harness.put() for harness in harnesses)) == [ACCEPTED] * 3
    assert opener.peak_connections == 1
    for harness in harnesses:
        await harness.dispatcher.stop(1)

    a, *others = all_instances
    await a.lease.stop()
    await a.agent.stop()
    assert a.shares.table.partitions == 0
    await until(lambda: sum(each.shares.table.partitions.bit_count() for each in others) == PARTITIONS)
    assert [record for each in all_instances for record in each.log.records] == []


async def test_mail_is_requeued_while_instance_has_no_share_of_rate_limit(cluster):
    """Mail that missed its reserved send time gets a new one, so that it returns no faster than it can be sent."""
    harness = make_harness(await cluster.add("a"), FakeOpener())  # its agent never runs
    limits = per_minute(10)
    key = create_limiter(limits, None, harness.meters).reservation_key
    parked = ParkingState(until=START, source=None, reservation_key=key, park_count=0, seen_at=START)
    puts = [harness.put(f"user{number}", limits=limits, parked=parked) for number in range(3)]
    puts += [harness.put(), harness.put(daily=DailyCap(10, b"today"))]
    results = await asyncio.gather(*puts, return_exceptions=True)
    await harness.dispatcher.stop(1)
    assert all(isinstance(result, Postponed) for result in results)
    assert [result.reason for result in results] == ["throttle"] * 3 + ["full"] * 2
    first_s = ready.NO_SHARE_DELAY_S
    assert [result.wait_s for result in results[:3]] == pytest.approx([first_s, first_s + 6.1, first_s + 12.2])
