"""Real dispatchers and share agents on the virtual clock, with fakes for the database, the broker and the site."""

import asyncio
import contextlib
import itertools
import random
from bisect import bisect_left
from types import SimpleNamespace

import pytest

from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.scheduler import dispatch
from mtaq.deliver.scheduler.counters import DeliveryCounters
from mtaq.deliver.tls.policy import TlsRequirement
from mtaq.limits.slots import ConnectionSlots
from mtaq.model.address import Address
from mtaq.model.parking import ParkingState, Postponed
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.rules.types.throttle import EffectiveLimits, Limit
from mtaq.storage.limit_shares import agent
from mtaq.storage.limit_shares.local import LocalShares
from mtaq.storage.limit_shares.store import Snapshot
from mtaq.telemetry.events import EventLog
from tests.conftest import LONG
from tests.support.delivery import START, Lines, options
from tests.support.virtual_time import VirtualTimeLoop
from tests.unit.deliver.scheduler.test_dispatch import ACCEPTED, FakeConnection, FakeOpener, site

pytestmark = [pytest.mark.plain, pytest.mark.slow]  # plain: its connections are fakes

SIZE_BYTES = 100
TRANSACTION = Transaction(reverse_path=None, forward_paths=(Address("bob", "example.com"),), content=bytes(SIZE_BYTES))
CONNECT_S, TRANSACTION_S = 1.0, 0.01
#: The last messages of a backlog return from the delay queues with gaps, which lowers the average of a short one.
BACKLOG_MINUTES = 4 if LONG else 1.5


class MemoryStore:
    """A ``ShareStore`` that all instances use."""

    def __init__(self, names):
        self._names, self._records, self._versions = frozenset(names), {}, itertools.count()

    async def read(self):
        return Snapshot(asyncio.get_running_loop().time(), self._names, self._names, dict(self._records))

    async def create(self, records):
        self._records = {key: (next(self._versions), record) for key, record in records.items()} | self._records

    async def swap(self, changes):
        applied = [change for change in changes if self._records.get(change.key, (None,))[0] == change.version]
        for key, _, record in applied:
            del self._records[key]
            if record is not None:
                self._records[key] = (next(self._versions), record)
        return {change.key for change in applied}

    async def report(self, instance, usage):
        pass


class Connection(FakeConnection):
    async def deliver(self, transaction, deadline):
        self.message_count += 1
        self._opener.arrivals.append(asyncio.get_running_loop().time())
        await asyncio.sleep(TRANSACTION_S)
        return [ACCEPTED]

    async def wait_idle(self, wake, idle_s):
        await asyncio.wait([wake], timeout=idle_s)


class Site(FakeOpener):
    def __init__(self):
        super().__init__()
        self.arrivals = []

    async def open(self, *_):
        self.open_now += 1
        self.peak_connections = max(self.peak_connections, self.open_now)
        await asyncio.sleep(CONNECT_S)
        return Connection(self, self.endings)


def start_instance(directory, store, opener, exits, log, settings):
    directory.mkdir()
    slots = ConnectionSlots(directory / "slots", 100, direction="out")
    counters = DeliveryCounters(directory, directory)
    shares = counters.shares = LocalShares(directory, slots, counters.daily_counts)
    shares.now = counters.now = asyncio.get_running_loop().time
    share_agent = agent.ShareAgent(
        shares,
        SimpleNamespace(add_schema=lambda *_: None),
        SimpleNamespace(instance=directory.name, is_settled=True),
        EventLog(log, node=directory.name, clock=lambda: START, level="debug"),
        run_directory=directory,
        data_directory=directory,
    )
    share_agent.store = store
    dispatcher = dispatch.Dispatcher(
        LiveOptions(settings),
        connector=opener,
        slots=slots,
        counters=counters,
        rng=random.Random(1),
        on_full=lambda: None,
    )
    exits.callback(slots.close)
    exits.callback(counters.close)
    exits.push_async_callback(share_agent.stop)
    exits.push_async_callback(dispatcher.stop, 1)
    return share_agent, dispatcher


async def send_backlog(directory, limits, count, names, settings):
    """Return the site after it has received *count* messages, which the broker deals to the instances in turn."""
    store, opener, log, loop = MemoryStore(names), Site(), Lines(), asyncio.get_running_loop()
    async with contextlib.AsyncExitStack() as exits:
        instances = [start_instance(directory / name, store, opener, exits, log, settings) for name in names]
        await asyncio.gather(*(share_agent.start() for share_agent, _ in instances))
        await asyncio.sleep(3)
        dispatchers, tls = itertools.cycle(each for _, each in instances), TlsRequirement(security="optional")

        async def send():
            parked = None
            while True:
                result = await next(dispatchers).deliver(
                    TRANSACTION, site(), source=None, tls=tls, deadline=loop.time() + 600, limits=limits, parked=parked
                )
                if not isinstance(result, Postponed):
                    return result
                park_count = (parked.park_count if parked else 0) + 1 if result.reason == "full" else 0
                parked = ParkingState(
                    until=START,
                    source=None,
                    reservation_key=result.reservation_key,
                    park_count=park_count,
                    seen_at=START,
                )
                await asyncio.sleep(max(1, round(result.wait_s)))

        await asyncio.gather(*(send() for _ in range(count)))
    assert log.records == []
    return opener


@pytest.mark.parametrize(
    ("unit", "per_minute", "connections", "names"),
    [
        ("messages", 60, 1, "abc"),
        *([("bytes", 60, 1, "abc"), ("messages", 600, 1, "abc"), ("messages", 600, 2, "abcde")] if LONG else []),
    ],
)
@pytest.mark.parametrize("limited_by", ["throttle", "configuration"])
def test_instances_sharing_connections_reach_but_do_not_exceed_rate_limit(
    tmp_path, monkeypatch, unit, per_minute, connections, names, limited_by
):
    monkeypatch.setattr(agent, "random", random.Random(1))
    monkeypatch.setattr(agent, "time", SimpleNamespace(monotonic=lambda: 0.0, thread_time=lambda: 0.0))
    rate = Limit(per_minute * (SIZE_BYTES if unit == "bytes" else 1), b"rate")
    is_throttle = limited_by == "throttle"
    cap = Limit(connections, b"open") if is_throttle else None
    limits = EffectiveLimits(connections=cap, **{f"{unit}_per_minute": rate})
    settings = options() if is_throttle else options(delivery_connections_per_site=connections)
    # A fixed start makes every run the same.
    with asyncio.Runner(loop_factory=lambda: VirtualTimeLoop(start_s=1000.0)) as runner:
        opener = runner.run(send_backlog(tmp_path, limits, int(per_minute * BACKLOG_MINUTES), names, settings))
    times = opener.arrivals
    assert opener.peak_connections == connections
    # No window of 61 s has more, so only a delay of over a second can make a receiver count more in 60 s.
    assert max(bisect_left(times, at + 61) - number for number, at in enumerate(times)) <= per_minute
    assert (len(times) - 1) * 60 / (times[-1] - times[0]) >= 0.9 * per_minute
