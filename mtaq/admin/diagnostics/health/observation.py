"""Gather the facts for the health assessment. Probes have short timeouts and record failures instead of raising."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from mtaq.admin.diagnostics.certificates import CertificateInfo
from mtaq.admin.diagnostics.health.instance_settings import combine_settings, query_settings
from mtaq.admin.diagnostics.health.processes import TIMEOUT_S, ProcessHealth, query_processes
from mtaq.admin.diagnostics.health.recent_mail import RecentMail, read_recent_mail
from mtaq.admin.diagnostics.health.resources import (
    Disk,
    Resources,
    find_embedded_queue_directory,
    query_resources,
    read_console_certificates,
    read_resources,
)
from mtaq.admin.diagnostics.health.set_aside import SetAside, read_set_aside
from mtaq.admin.diagnostics.health.store_state import StoreState, read_store_state
from mtaq.broker.connect import connection
from mtaq.broker.port import Broker
from mtaq.broker.setup import get_limited_queues, inspect_script_queues, required_queues
from mtaq.config import Settings
from mtaq.model.errors import MtaqError, StoreFull
from mtaq.model.queue_message import QueueDepth
from mtaq.rules.blocking import run_in_thread
from mtaq.rules.database import open_database
from mtaq.rules.engine import sqlite_path
from mtaq.rules.rule import Rule
from mtaq.rules.trim_limits import read_trim_limits
from mtaq.storage import catalogue
from mtaq.storage.content.store import open_message_store
from mtaq.storage.postgresql.ip_owners import UnavailableIp
from mtaq.storage.stores import open_stores

RULE_TYPES = ("pauses", "throttles", "routes", "dkim_keys", "pools", "sources")
"""The rule types that the assessment reads."""

#: For this long after a logged store failure, the store is also tested by writing to it.
_WRITE_PROBE_WINDOW_S = 3600.0
_STORE_PROBE_INTERVAL_S = 5.0
_IP_OWNER_CHECK_INTERVAL_S = 5.0

Rules = Mapping[str, Sequence[Rule]]


class QueueStatus(NamedTuple):
    """The queue depths by name, or the reason why they are unknown."""

    depths: Mapping[str, QueueDepth | None]
    error: str = ""


@dataclass(kw_only=True)
class Observation:
    """A snapshot of the relay's state; ``now`` is the Unix time at which it was taken.

    Attributes:
        rules: The unexpired rules, by type.
        database_error: The error from reading the rules, if any.
        store_error: The error from probing the message store, if any.
        trim_limits: The ``results-limit`` in force for each queue; ``None`` if that is unknown or irrelevant.
        unavailable_ips: The source IPs that no host of the cluster can use, sorted by the host that last had them.
        is_incomplete: Whether some files could not be inspected, so that problems may be missing.
    """

    settings: Settings
    now: float
    processes: ProcessHealth = field(default_factory=ProcessHealth)
    queues: QueueStatus = field(default_factory=lambda: QueueStatus({}))
    rules: Rules = field(default_factory=dict)
    database_error: str = ""
    store_error: str = ""
    store_state: StoreState = field(default_factory=StoreState)
    store_probed_at: float = 0.0
    unavailable_ips: Sequence[UnavailableIp] = ()
    owners_read_at: float = 0.0
    trim_limits: Mapping[str, int] | None = None
    set_aside: SetAside = field(default_factory=SetAside)
    mail: RecentMail = field(default_factory=RecentMail)
    disks: Sequence[Disk] = ()
    certificates: Sequence[CertificateInfo] = ()
    is_incomplete: bool = False

    @property
    def queued(self) -> int | None:
        """The number of ready and delayed outbox messages, or ``None`` if unknown."""
        depth = self.queues.depths.get(self.settings.queues.rabbitmq_outbox)
        return None if depth is None else depth.ready + sum(depth.delayed.values())


async def observe(
    settings: Settings,
    *,
    queues: QueueStatus | None = None,
    rules: Rules | None = None,
    previous: Observation | None = None,
    broker: Broker | None = None,
) -> Observation:
    """Gather the current state of the relay.

    A caller that polls continuously can avoid requests by passing the *queues* and *rules* that it already tracks, and
    its *previous* observation, or a connected *broker*.
    """
    run_directory = Path(settings.process.run_directory)
    processes_task = asyncio.create_task(query_processes(run_directory))  # so that their timeouts overlap
    reports_task = asyncio.create_task(query_resources(run_directory, TIMEOUT_S))
    settings = combine_settings(settings, await query_settings(run_directory))
    own_resources = Resources()
    observation = Observation(settings=settings, now=time.time(), rules=rules or {})

    async def observe_processes_and_store() -> None:
        observation.processes = await processes_task
        if previous is not None and 0 <= observation.now - previous.store_probed_at < _STORE_PROBE_INTERVAL_S:
            observation.store_error, observation.store_probed_at = previous.store_error, previous.store_probed_at
            observation.store_state = previous.store_state
        else:
            observation.store_error, observation.store_state = await _probe_store(settings, observation.processes)
            observation.store_probed_at = observation.now

    async def observe_queues() -> None:
        observation.queues = await _read_depths(settings, broker) if queues is None else queues
        observation.trim_limits = await _read_trim_limits(settings, observation.queues, previous)
        observation.set_aside = SetAside() if previous is None else previous.set_aside
        if (dead := observation.queues.depths.get(settings.queues.rabbitmq_dead)) is not None:
            observation.set_aside = await read_set_aside(
                settings, broker, dead.ready, observation.set_aside, is_console=queues is not None
            )

    async def observe_rules() -> None:
        try:
            if rules is None:
                observation.rules = await run_in_thread(lambda: _read_rules(settings), timeout_s=TIMEOUT_S)
        except (MtaqError, OSError) as error:
            observation.database_error = _describe_error(error)

    async def observe_owners() -> None:
        if previous is not None and 0 <= observation.now - previous.owners_read_at < _IP_OWNER_CHECK_INTERVAL_S:
            observation.unavailable_ips, observation.owners_read_at = previous.unavailable_ips, previous.owners_read_at
        else:
            observation.unavailable_ips = await _read_unavailable_ips(settings)
            observation.owners_read_at = observation.now

    def read_files() -> None:
        nonlocal own_resources
        observation.certificates = read_console_certificates(run_directory)
        observation.mail = read_recent_mail(Path(settings.process.data_directory, catalogue.HISTORY))
        own_resources = read_resources(settings)

    async def observe_files() -> None:
        try:
            await run_in_thread(read_files, timeout_s=TIMEOUT_S)
        except OSError:  # a hung disk also shows as an outage of the workers or the store
            observation.is_incomplete = True

    await asyncio.gather(
        observe_processes_and_store(), observe_queues(), observe_rules(), observe_owners(), observe_files()
    )
    _add_resources(observation, own_resources, await reports_task)
    return observation


def _add_resources(observation: Observation, own_resources: Resources, replies: Sequence[Resources | None]) -> None:
    """Add the state of the files. The supervisors' view counts, because this container may lack their volumes."""
    reports = list(filter(None, replies))
    observation.is_incomplete |= len(reports) < len(replies)
    certificates = [*observation.certificates, *own_resources.certificates]
    certificates += [certificate for report in reports for certificate in report.certificates]
    certificates.sort(key=lambda certificate: certificate.expires_at, reverse=True)  # the last one of each path counts
    observation.certificates = list({certificate.path: certificate for certificate in certificates}.values())
    disks = [disk for report in reports or [own_resources] for disk in report.disks]
    disks.sort(key=lambda disk: disk.space.free_bytes, reverse=True)
    observation.disks = sorted({disk.key: disk for disk in disks}.values())
    store_errors = [report.store_error for report in reports if report.store_error]
    if store_errors or (reports and own_resources.store_error):
        observation.store_error = "".join(store_errors[:1])


