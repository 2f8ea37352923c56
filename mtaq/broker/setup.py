"""Create the broker from the settings and declare its queues."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable

from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import EmbeddedAddress, parse_addresses
from mtaq.broker.consumer_status import status_exchange
from mtaq.broker.health import MAX_RECONNECT_DELAY_S, MIN_RECONNECT_DELAY_S, PROBE_QUEUE, OutageLog, connect_with_retry
from mtaq.broker.options import USUAL_PLAIN_QUEUES
from mtaq.broker.port import Broker
from mtaq.broker.retry_queues import RetryQueues
from mtaq.config import Settings
from mtaq.model.errors import BrokerError, BrokerUnavailable, TopologyMismatch
from mtaq.model.queue_message import QueueDepth, QueueSpec, is_outbox_subqueue
from mtaq.telemetry.event_types import QUEUE_FEW_MEMBERS
from mtaq.telemetry.events import EventLog

#: The smallest quorum that survives the loss of one member.
MIN_QUORUM_MEMBERS = 3

#: Wait after declaring: a node killed within a second of creating a quorum queue restarts with it empty.
POST_DECLARE_DELAY_S = 3.0
_STATUS_EXCHANGE_TIMEOUT_S = 2.0


def is_embedded(settings: Settings) -> bool:
    """Return whether the embedded queue is configured."""
    return isinstance(parse_addresses(",".join(settings.queues.rabbitmq_address)), EmbeddedAddress)


def create_broker(settings: Settings, name: str, *, settle_within_s: float = 0.0, polls: bool = False) -> Broker:
    """Create an unconnected broker; *name* appears in RabbitMQ's management UI.

    *polls* is for callers that read depths regularly; see ``BrokerOptions.polled_outbox``.
    """
    queues = settings.queues
    # The other configured queues, such as the inbox, may be the outbox of another relay.
    plain_queues = {queues.rabbitmq_dead, queues.rabbitmq_refused or "", *get_result_queue_names(settings)}
    for queue in get_script_queue_names(settings):
        plain_queues |= {spec.name for spec in RetryQueues(queue, is_embedded=False).list_specs()}
    return open_broker(
        BrokerOptions(
            addresses=parse_addresses(",".join(queues.rabbitmq_address)),
            verify=queues.rabbitmq_verify,
            management_url=queues.rabbitmq_management,
            exchange=queues.rabbitmq_exchange or "",
            declare=queues.rabbitmq_declare,
            type=queues.rabbitmq_type,
            durable=queues.rabbitmq_durable,
            persistent=queues.rabbitmq_persistent,
            max_priority=queues.rabbitmq_maxpriority,
            encoding=queues.rabbitmq_encoding,
            throttle=queues.rabbitmq_throttle,
            max_size_bytes=broker_max_bytes(settings) or 2**30,
            heartbeat_s=queues.rabbitmq_heartbeat,
            settle_within_s=settle_within_s,
            name=f"mtaq {name} on {settings.process.server_id}",
            plain_queues=(USUAL_PLAIN_QUEUES | plain_queues) - {queues.rabbitmq_outbox},
            has_host_queues=settings.is_cluster,
            polled_outbox=queues.rabbitmq_outbox if polls else None,
        )
    )


def broker_max_bytes(settings: Settings) -> int | None:
    """Return the broker's message size limit, or ``None`` for the embedded queue."""
    return None if is_embedded(settings) else settings.queues.rabbitmq_maxsize


def required_queues(settings: Settings) -> list[QueueSpec]:
    """Return the distinct queues that the settings require."""
    queues = settings.queues
    dead_letter_queue = queues.rabbitmq_dead
    specs = {dead_letter_queue: QueueSpec(name=dead_letter_queue)}
    specs[queues.rabbitmq_outbox] = QueueSpec(
        name=queues.rabbitmq_outbox, ladder=True, dead_letter_to=dead_letter_queue
    )
    for name in (
        queues.rabbitmq_inbox,
        queues.rabbitmq_local,
        queues.rabbitmq_reports,
        queues.rabbitmq_refused,
        *archive_queues(settings),
        queues.rabbitmq_results,
        queues.rabbitmq_success,
        queues.rabbitmq_failure,
        queues.rabbitmq_retry,
        queues.rabbitmq_feedback,
        queues.rabbitmq_tls_reports,
        queues.rabbitmq_dsn,
    ):
        if name:
            specs.setdefault(name, QueueSpec(name=name, dead_letter_to=dead_letter_queue))
    return list(specs.values())


def get_script_queue_names(settings: Settings) -> set[str]:
    """Return the queues in which received mail waits for a script."""
    queues = settings.queues
    names = (queues.rabbitmq_inbox, queues.rabbitmq_local, queues.rabbitmq_reports)
    return {name for name in names if name and name != queues.rabbitmq_outbox}


