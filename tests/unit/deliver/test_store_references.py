"""The search for references to stored content, on a broker without snapshots."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import orjson

from mtaq.config import load
from mtaq.deliver.store_references import ReferenceSearch
from mtaq.model.stored_key import StoredKey, new_object_name


class MovingBroker:
    """Has one message, which moves from the outbox to a queue that was already read, just before its scan."""

    def __init__(self, key):
        self.message = SimpleNamespace(body=orjson.dumps({"key": str(key)}), type="", headers={})
        self.location, self.scanned = "outbox", []

    async def list_queues(self):
        return []

    async def depths(self, queues):
        return dict.fromkeys(queues, SimpleNamespace(ready=0, consumers=0, delayed={}))

    async def find_held_content(self, queue):
        return set()

    async def scan(self, queue, visit, **_):
        if queue == self.location == "outbox":
            self.location = self.scanned[0]
        if queue == self.location:
            visit(self.message)
        self.scanned.append(queue)
        return SimpleNamespace(seen=0)


async def test_message_that_moves_during_the_search_keeps_its_content(monkeypatch):
    monkeypatch.setattr("mtaq.deliver.store_references.list_unswept_queues", AsyncMock(return_value=[]))
    moving, finished = new_object_name("0" * 8), new_object_name("0" * 8)
    broker, unreferenced = MovingBroker(StoredKey(moving, 1, 0, 1, "0" * 64)), {moving, finished}
    await ReferenceSearch(broker, load(path=None, environ={}, overrides=[]), unreferenced).search_queues_and_consumers()
    assert unreferenced == {finished}
