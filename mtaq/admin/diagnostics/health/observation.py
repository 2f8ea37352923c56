"""Gather the facts for the health assessment. Probes have short timeouts and record failures instead of raising."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from mtaq.admin.diagnostics.certificates import CertificateInfo, read_certificates
from mtaq.admin.diagnostics.directories import nearest_existing_path
from mtaq.admin.diagnostics.health.processes import TIMEOUT_S, ProcessHealth, query_processes
from mtaq.admin.diagnostics.health.recent_mail import RecentMail, read_recent_mail
from mtaq.broker.address import EmbeddedAddress, parse_addresses
from mtaq.broker.connect import connection
from mtaq.broker.setup import get_limited_queues, inspect_script_queues, required_queues
from mtaq.config import Settings
from mtaq.model.errors import MtaqError
from mtaq.model.queue_message import QueueDepth
from mtaq.rules.blocking import run_in_thread
from mtaq.rules.database import open_database
from mtaq.rules.engine import sqlite_path
from mtaq.rules.rule import Rule
from mtaq.rules.trim_limits import read_trim_limits
from mtaq.storage import catalogue
from mtaq.storage.content.store import open_message_store
from mtaq.storage.postgresql.ip_owners import UnavailableIp
from mtaq.storage.sqlite.disk_space import DiskSpace, measure_disk_space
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


class Disk(NamedTuple):
    """The file system that contains *directory*. *key* is the configuration key that sets the directory."""

    key: str
    directory: Path
    space: DiskSpace
    size_bytes: int


@dataclass(kw_only=True)
class Observation:
    """A snapshot of the relay's state; ``now`` is the Unix time at which it was taken.

    Attributes:
        rules: The unexpired rules, by type.
        database_error: The error from reading the rules, if any.
        store_error: The error from probing the message store, if any.
        trim_limits: The ``results-limit`` in force for each queue; ``None`` if that is unknown or irrelevant.
        unavailable_ips: The source IPs that no host of the cluster can use, sorted by the host that last had them.
    """

    settings: Settings
    now: float
    processes: ProcessHealth = field(default_factory=ProcessHealth)
    queues: QueueStatus = field(default_factory=lambda: QueueStatus({}))
    rules: Rules = field(default_factory=dict)
    database_error: str = ""
    store_error: str = ""
    store_probed_at: float = 0.0
    unavailable_ips: Sequence[UnavailableIp] = ()
    owners_read_at: float = 0.0
    trim_limits: Mapping[str, int] | None = None
    mail: RecentMail = field(default_factory=RecentMail)
    disks: Sequence[Disk] = ()
    certificates: Sequence[CertificateInfo] = ()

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
) -> Observation:
    """Gather the current state of the relay.

    A caller that polls continuously can avoid requests by passing the *queues* and *rules* that it already tracks, and
    its *previous* observation.
    """
    observation = Observation(settings=settings, now=time.time(), rules=rules or {})

    async def observe_processes_and_store() -> None:
        observation.processes = await query_processes(Path(settings.process.run_directory))
        if previous is not None and 0 <= observation.now - previous.store_probed_at < _STORE_PROBE_INTERVAL_S:
            observation.store_error, observation.store_probed_at = previous.store_error, previous.store_probed_at
        else:
            observation.store_error = await _probe_store(settings, observation.processes)
            observation.store_probed_at = observation.now

    async def observe_queues() -> None:
        observation.queues = await _read_depths(settings) if queues is None else queues
        observation.trim_limits = await _read_trim_limits(settings, observation.queues, previous)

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
        observation.disks = measure_disks(settings)
        observation.certificates = list(read_certificates(settings))
        observation.mail = read_recent_mail(Path(settings.process.data_directory, catalogue.HISTORY))

    async def observe_files() -> None:
        with contextlib.suppress(OSError):  # a hung disk also shows as an outage of the workers or the store
            await run_in_thread(read_files, timeout_s=TIMEOUT_S)

    await asyncio.gather(
        observe_processes_and_store(), observe_queues(), observe_rules(), observe_owners(), observe_files()
    )
    return observation


def _describe_error(error: Exception) -> str:
    return str(error) or f"no response within {TIMEOUT_S:g} s"


def _find_embedded_queue_directory(settings: Settings) -> Path | None:
    address = parse_addresses(",".join(settings.queues.rabbitmq_address))
    return address.path if isinstance(address, EmbeddedAddress) else None


async def _read_depths(settings: Settings) -> QueueStatus:
    depths: dict[str, QueueDepth | None] = {}
    try:
        directory = _find_embedded_queue_directory(settings)
        if directory is not None and not directory.exists():  # connecting would create it
            return QueueStatus({})
        # The outer timeout ends the wait for a hung broker to confirm that the connection is closed.
        async with (
            asyncio.timeout(TIMEOUT_S + 1),
            asyncio.timeout(TIMEOUT_S),
            connection(settings, polls=True) as broker,
        ):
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


async def _probe_store(settings: Settings, processes: ProcessHealth) -> str:
    """Return why the message store is unusable, or an empty string."""
    address = settings.storage.storage_address
    if address is None or (address.kind == "dir" and not processes.supervisors):  # created on first start
        return ""
    failure = processes.latest("store.lost")
    try:
        store = open_message_store(settings.storage)
        assert store is not None, "storage-address is set"
        async with contextlib.AsyncExitStack() as stack, asyncio.timeout(TIMEOUT_S):
            stack.push_async_callback(store.close)
            await run_in_thread(store.read_id, timeout_s=TIMEOUT_S)
            if failure is not None and time.time() - failure.at < _WRITE_PROBE_WINDOW_S:
                await store.discard(await store.put(b"mtaq health probe\r\n"))
    except (MtaqError, OSError) as error:
        return _describe_error(error)
    return ""


def measure_disks(settings: Settings) -> list[Disk]:
    """Measure the file systems of the data directory, the embedded queue and a local message store, once each."""
    storage_address = settings.storage.storage_address
    directories = {
        "data-directory": Path(settings.process.data_directory),
        "rabbitmq-address": _find_embedded_queue_directory(settings),
        "storage-address": Path(storage_address.location)
        if storage_address is not None and storage_address.kind == "dir"
        else None,
    }
    disks: dict[int, Disk] = {}
    for key, directory in directories.items():
        if directory is not None:
            with contextlib.suppress(OSError):
                path = nearest_existing_path(directory.absolute())
                disk = Disk(key, directory, measure_disk_space(path), shutil.disk_usage(path).total)
                disks.setdefault(path.stat().st_dev, disk)
    return list(disks.values())
