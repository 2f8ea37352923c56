"""The contract tests run each test twice: on the stores of a single host, and on those of a cluster."""

from __future__ import annotations

import itertools
from contextlib import AsyncExitStack, closing

import pytest

from mtaq.broker.setup import create_broker
from mtaq.config import load
from mtaq.deliver.scheduler.counters import DeliveryCounters
from mtaq.limits.slots import open_slots
from mtaq.storage.delivery_stores import open_delivery_stores
from mtaq.storage.stores import open_stores
from tests.unit.receive.fakes import event_log


class Process:
    """One process's stores. Closing ``stack`` stops it."""

    def __init__(self, directory, database_address, **options):
        directory.mkdir(exist_ok=True)
        options |= {"data-directory": directory, "run-directory": directory, "database-address": database_address}
        options["rabbitmq-address"] = f"embedded://{directory}/queue"
        self.directory = directory
        self.settings = load(path=None, environ={}, overrides=[f"--{key}={value}" for key, value in options.items()])
        self.events = event_log()[0]
        self.stores = open_stores(self.settings, self.events)
        self.stack = AsyncExitStack()
        self.stack.push_async_callback(self.stores.close)

    async def start_delivery(self):
        """Open and start the stores of a delivery worker, as ``DeliveryWorker`` does."""
        self.slots = self.stack.enter_context(closing(open_slots(self.settings, "out")))
        self.counters = self.stack.enter_context(closing(DeliveryCounters(self.directory, self.directory)))
        broker = create_broker(self.settings, "test")
        self.stack.push_async_callback(broker.close)
        self.stack.push_async_callback(self.stores.close)
        stores = open_delivery_stores(
            self.stores, self.settings, broker, self.events,
            slots=self.slots, daily_counts=self.counters.daily_counts, is_first=True,
        )  # fmt: skip
        self.counters.shares = stores.shares
        await stores.start()
        await broker.start()
        await stores.join()
        return stores


@pytest.fixture(params=["local", pytest.param("cluster", marks=pytest.mark.peers)])
def database_address(request, tmp_path):
    if request.param == "local":
        return f"sqlite://{tmp_path}/mtaq.db"
    return request.getfixturevalue("postgresql").create_database()


@pytest.fixture
async def new_process(database_address, tmp_path, monkeypatch):
    """Create processes of one relay. In a cluster each is on its own host, so they share only the database."""
    monkeypatch.setattr("mtaq.storage.idempotency.shared.TIMEOUT_S", 60.0)
    monkeypatch.setattr("mtaq.storage.logins.shared.TIMEOUT_S", 60.0)
    monkeypatch.setattr("mtaq.storage.quotas.shared.TIMEOUT_S", 60.0)
    hosts = itertools.repeat(0) if database_address.startswith("sqlite:") else itertools.count()

    def create(**options):
        process = Process(tmp_path / f"host-{next(hosts)}", database_address, **options)
        stack.push_async_callback(process.stack.aclose)
        return process

    async with AsyncExitStack() as stack:
        yield create
