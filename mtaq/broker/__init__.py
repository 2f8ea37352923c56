"""Message queues behind one interface: RabbitMQ, or the single-host embedded queue."""

from __future__ import annotations

from mtaq.broker.address import EmbeddedAddress
from mtaq.broker.options import BrokerOptions
from mtaq.broker.port import Broker

__all__ = ["Broker", "BrokerOptions", "open_broker"]


def open_broker(options: BrokerOptions) -> Broker:
    """Create the broker adapter selected by *options*, without starting it."""
    if isinstance(options.addresses, EmbeddedAddress):
        from mtaq.broker.embedded import EmbeddedBroker  # import only the adapter in use

        return EmbeddedBroker(
            options.addresses.path,
            max_size_bytes=options.max_size_bytes,
            max_priority=options.max_priority,
            declare=options.declare,
        )
    from mtaq.broker.rabbitmq import RabbitMQBroker

    return RabbitMQBroker(options)
