"""Broker adapter options, derived from the ``rabbitmq-*`` settings."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from mtaq.broker.address import BrokerAddress

#: The names that the manual gives to queues other than the outbox.
USUAL_PLAIN_QUEUES = frozenset(
    ("inbox", "local", "reports", "refused", "results", "success", "failure", "retry", "feedback", "dead")
)


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerOptions:
    """Broker settings.

    The embedded queue uses only ``addresses``, ``declare``, ``max_priority`` and ``max_size_bytes``.

    RabbitMQ logs an error whenever it is asked about something that does not exist, so the last three attributes say
    what need not be looked for.

    Attributes:
        addresses: The parsed ``rabbitmq-address``.
        verify: Whether to verify the broker's certificate.
        management_url: RabbitMQ's management API; ``None`` for its default port.
        exchange: A direct exchange to publish through, with the queue name as routing key; empty for the default.
        declare: Whether to create and verify queues, or only check that they exist.
        type: The queue type. Delay queues are always quorum queues.
        durable: Whether classic queues survive a broker restart. Quorum queues always do.
        persistent: Whether messages are written to disk.
        max_priority: The highest queue priority; ``None`` disables priorities.
        encoding: Compression for published bodies. Consumed messages declare their own.
        throttle: Maximum unconfirmed publishes per channel.
        max_size_bytes: The body size limit, after compression.
        heartbeat_s: The AMQP heartbeat interval.
        connect_timeout_s: Timeout for one connection attempt across all nodes.
        settle_within_s: Maximum delay for batching acks; 0 sends them immediately. Use only if the consumer detects
            redeliveries.
        name: The connection name shown in RabbitMQ's management UI.
        plain_queues: Queues that are no relay's outbox, and so have no delay, urgent or host queues.
        has_host_queues: Whether the relay may be a cluster.
        polled_outbox: Set by a process that polls depths for display. It does not look for other relays' delay
            queues, or for host queues beyond an unused one.
    """

    addresses: BrokerAddress
    verify: bool = True
    management_url: str | None = field(default=None, repr=False)
    exchange: str = ""
    declare: bool = True
    type: Literal["quorum", "classic"] = "quorum"
    durable: bool = True
    persistent: bool = True
    max_priority: int | None = None
    encoding: Literal["gzip"] | None = None
    throttle: int = 100
    max_size_bytes: int = 16 * 1024 * 1024
    heartbeat_s: int = 30
    connect_timeout_s: float = 10.0
    settle_within_s: float = 0.0
    name: str = "mtaq"
    plain_queues: frozenset[str] = USUAL_PLAIN_QUEUES
    has_host_queues: bool = True
    polled_outbox: str | None = None
