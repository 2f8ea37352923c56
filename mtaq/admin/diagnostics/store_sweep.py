"""Find RabbitMQ queues whose messages can lose their stored content, because the store sweep does not read them."""

from __future__ import annotations

from mtaq.admin.diagnostics.finding import WARNING, Finding
from mtaq.broker.address import RabbitMQAddress, parse_addresses
from mtaq.broker.port import Broker
from mtaq.broker.rabbitmq.registry import REGISTRY_QUEUE
from mtaq.broker.setup import required_queues, select_custom_queues
from mtaq.config import Settings
from mtaq.deliver.store_references import list_unswept_queues
from mtaq.model.errors import BrokerError

_MAX_LISTED_QUEUES = 20


async def check_swept_queues(settings: Settings, broker: Broker) -> list[Finding]:
    """Check that the sweep can find the scripts' queues, and name the non-empty queues that it does not read."""
    address = parse_addresses(",".join(settings.queues.rabbitmq_address))
    if not settings.storage.storage_address or not isinstance(address, RabbitMQAddress):
        return []
    try:
        custom_queues = select_custom_queues(settings, await broker.list_queues())
        await broker.depths(custom_queues)
    except BrokerError as error:
        text = f"the store sweep deletes nothing while it cannot read your scripts' queues: {error}"
        return [Finding(WARNING, text, f"let the broker user configure and read them and {REGISTRY_QUEUE}*")]
    names = await list_unswept_queues(settings, [*(spec.name for spec in required_queues(settings)), *custom_queues])
    if not names:
        return []
    suffix = f" and {len(names) - _MAX_LISTED_QUEUES} more" if len(names) > _MAX_LISTED_QUEUES else ""
    text = (
        "the store sweep does not read these non-empty queues, so mail in them can lose its stored content: "
        f"{', '.join(names[:_MAX_LISTED_QUEUES])}{suffix}"
    )
    return [Finding(WARNING, text, "add those that hold mail to storage-queues")]