def get_result_queue_names(settings: Settings) -> list[str]:
    """Return the distinct queues for results and feedback."""
    queues = settings.queues
    names = (
        queues.rabbitmq_results, queues.rabbitmq_success, queues.rabbitmq_failure, queues.rabbitmq_retry,
        queues.rabbitmq_feedback,
    )  # fmt: skip
    return [name for name in dict.fromkeys(names) if name]


def get_limited_queues(settings: Settings) -> list[str]:
    """Return the queues that ``results-limit`` applies to, if it is set.

    A result queue is exempt if it also receives mail for a script, which would take a trim's redeliveries for crashes.
    """
    if settings.queues.results_limit is None:
        return []
    names = dict.fromkeys([*get_result_queue_names(settings), settings.queues.rabbitmq_dead])
    return [name for name in names if name not in get_script_queue_names(settings)]


async def inspect_script_queues(settings: Settings, broker: Broker) -> dict[str, QueueDepth | None]:
    """Return the depths of the queues that scripts consume, with their unacknowledged messages."""
    names = sorted(get_script_queue_names(settings))
    return dict(zip(names, await asyncio.gather(*map(broker.inspect, names)), strict=True))


def select_custom_queues(settings: Settings, registered_queues: Iterable[str]) -> list[str]:
    """Return the *custom* queues: those that are registered or in ``storage-queues``, except for the relay's own."""
    names = {*registered_queues, *settings.storage.storage_queues} - {spec.name for spec in required_queues(settings)}
    return sorted(name for name in names if not is_outbox_subqueue(name, settings.queues.rabbitmq_outbox))


async def fetch_custom_depths(
    settings: Settings, broker: Broker, registered_queues: Iterable[str]
) -> dict[str, QueueDepth]:
    """Return the depths of the custom queues, for display. Missing and inaccessible queues are left out."""
    depths: dict[str, QueueDepth] = {}
    for name in select_custom_queues(settings, registered_queues):
        with contextlib.suppress(BrokerError):
            if (depth := (await broker.depths([name]))[name]) is not None:
                depths[name] = depth
    return depths


def archive_queues(settings: Settings) -> list[str]:
    """Return the ``smtp-archive`` queues of all ports."""
    archives = [options.smtp_archive for options in (settings.reception, *settings.ports.values())]
    return [archive.queue for archive in archives if archive is not None and archive.queue is not None]


async def declare_named_queue(settings: Settings, broker: Broker, queue: str) -> None:
    """Declare a queue that a message names in its ``queues`` property."""
    is_created = await broker.declare([QueueSpec(name=queue, dead_letter_to=settings.queues.rabbitmq_dead)])
    if is_created and not is_embedded(settings):
        await asyncio.sleep(POST_DECLARE_DELAY_S)


async def prepare_queues(settings: Settings, events: EventLog) -> None:
    """Declare and verify the topology, waiting indefinitely for the broker.

    Raises:
        TopologyMismatch: A queue exists with different arguments.
    """
    outage_log, wait_s = OutageLog(events), MIN_RECONNECT_DELAY_S
    while True:
        broker = create_broker(settings, "topology")
        try:
            await connect_with_retry(broker, events, outage_log)
            any_created = await broker.declare(required_queues(settings))
            await warn_if_under_replicated(settings, broker, events)
            outage_log.record_up(broker)
            if settings.queues.rabbitmq_declare and not is_embedded(settings):
                with contextlib.suppress(TopologyMismatch):  # the probe queue is optional
                    await broker.declare([PROBE_QUEUE])
                with contextlib.suppress(BrokerError):  # so is the registry, which scripts may not be allowed to create
                    await broker.register_queues(())
                with contextlib.suppress(BrokerError):  # these would be missing without a script that uses mtaq.client
                    for queue in get_script_queue_names(settings):
                        await broker.broadcast(status_exchange(queue), b"", timeout_s=_STATUS_EXCHANGE_TIMEOUT_S)
            break
        except BrokerUnavailable as error:
            outage_log.record_down(broker, str(error))
            await asyncio.sleep(wait_s)
            wait_s = min(wait_s * 2, MAX_RECONNECT_DELAY_S)
        finally:
            await broker.close()
    if any_created and not is_embedded(settings):
        await asyncio.sleep(POST_DECLARE_DELAY_S)


async def warn_if_under_replicated(settings: Settings, broker: Broker, events: EventLog) -> None:
    """Log queues that cannot survive a node failure, if several nodes are configured."""
    address = parse_addresses(",".join(settings.queues.rabbitmq_address))
    if isinstance(address, EmbeddedAddress) or len(address.nodes) == 1:
        return
    queues_by_members: dict[frozenset[str], list[str]] = {}
    for queue, members in (await broker.members([spec.name for spec in required_queues(settings)])).items():
        if len(members) < MIN_QUORUM_MEMBERS:
            queues_by_members.setdefault(members, []).append(queue)
    for members, names in queues_by_members.items():
        events.write(QUEUE_FEW_MEMBERS, queue=", ".join(names), reason=f"only on {', '.join(sorted(members))}")