def _describe_error(error: Exception) -> str:
    return str(error) or f"no response within {TIMEOUT_S:g} s"


async def _read_depths(settings: Settings, broker: Broker | None) -> QueueStatus:
    depths: dict[str, QueueDepth | None] = {}
    try:
        directory = find_embedded_queue_directory(settings)
        if directory is not None and not directory.exists():  # connecting would create it
            return QueueStatus({})
        # The outer timeout ends the wait for a hung broker to confirm that the connection is closed.
        async with asyncio.timeout(TIMEOUT_S + 1), asyncio.timeout(TIMEOUT_S), contextlib.AsyncExitStack() as stack:
            if broker is None:
                broker = await stack.enter_async_context(connection(settings, polls=True))
            depths |= await broker.depths([spec.name for spec in required_queues(settings)])
            depths |= await inspect_script_queues(settings, broker)
    except (MtaqError, OSError) as error:
        if not depths:  # otherwise the broker has answered, and only the scripts have not
            return QueueStatus({}, _describe_error(error))
    return QueueStatus(depths)


async def _read_trim_limits(
    settings: Settings, queues: QueueStatus, previous: Observation | None
) -> Mapping[str, int] | None:
    """Ask the database only about queues that are over ``results-limit``, and not yet known to be trimmed to it."""
    limit, known_limits = settings.queues.results_limit, None if previous is None else previous.trim_limits
    for name in get_limited_queues(settings):
        depth = queues.depths.get(name)
        if limit and depth is not None and depth.ready > limit and (known_limits or {}).get(name) != limit:
            break
    else:
        return known_limits
    path = sqlite_path(settings.database_address)
    if path is not None and not path.exists():  # opening would create it
        return {}
    try:
        return await run_in_thread(lambda: read_trim_limits(settings.database_address), timeout_s=TIMEOUT_S)
    except (MtaqError, OSError):  # reading the rules reports an outage
        return known_limits


