"""Record in PostgreSQL which host owns each source IP.

``mtaq_ip_holders`` has a row for each delivery worker, with its host's IPs and queue number. The row is valid while the
worker's lease is current. ``mtaq_source_ips`` remembers every IP after its host has gone, so that its mail waits
instead of being sent from another IP. Relays that share a database are told apart by their vhost and outbox.
"""

from __future__ import annotations

import contextlib
import ipaddress
import itertools
import os
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from mtaq.broker.address import RabbitMQAddress, parse_addresses
from mtaq.config import Settings
from mtaq.storage import catalogue
from mtaq.storage.postgresql.database import SharedDatabase

#: An IP is forgotten once no host has had it, and no mail has waited for it, for this long.
RETENTION_DAYS = 90
#: Waiting mail is checked again within this time, so an IP that nothing asked for since then has none.
WAITING_WINDOW_S = 900

_NUMBERING_LOCK = 0x6D746970

_IS_ALIVE = "EXISTS (SELECT FROM mtaq_processes WHERE id = process_id AND expires_at > now())"
_READ = f"""
SELECT (SELECT json_agg(json_build_array(
            process_id, host_id, number, ips, problem, {_IS_ALIVE}, changed_at > now() - interval '3 seconds'))
        FROM mtaq_ip_holders WHERE relay = %(relay)s),
       (SELECT json_agg(ip) FROM mtaq_source_ips WHERE relay = %(relay)s)"""  # noqa: S608 - constants only
_SAVE_HOLDER = """
INSERT INTO mtaq_ip_holders
VALUES (%(process_id)s, %(relay)s, %(host_id)s, %(number)s, %(ips)s::text[], %(problem)s, now())
ON CONFLICT (process_id) DO UPDATE
SET number = excluded.number, ips = excluded.ips, problem = excluded.problem, changed_at = excluded.changed_at"""
_SAVE_IPS = """
INSERT INTO mtaq_source_ips SELECT %(relay)s, unnest(%(ips)s::text[]), %(owner)s, now()
ON CONFLICT (relay, ip) DO UPDATE SET owner = excluded.owner, held_at = excluded.held_at"""
_DELETE_PREDECESSORS = f"""
DELETE FROM mtaq_ip_holders
WHERE relay = %(relay)s AND number = %(number)s AND process_id <> %(process_id)s AND NOT {_IS_ALIVE}"""  # noqa: S608 - constants only
_DELETE_OLD_IPS = """
DELETE FROM mtaq_source_ips
WHERE relay = %(relay)s AND greatest(held_at, waited_at) < now() - make_interval(days => %(retention_days)s)"""
_MARK_WAITING = """
UPDATE mtaq_source_ips SET waited_at = now() WHERE (relay, ip) IN (
    SELECT relay, ip FROM mtaq_source_ips WHERE relay = %(relay)s AND ip = ANY(%(ips)s::text[]) FOR UPDATE SKIP LOCKED)
"""
_LIST_UNAVAILABLE = f"""
WITH running AS (SELECT ips, problem FROM mtaq_ip_holders WHERE relay = %(relay)s AND {_IS_ALIVE})
SELECT ip, owner, coalesce((SELECT max(problem) FROM running WHERE ip = ANY(ips)), ''),
       coalesce(waited_at > now() - make_interval(secs => %(window_s)s), false)
FROM mtaq_source_ips
WHERE relay = %(relay)s AND EXISTS (SELECT FROM running)
  AND NOT EXISTS (SELECT FROM running WHERE ip = ANY(ips) AND problem = '')
ORDER BY owner, ip"""  # noqa: S608 - constants only
_DELETE_IP_SQL = "DELETE FROM mtaq_source_ips WHERE relay = %(relay)s AND ip = %(ip)s"


class IpSet:
    """IP addresses and CIDR networks in canonical form."""

    def __init__(self, entries: Iterable[str] = ()) -> None:
        self.entries = frozenset(entries)
        self._networks = [ipaddress.ip_network(entry) for entry in self.entries if "/" in entry]

    def find(self, ip: str) -> str | None:
        """Return the address or network in this set that matches an IP; ``None`` if none does or the IP is invalid."""
        if ip in self.entries and "/" not in ip:
            return ip
        if not self._networks:
            return None
        try:
            address = ipaddress.ip_address(ip)
        except ValueError:
            return None
        return next((str(network) for network in self._networks if address in network), None)


class IpHolder(NamedTuple):
    """A delivery worker and the IPs of its host.

    Attributes:
        process_id: The ID of its lease.
        host_id: See ``read_host_id``.
        number: The number of its host's queue.
        problem: Why it does not consume that queue, as a phrase such as “is starting”; empty if it is consuming.
        is_new: Whether the row has only just changed, so that the worker's consumer may not be attached yet.
    """

    process_id: int
    host_id: str
    number: int
    ips: IpSet
    problem: str
    is_alive: bool = True
    is_new: bool = False


