"""Check the broker connection, queue arguments and replicas."""

from __future__ import annotations

import shlex
from collections.abc import AsyncIterator, Mapping, Sequence

from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.admin.diagnostics.rabbitmq_policies import check_policies
from mtaq.admin.diagnostics.store_sweep import check_swept_queues
from mtaq.broker.address import EmbeddedAddress, RabbitMQAddress, parse_addresses
from mtaq.broker.connect import connection
from mtaq.broker.port import Broker
from mtaq.broker.rabbitmq.registry import REGISTRY_QUEUE
from mtaq.broker.setup import MIN_QUORUM_MEMBERS, required_queues
from mtaq.config import Settings
from mtaq.model.errors import AccessRefused, BrokerError, TopologyMismatch
from mtaq.model.queue_message import QueueDepth, QueueSpec


async def check_broker(settings: Settings) -> AsyncIterator[Finding]:
    """Connect to the broker and inspect each queue, without creating any."""
    address = parse_addresses(",".join(settings.queues.rabbitmq_address))
    if isinstance(address, EmbeddedAddress) and not address.path.exists():
        yield Finding(WARNING, f"{address.path} does not exist yet; it is created on first start", "mtaq run")
        return
    names = [spec.name for spec in required_queues(settings)]
    try:
        async with connection(settings, polls=True) as broker:
            yield Finding(OK, f"connected to {broker.node}")
            depths = await broker.depths(names)
            for finding in (
                *await _check_topology(settings, broker, depths),
                *await _check_replicas(settings, broker, names),
                *await check_swept_queues(settings, broker),
            ):
                yield finding
    except BrokerError as error:
        yield Finding(ERROR, str(error), "mtaq config show rabbitmq-address")
        return
    if isinstance(address, RabbitMQAddress):
        registry = [REGISTRY_QUEUE] if settings.storage.storage_address else []
        for finding in await check_policies(settings, address, [*names, *registry]):
            yield finding


async def _check_topology(settings: Settings, broker: Broker, depths: Mapping[str, QueueDepth | None]) -> list[Finding]:
    specs, may_declare = required_queues(settings), settings.queues.rabbitmq_declare
    findings = []
    if missing_queues := [name for name, depth in depths.items() if depth is None]:
        fix = "mtaq run   # declares them" if may_declare else "create them, or enable rabbitmq-declare"
        findings.append(Finding(WARNING, f"missing queues: {', '.join(missing_queues)}", fix))
    if not may_declare:
        return findings or [Finding(OK, f"all {len(specs)} queues exist")]
    for spec in specs:
        if spec.name in missing_queues:
            continue
        try:  # redeclaring an existing queue only compares its arguments
            await broker.declare([QueueSpec(name=spec.name, dead_letter_to=spec.dead_letter_to)])
        except AccessRefused as error:
            findings.append(Finding(WARNING, f"cannot verify the queue arguments: {error}"))
        except TopologyMismatch as error:
            name = shlex.quote(spec.name)
            findings.append(Finding(ERROR, str(error), f"mtaq queue export {name} > {name}.jsonl"))
    return findings or [Finding(OK, f"all {len(specs)} queues exist and have the expected arguments")]


async def _check_replicas(settings: Settings, broker: Broker, names: Sequence[str]) -> list[Finding]:
    if len(settings.queues.rabbitmq_address) < MIN_QUORUM_MEMBERS:
        return []
    return [
        Finding(
            WARNING,
            f"queue {queue} only has replicas on {', '.join(sorted(nodes))}, so one node failure makes it unavailable",
            "rabbitmq-queues grow NODE all",
        )
        for queue, nodes in (await broker.members(names)).items()
        if len(nodes) < MIN_QUORUM_MEMBERS
    ]