def _read_rules(settings: Settings) -> dict[str, list[Any]]:
    path = sqlite_path(settings.database_address)
    if path is not None and not path.exists():  # opening would create it
        return {}
    with open_database(settings.database_address) as database:
        rules, now = database.read(RULE_TYPES)[1], datetime.now(UTC)
    return {name: [rule for rule in rules_of_type if not rule.is_expired(now)] for name, rules_of_type in rules.items()}


async def _read_unavailable_ips(settings: Settings) -> list[UnavailableIp]:
    try:
        async with open_stores(settings) as stores, asyncio.timeout(TIMEOUT_S + 1):
            owners = stores.open_ip_owners()
            return [] if owners is None else await owners.list_unavailable(timeout_s=TIMEOUT_S)
    except (MtaqError, OSError):  # reading the rules reports an outage; before the first start, there are no tables
        return []


async def _probe_store(settings: Settings, processes: ProcessHealth) -> tuple[str, StoreState]:
    """Return why the message store is unusable, or an empty string, and its state."""
    address = settings.storage.storage_address
    if address is None or (address.kind == "dir" and not processes.supervisors):  # created on first start
        return "", StoreState()
    failure = processes.latest("store.lost")
    try:
        store = open_message_store(settings.storage)
        assert store is not None, "storage-address is set"
        async with contextlib.AsyncExitStack() as stack, asyncio.timeout(TIMEOUT_S):
            stack.push_async_callback(store.close)
            await run_in_thread(store.read_id, timeout_s=TIMEOUT_S)
            state = await run_in_thread(lambda: read_store_state(store, settings.storage), timeout_s=TIMEOUT_S)
            if failure is not None and not state.shortage and time.time() - failure.at < _WRITE_PROBE_WINDOW_S:
                await store.discard(await store.put(b"mtaq health probe\r\n"))
    except StoreFull as error:
        return "", StoreState(shortage=str(error))
    except (MtaqError, OSError) as error:
        return _describe_error(error), StoreState()
    return "", state