class Ownership(NamedTuple):
    """A relay's delivery workers, and all IPs that have ever had an owner.

    The workers include the most recent dead ones of each host queue.
    """

    holders: Sequence[IpHolder]
    known_ips: IpSet


class UnavailableIp(NamedTuple):
    """An IP or network that no host can currently send from.

    Attributes:
        owner: The ``server-id`` of the host that had it last.
        problem: See ``IpHolder``; empty if no running worker has the IP.
    """

    ip: str
    owner: str
    problem: str
    has_waiting_mail: bool


def relay_name(settings: Settings) -> str | None:
    """Return the key that identifies this relay's rows, or ``None`` if the embedded queue limits it to one host."""
    address = parse_addresses(",".join(settings.queues.rabbitmq_address))
    if not isinstance(address, RabbitMQAddress):
        return None
    return f"{address.vhost} {settings.queues.rabbitmq_outbox}"


def read_host_id() -> str:
    """Return an ID for this network namespace, so that processes with the same ID have the same IPs."""
    parts = [os.uname().nodename]
    with contextlib.suppress(OSError):
        parts.append(Path("/proc/sys/kernel/random/boot_id").read_text().strip())
    with contextlib.suppress(OSError):
        parts.append(str(Path("/proc/self/ns/net").stat().st_ino))
    return " ".join(parts)


def choose_number(holders: Iterable[IpHolder], process_id: int, host_id: str) -> int:
    """Choose a worker's host queue number: the one its host already uses, or else the lowest free number.

    A host that was presumed dead may find its number reassigned. The host with the lower ID then keeps it.
    """
    running_holders = [holder for holder in holders if holder.is_alive or holder.process_id == process_id]
    this_host_numbers = {holder.number for holder in running_holders if holder.host_id == host_id}
    this_host_numbers -= {holder.number for holder in running_holders if holder.host_id < host_id}
    numbers_in_use = {holder.number for holder in running_holders}
    return (
        min(this_host_numbers)
        if this_host_numbers
        else next(number for number in itertools.count(1) if number not in numbers_in_use)
    )


class IpOwners:
    """Reads and writes one relay's IP ownership records. Every coroutine raises ``DatabaseUnavailable`` if it fails."""

    def __init__(self, database: SharedDatabase, relay: str) -> None:
        self._database = database
        self._relay = relay

    async def read(self) -> Ownership:
        """Return which hosts currently own which source IPs."""
        [row] = await self._database.query(_READ, {"relay": self._relay})
        return _parse_ownership(*row)

    async def save(self, process_id: int, host_id: str, owner: str, ips: Collection[str], problem: str) -> int:
        """Record a delivery worker with its host's name (*owner*) and source IPs; return the host's queue number."""
        self._database.add_schema(*catalogue.CLUSTER_SOURCE_IPS.statements)
        values: dict[str, Any] = {
            "relay": self._relay, "process_id": process_id, "host_id": host_id, "owner": owner, "ips": sorted(ips),
            "problem": problem, "retention_days": RETENTION_DAYS,
        }  # fmt: skip
        async with self._database.transaction() as connection:
            await connection.execute("SELECT pg_advisory_xact_lock(%s)", [_NUMBERING_LOCK])
            [row] = await (await connection.execute(_READ.encode(), values)).fetchall()
            holders = _parse_ownership(*row).holders
            values["number"] = number = choose_number(holders, process_id, host_id)
            statements = [_SAVE_HOLDER, _SAVE_IPS, _DELETE_OLD_IPS]
            # Until the second save, the previous rows tell the host's other workers that the queue is not new.
            if any(holder.process_id == process_id for holder in holders):
                statements.append(_DELETE_PREDECESSORS)
            for statement in statements:
                await connection.execute(statement.encode(), values)
        return number

    async def mark_waiting(self, entries: Collection[str]) -> None:
        """Record that mail is waiting to be sent from these source IPs or networks (see ``Ownership.known_ips``)."""
        await self._database.query(_MARK_WAITING, {"relay": self._relay, "ips": list(entries)})

    async def list_unavailable(self, *, timeout_s: float) -> list[UnavailableIp]:
        """Return the IPs that no host can send from. The list is empty if delivery is stopped on all hosts."""
        values = {"relay": self._relay, "window_s": WAITING_WINDOW_S}
        rows = await self._database.query(_LIST_UNAVAILABLE, values, timeout_s=timeout_s)
        return [UnavailableIp(*row) for row in rows]

    async def forget(self, entry: str) -> None:
        """Remove a source IP or network from ``Ownership.known_ips``. A running host that still has it adds it back."""
        await self._database.query(_DELETE_IP_SQL, {"relay": self._relay, "ip": entry})


def _parse_ownership(holders: list[list[Any]] | None, known_ips: list[str] | None) -> Ownership:
    return Ownership(
        [
            IpHolder(process_id, host_id, number, IpSet(ips), problem, is_alive, is_new)
            for process_id, host_id, number, ips, problem, is_alive, is_new in holders or ()
        ],
        IpSet(known_ips or ()),
    )
