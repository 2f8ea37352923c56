"""Publish daily TLS reports to the domains that request them (RFC 8460 §4.1, §5).

Every process counts its outbound TLS sessions (``session_counts``). After the day ends, one process takes a file lock,
merges the counts and publishes the reports as outbox JSON. If the destination queue is not the outbox, the JSON also
includes the parsed report, for consumer scripts. Each domain is recorded as done after the broker's publisher confirm,
so a crash or outage loses no report and duplicates at most one. Unpublished reports are dropped after three days.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import random
import re
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from pathlib import Path
from typing import Any

import orjson

from mtaq.broker.port import Broker
from mtaq.deliver.tls.session import AppliedPolicy
from mtaq.deliver.tls.session_counts import TlsSessionCounter, read_counts
from mtaq.model.dns import DnsLookup, DnsQuery, DnsStatus
from mtaq.model.errors import BrokerError
from mtaq.model.identity import RANDOM_BYTES, recipient_id, transaction_id
from mtaq.model.queue_message import OUTBOX_TYPE, QueueMessage
from mtaq.protocols.reports.counts import count_by_domain
from mtaq.protocols.reports.tlsrpt_compose import (
    PolicyCount,
    Submitter,
    compose_mail,
    compose_report,
    parse_destinations,
)
from mtaq.storage import catalogue
from mtaq.storage.history.writer import EventDetail
from mtaq.storage.sqlite.file_locks import try_flock
from mtaq.telemetry.event_types import TLS_REPORT_HELD, TLS_REPORTED
from mtaq.telemetry.events import EventLog

#: Interval between calls to ``run_once``.
FLUSH_INTERVAL_S = 300.0
#: The delay lets other processes flush their counts, and spreads reports over several hours (RFC 8460 §4.1).
MIN_REPORT_DELAY_S, MAX_REPORT_DELAY_S = 900.0, 4 * 3600.0
GIVE_UP_AFTER = timedelta(days=3)
PUBLISH_TIMEOUT_S = 30.0
#: Timeout for the final DNS lookups at shutdown.
STOP_TIMEOUT_S = 3.0

_COUNTS_FILE = re.compile(r"(\d{4}-\d\d-\d\d)\.[^.]+\.json")


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsReportDestination:
    """The destination queue and sender identity for TLS reports.

    Attributes:
        queue: The queue that receives the reports.
        is_outbox: Whether that is the outbox, which can only handle ``mailto:`` destinations.
        submitter: The reporting organization.
        server_id: Prefix of message IDs.
    """

    queue: str
    is_outbox: bool
    submitter: Submitter
    server_id: str


class TlsReporter:
    """Merges the session counts of all processes and publishes the reports.

    Args:
        directory: Where the counts are stored.
        destination: May be replaced at any time.
        is_signed: Returns whether mail from an address is DKIM-signed; unsigned reports are ignored (RFC 8460 §3).
    """

    def __init__(
        self,
        directory: Path,
        session_counter: TlsSessionCounter,
        destination: TlsReportDestination,
        *,
        broker: Broker,
        lookup: DnsLookup,
        events: EventLog,
        clock: Callable[[], datetime],
        rng: random.Random,
        is_signed: Callable[[str], bool] = lambda address: True,
    ) -> None:
        self.session_counter = session_counter
        self.destination = destination
        self._is_signed = is_signed
        self._directory = directory
        self._broker = broker
        self._lookup = lookup
        self._events = events
        self._clock = clock
        self._delay_s = rng.uniform(MIN_REPORT_DELAY_S, MAX_REPORT_DELAY_S)

    async def run_once(self) -> None:
        """Save the counts and publish due reports. Failures are retried on the next call."""
        try:
            await self.session_counter.flush()
            await self._publish_due_reports()
        except OSError as error:
            self._events.write(TLS_REPORT_HELD, reason=str(error))

    def may_send(self) -> bool:
        """Return whether reports can be sent, and log the reason if not.

        Reports must be DKIM-signed, so publishing them to the outbox requires a DKIM key. Any other queue needs no key,
        because the script that consumes it is responsible for signing.
        """
        destination = self.destination
        if not destination.is_outbox or self._is_signed(destination.submitter.contact):
            return True
        domain = destination.submitter.name
        reason = f"TLS reports must be signed, but {domain} has no DKIM key; run `mtaq dkim generate {domain} SELECTOR`"
        self._events.write(TLS_REPORT_HELD, queue=destination.queue, reason=reason)
        return False

    async def stop(self) -> None:
        """Save the TLS session counts, so that they survive a restart."""
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self.session_counter.flush()
        except OSError as error:  # includes TimeoutError
            self._events.write(TLS_REPORT_HELD, reason=str(error) or "timed out during shutdown")

    async def _publish_due_reports(self) -> None:
        due_days = [
            day
            for day in self._list_days()
            if self._clock() >= _start_of_day(day) + timedelta(days=1, seconds=self._delay_s)
        ]
        if not due_days:
            return
        with _try_lock(self._directory / catalogue.TLS_REPORTS_LOCK) as has_lock:
            may_send = has_lock and self.may_send()
            for day in due_days if has_lock else ():
                await self._publish_day(day, may_send=may_send)

    def _list_days(self) -> list[date]:
        try:
            matches = [_COUNTS_FILE.fullmatch(path.name) for path in self._directory.iterdir()]
            return sorted({date.fromisoformat(match[1]) for match in matches if match is not None})
        except (OSError, ValueError):
            return []

    async def _publish_day(self, day: date, *, may_send: bool) -> None:
        files = sorted(self._directory.glob(f"{day}.*.json"))
        progress_path = self._directory / catalogue.TLS_REPORTS_SENT.name.format(day=day)
        counts = await asyncio.to_thread(read_counts, files)
        sent_keys = set(progress_path.read_text("utf-8").split("\n")) if progress_path.exists() else set()
        is_incomplete = not may_send
        for domain in sorted(set(counts) - sent_keys) if may_send else ():
            if await self._publish_domain(domain, day, counts[domain]):
                with progress_path.open("a", encoding="utf-8") as file:
                    file.write(f"{domain}\n")
            else:
                is_incomplete = True
        if not is_incomplete or self._clock() > _start_of_day(day) + GIVE_UP_AFTER:
            for path in (*files, progress_path):
                path.unlink(missing_ok=True)

    async def _publish_domain(self, domain: str, day: date, policies: dict[AppliedPolicy, PolicyCount]) -> bool:
        """Publish the reports for *domain* and *day*; return false if this must be retried."""
        answer = await self._lookup(DnsQuery(f"_smtp._tls.{domain}", "TXT"))
        if answer.status is DnsStatus.FAILED:
            return False
        destination, day_start = self.destination, _start_of_day(day)
        digest = _compute_report_digest(destination.server_id, domain, day)
        report = compose_report(
            domain, day_start, policies.values(), submitter=destination.submitter, report_id=f"{day}.{digest}"
        )
        recipients = parse_destinations(answer.records)
        try:
            for recipient in recipients:
                properties = self._build_message(report, domain, recipient, day_start)
                if properties is not None:
                    await self._publish_message(properties, f"{digest} {recipient}")
        except BrokerError as error:
            self._events.write(TLS_REPORT_HELD, domain=domain, queue=destination.queue, reason=str(error))
            return False
        if recipients:
            counts = count_by_domain({"type": "tlsrpt", "tls-report": report})
            self._events.write(TLS_REPORTED, EventDetail(counts=counts), domain=domain, queue=destination.queue)
        return True

    def _build_message(
        self, report: dict[str, Any], domain: str, recipient: str, day: datetime
    ) -> dict[str, Any] | None:
        """Return the message for one destination, or ``None`` if the outbox cannot deliver it."""
        destination, now = self.destination, day + timedelta(days=1)  # a fixed date keeps the message deterministic
        extra_properties = {} if destination.is_outbox else {"tls-report": report}
        if "://" in recipient:
            return {"rua": recipient, **extra_properties} if extra_properties else None
        mime = compose_mail(report, domain, recipient, day=day, now=now, submitter=destination.submitter)
        entropy = hashlib.sha256(f"{report['report-id']} {recipient}".encode()).digest()[:RANDOM_BYTES]
        return {
            "message-id": recipient_id(transaction_id(destination.server_id, now=now, random_bytes=entropy), 1),
            "envelope": "",  # the null sender prevents bounce loops
            "recipient": recipient,
            "mime": mime.decode("ascii"),
            "tags": ["tls-report"],
            **extra_properties,
        }

    async def _publish_message(self, properties: dict[str, Any], key: str) -> None:
        queue_message = QueueMessage(
            body=orjson.dumps(properties),
            type=OUTBOX_TYPE,
            correlation_id=properties.get("message-id", ""),
            publish_id=str(uuid.UUID(bytes=hashlib.sha256(key.encode()).digest()[:16], version=4)),
        )
        await self._broker.publish(self.destination.queue, queue_message, timeout_s=PUBLISH_TIMEOUT_S)


def _start_of_day(day: date) -> datetime:
    return datetime.combine(day, time(), UTC)


def _compute_report_digest(server_id: str, domain: str, day: date) -> str:
    return hashlib.sha256(f"{server_id} {domain} {day}".encode()).hexdigest()[:20]


@contextlib.contextmanager
def _try_lock(path: Path) -> Iterator[bool]:
    """Try to lock *path* and yield whether that succeeded. The kernel releases the lock if the process dies."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        yield try_flock(fd)
    finally:
        os.close(fd)
