"""The client library for consumer scripts, for RabbitMQ or the embedded queue.

``mtaq.client.sync`` offers the same API without ``async``.
"""

from mtaq.client.batches import BatchConsumption, MessageBatch
from mtaq.client.consumption import Consumption
from mtaq.client.environment import address_from_environment
from mtaq.client.message import Message
from mtaq.client.queues import Queues, connect
from mtaq.client.results import DeliveryResult

__all__ = [
    "BatchConsumption",
    "Consumption",
    "DeliveryResult",
    "Message",
    "MessageBatch",
    "Queues",
    "address_from_environment",
    "connect",
]
