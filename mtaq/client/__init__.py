"""The client library for consumer scripts, for RabbitMQ or the embedded queue.

``mtaq.client.sync`` offers the same API without ``async``. The docstrings of the public names are published as
``docs/reference/client.md``, so write them for the authors of scripts.
"""

from mtaq.client.batches import BatchConsumption, MessageBatch
from mtaq.client.consumption import Consumption
from mtaq.client.environment import address_from_environment
from mtaq.client.message import Message
from mtaq.client.queues import Queues, connect
from mtaq.client.results import DeliveryResult
from mtaq.model.errors import (
    BadMessage,
    BrokerError,
    BrokerUnavailable,
    ConfigError,
    ContentLost,
    MtaqError,
    QueueFull,
    StoreError,
    StoreUnavailable,
    TooLarge,
    UnconfirmedPublish,
)

__all__ = [
    "BadMessage",
    "BatchConsumption",
    "BrokerError",
    "BrokerUnavailable",
    "ConfigError",
    "Consumption",
    "ContentLost",
    "DeliveryResult",
    "Message",
    "MessageBatch",
    "MtaqError",
    "QueueFull",
    "Queues",
    "StoreError",
    "StoreUnavailable",
    "TooLarge",
    "UnconfirmedPublish",
    "address_from_environment",
    "connect",
]
