"""The embedded queue: durable single-host queues in SQLite."""

from mtaq.broker.embedded.broker import EmbeddedBroker

__all__ = ["EmbeddedBroker"]
