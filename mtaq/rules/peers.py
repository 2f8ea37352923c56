"""Detects processes that share our queues but use another rule database or message store.

Such a setup looks healthy, but rules apply to only some of the mail and stored content cannot be found. Each role
therefore announces the IDs of its database and store over ``cluster-exchange``. The embedded queue has no exchanges,
so there the announcements are files in its directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from mtaq.broker.address import EmbeddedAddress, parse_addresses
from mtaq.broker.connect import connection
from mtaq.broker.port import Broker
from mtaq.config import Settings
from mtaq.model.errors import BrokerError, MtaqError
from mtaq.rules.blocking import run_in_thread
from mtaq.rules.engine import read_database_id
from mtaq.runtime.tasks import wait_for_event
from mtaq.storage import catalogue
from mtaq.storage.content.store import open_message_store
from mtaq.telemetry.event_types import CLUSTER_DUPLICATE_ID, CLUSTER_MISMATCH
from mtaq.telemetry.events import EventLog

ANNOUNCE_INTERVAL_S = 30.0
#: How long ``find_peers`` collects replies.
REPLY_WAIT_S = 1.5

_TIMEOUT_S = 5.0
_ANNOUNCEMENT_PREFIX = b"peer "
_PEER_QUERY = b"peers?"
_NO_STORE = "none"


class Peer(NamedTuple):
    """The identity that a process announces to its peers. URLs are left out because they contain passwords.

    Attributes:
        database: ID of its rule database; empty if that cannot be read at the moment.
        store: ID of its message store; also empty if it cannot be read.
        instance: ID of its instance in a cluster; empty on a single host and in older releases.
    """

    node: str
    role: str
    inbox: str
    outbox: str
    database: str
    store: str
    instance: str = ""

    @property
    def is_complete(self) -> bool:
        """Whether the IDs of both the rule database and the message store are known."""
        return bool(self.database and self.store)

    def shares_queues(self, other: Peer) -> bool:
        """Return whether this process and *other* use the same queues. Independent relays may share a broker."""
        return self.outbox in (other.outbox, other.inbox) or self.inbox == other.outbox

    def has_same_name(self, other: Peer) -> bool:
        """Return whether *other* is another instance of this cluster with the same ``server-id`` and role."""
        is_other_instance = bool(self.instance and other.instance) and self.instance != other.instance
        return is_other_instance and (self.node, self.role) == (other.node, other.role) and self.shares_queues(other)

    def mismatched_keys(self, other: Peer) -> list[str]:
        """Return the configuration keys that point the two processes at different databases or stores.

        The list is empty if they do not share queues.
        """
        if not self.shares_queues(other):
            return []
        id_pairs = {"database-address": (self.database, other.database), "storage-address": (self.store, other.store)}
        return [key for key, (local_id, peer_id) in id_pairs.items() if local_id and peer_id and local_id != peer_id]


async def describe_self(settings: Settings, role: str) -> Peer:
    """Look up the IDs of the database and the store in *settings*."""
    database_id = store_id = ""
    with contextlib.suppress(MtaqError, TimeoutError):
        database_id = await run_in_thread(lambda: read_database_id(settings.database_address), timeout_s=_TIMEOUT_S)
    with contextlib.suppress(MtaqError):
        store_id = await _read_store_id(settings)
    inbox, outbox = settings.queues.rabbitmq_inbox or "", settings.queues.rabbitmq_outbox
    return Peer(settings.process.server_id, role, inbox, outbox, database_id, store_id)


async def _read_store_id(settings: Settings) -> str:
    store = open_message_store(settings.storage)
    if store is None:
        return _NO_STORE
    try:
        return await store.store_id()
    finally:
        await store.close()


async def find_peers(settings: Settings) -> set[Peer]:
    """Ask all processes on the broker to announce themselves.

    Raises:
        BrokerError: The query could not be sent.
        TimeoutError: Subscribing to the exchange took too long.
    """
    if (directory := _find_announcement_directory(settings)) is not None:
        return set(_read_announcements(directory))
    exchange = settings.state.cluster_exchange
    peers: set[Peer] = set()
    if exchange is None:
        return peers
    subscribed_event = asyncio.Event()

    def on_message(body: bytes) -> None:
        subscribed_event.set()
        if (peer := _parse_announcement(body)) is not None:
            peers.add(peer)

    async with connection(settings) as broker:
        broker.subscribe(exchange, on_message)
        await asyncio.wait_for(subscribed_event.wait(), _TIMEOUT_S)
        await broker.broadcast(exchange, _PEER_QUERY, timeout_s=_TIMEOUT_S)
        await asyncio.sleep(REPLY_WAIT_S)
    return peers


class PeerWatch:
    """Announces which rule database and message store a role uses, and logs each mismatched peer once."""

    def __init__(self, settings: Settings, broker: Broker, events: EventLog, role: str, instance: str = "") -> None:
        self._instance = instance
        self._settings = settings
        self._broker = broker
        self._events = events
        self._role = role
        self._own_info: Peer | None = None
        self._peers: set[Peer] = set()
        self._reported_peers: set[Peer] = set()
        self._wake_event = asyncio.Event()

    async def run(self) -> None:
        """Announce our database and store IDs and compare them with those of peers, until cancelled.

        The broker must already be connected.
        """
        if (directory := _find_announcement_directory(self._settings)) is not None:
            await self._announce_in_directory(directory)
        elif self._settings.state.cluster_exchange is not None:
            await self._announce_on_exchange(self._settings.state.cluster_exchange)

    async def _announce_on_exchange(self, exchange: str) -> None:
        self._broker.subscribe(exchange, self._on_message)
        while True:
            self._wake_event.clear()
            with contextlib.suppress(BrokerError):  # the next announcement may get through
                await self._broker.broadcast(exchange, await self._build_announcement(), timeout_s=_TIMEOUT_S)
            self._log_mismatches()
            await self._wait()

    async def _announce_in_directory(self, directory: Path) -> None:
        path = directory / uuid.uuid4().hex
        try:
            while True:
                with contextlib.suppress(OSError):  # a full disk is reported by the queue itself
                    await asyncio.to_thread(directory.mkdir, exist_ok=True)
                    path.write_bytes(await self._build_announcement())
                self._peers = set(_read_announcements(directory))
                self._log_mismatches()
                await self._wait()
        finally:
            with contextlib.suppress(OSError):
                path.unlink()

    async def _build_announcement(self) -> bytes:
        own_info = (await describe_self(self._settings, self._role))._replace(instance=self._instance)
        # After a change such as a restore from backup, the peers' IDs are outdated too.
        if self._own_info is not None and own_info != self._own_info:
            self._peers.clear()
        self._own_info = own_info
        return _ANNOUNCEMENT_PREFIX + json.dumps(own_info._asdict()).encode()

    async def _wait(self) -> None:
        is_complete = self._own_info is not None and self._own_info.is_complete
        await wait_for_event(self._wake_event, ANNOUNCE_INTERVAL_S if is_complete else _TIMEOUT_S)

    def _on_message(self, body: bytes) -> None:
        peer = _parse_announcement(body)
        if peer is not None and peer not in self._peers:
            self._peers.add(peer)
            self._wake_event.set()
        elif body in (b"", _PEER_QUERY):  # an empty body means that the subscription has started
            self._wake_event.set()

    def _log_mismatches(self) -> None:
        for peer in self._peers - self._reported_peers:
            if self._own_info is not None and (keys := self._own_info.mismatched_keys(peer)):
                self._reported_peers.add(peer)
                self._events.write(CLUSTER_MISMATCH, peer_node=peer.node, role=peer.role, mismatch=", ".join(keys))
            if self._own_info is not None and self._own_info.has_same_name(peer):
                self._reported_peers.add(peer)
                self._events.write(CLUSTER_DUPLICATE_ID, role=peer.role)


def _parse_announcement(body: bytes) -> Peer | None:
    if not body.startswith(_ANNOUNCEMENT_PREFIX):
        return None
    try:
        fields = Peer._field_defaults | json.loads(body.removeprefix(_ANNOUNCEMENT_PREFIX))
        return Peer(*(str(fields[name]) for name in Peer._fields))
    except (ValueError, KeyError, TypeError):
        return None


def _find_announcement_directory(settings: Settings) -> Path | None:
    address = parse_addresses(",".join(settings.queues.rabbitmq_address))
    return address.path / catalogue.PEERS if isinstance(address, EmbeddedAddress) else None


def _read_announcements(directory: Path) -> Iterator[Peer]:
    """Yield the current announcements, and delete those that killed processes left behind."""
    for path in directory.glob("*"):
        with contextlib.suppress(OSError):
            if time.time() - path.stat().st_mtime > 2 * ANNOUNCE_INTERVAL_S:
                path.unlink()
            elif (peer := _parse_announcement(path.read_bytes())) is not None:
                yield peer
