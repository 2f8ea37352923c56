"""Publish daily TLS reports to the domains that request them (RFC 8460 §4.1, §5).

Every process counts sessions (``session_counts``). After the day ends, the process holding the lock merges the counts
and publishes the reports as outbox JSON; on other queues the parsed report is included for consumer scripts. Progress
is recorded per domain after the confirm, so a crash or outage loses no report and duplicates at most one. Unpublished
reports are dropped after three days.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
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
from mtaq.deliver.tls_session import Judged
from mtaq.deliver.tls_tally import TlsTally, read_counts
from mtaq.model.dns import Ask, Found, Question
from mtaq.model.errors import BrokerError
from mtaq.model.identity import RANDOM_BYTES, recipient_id, transaction_id
from mtaq.model.parcel import OUTBOX_TYPE, Parcel
from mtaq.reports.counts import counts_of
from mtaq.reports.tlsrpt_compose import PolicyCount, Submitter, compose_mail, compose_report, destinations
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.history import Detail
from mtaq.telemetry.vocabulary import TLS_REPORT_HELD, TLS_REPORTED

#: Interval between calls to ``run_once``.
FLUSH_S = 300.0
#: The delay lets other processes flush their counts, and spreads reports over several hours (RFC 8460 §4.1).
FIRST_AFTER_S, LAST_AFTER_S = 900.0, 4 * 3600.0
GIVE_UP_AFTER = timedelta(days=3)
PUBLISH_TIMEOUT_S = 30.0
#: Timeout for the final DNS lookups at shutdown.
STOP_S = 3.0

_FILE = re.compile(r"(\d{4}-\d\d-\d\d)\.[^.]+\.json")


@dataclass(frozen=True, slots=True, kw_only=True)
class Destination:
    """Where and as whom reports are published.

    Attributes:
        queue: The queue that receives the reports.
        is_outbox: Whether that is the outbox, which can only handle ``mailto:`` destinations.
        submitter: The reporting organization.
        server_id: Prefix of message IDs.
    """

    queue: str
    sends: bool
    submitter: Submitter
    server_id: str


class TlsReports:
    """Merges the session counts of all processes and publishes the reports.

    Args:
        directory: Where the counts are stored.
        destination: May be replaced at any time.
        is_signed: Returns whether mail from an address is DKIM-signed; unsigned reports are ignored (RFC 8460 §3).
    """

    def __init__(
        self,
        folder: Path,
        tally: TlsTally,
        where: Destination,
        *,
        queues: Broker,
        ask: Ask,
        events: EventLog,
        clock: Callable[[], datetime],
        rng: random.Random,
        is_signed: Callable[[str], bool] = lambda address: True,
    ) -> None:
        self.tally = tally
        self.where = where
        self._is_signed = is_signed
        self._folder = folder
        self._queues = queues
        self._ask = ask
        self._events = events
        self._clock = clock
        self._after_s = rng.uniform(FIRST_AFTER_S, LAST_AFTER_S)

    async def work(self) -> None:
        """Save the counts and publish due reports. Failures are retried on the next call."""
        try:
            await self.tally.flush()
            await self._publish_due()
        except OSError as error:
            self._events.write(TLS_REPORT_HELD, reason=str(error))

    def may_send(self) -> bool:
        """Return whether reports can be sent, logging if not. Only the outbox needs a key; scripts sign their own."""
        where = self.where
        if not where.sends or self._is_signed(where.submitter.contact):
            return True
        domain = where.submitter.name
        reason = f"TLS reports must be signed, but {domain} has no DKIM key; run `mtaq dkim generate {domain} SELECTOR`"
        self._events.write(TLS_REPORT_HELD, queue=where.queue, reason=reason)
        return False

    async def stop(self) -> None:
        """Save the counts for the next start."""
        try:
            async with asyncio.timeout(STOP_S):
                await self.tally.flush()
        except OSError as error:  # includes TimeoutError
            self._events.write(TLS_REPORT_HELD, reason=str(error) or "timed out during shutdown")

    async def _publish_due(self) -> None:
        due = [day for day in self._days() if self._clock() >= _begin(day) + timedelta(days=1, seconds=self._after_s)]
        if not due:
            return
        with _locked(self._folder / "lock") as is_ours:
            may_send = is_ours and self.may_send()
            for day in due if is_ours else ():
                await self._publish(day, may_send=may_send)

    def _days(self) -> list[date]:
        try:
            names = [_FILE.fullmatch(each.name) for each in self._folder.iterdir()]
            return sorted({date.fromisoformat(name[1]) for name in names if name is not None})
        except (OSError, ValueError):
            return []

    async def _publish(self, day: date, *, may_send: bool) -> None:
        files = sorted(self._folder.glob(f"{day}.*.json"))
        note = self._folder / f"{day}.sent"
        counts = await asyncio.to_thread(read_counts, files)
        sent = set(note.read_text("utf-8").split("\n")) if note.exists() else set()
        held = not may_send
        for domain in sorted(set(counts) - sent) if may_send else ():
            if await self._publish_for(domain, day, counts[domain]):
                with note.open("a", encoding="utf-8") as file:
                    file.write(f"{domain}\n")
            else:
                held = True
        if not held or self._clock() > _begin(day) + GIVE_UP_AFTER:
            for path in (*files, note):
                path.unlink(missing_ok=True)

    async def _publish_for(self, domain: str, day: date, policies: dict[Judged, PolicyCount]) -> bool:
        """Publish the reports for *domain* and *day*; return false if this must be retried."""
        answer = await self._ask(Question(f"_smtp._tls.{domain}", "TXT"))
        if answer.found is Found.FAILED:
            return False
        where, begin = self.where, _begin(day)
        identity = _identity(where.server_id, domain, day)
        report = compose_report(
            domain, begin, policies.values(), submitter=where.submitter, report_id=f"{day}.{identity}"
        )
        wanted = destinations(answer.records)
        try:
            for recipient in wanted:
                properties = self._properties(report, domain, recipient, begin)
                if properties is not None:
                    await self._publish_message(properties, f"{identity} {recipient}")
        except BrokerError as error:
            self._events.write(TLS_REPORT_HELD, domain=domain, queue=where.queue, reason=str(error))
            return False
        if wanted:
            counts = counts_of({"type": "tlsrpt", "tls-report": report})
            self._events.write(TLS_REPORTED, Detail(counts=counts), domain=domain, queue=where.queue)
        return True

    def _properties(self, report: dict[str, Any], domain: str, recipient: str, day: datetime) -> dict[str, Any] | None:
        """Return the message for one destination, or ``None`` if the outbox cannot deliver it."""
        where, now = self.where, day + timedelta(days=1)  # a fixed date keeps the message deterministic
        beside = {} if where.sends else {"tls-report": report}
        if "://" in recipient:
            return {"rua": recipient, **beside} if beside else None
        mime = compose_mail(report, domain, recipient, day=day, now=now, submitter=where.submitter)
        entropy = hashlib.sha256(f"{report['report-id']} {recipient}".encode()).digest()[:RANDOM_BYTES]
        return {
            "message-id": recipient_id(transaction_id(where.server_id, now=now, random=entropy), 1),
            "envelope": "",  # the null sender prevents bounce loops
            "recipient": recipient,
            "mime": mime.decode("ascii"),
            "tags": ["tls-report"],
            **beside,
        }

    async def _publish_message(self, properties: dict[str, Any], key: str) -> None:
        parcel = Parcel(
            body=orjson.dumps(properties),
            type=OUTBOX_TYPE,
            correlation_id=properties.get("message-id", ""),
            publish_id=str(uuid.UUID(bytes=hashlib.sha256(key.encode()).digest()[:16], version=4)),
        )
        await self._queues.publish(self.where.queue, parcel, timeout_s=PUBLISH_TIMEOUT_S)


def _begin(day: date) -> datetime:
    return datetime.combine(day, time(), UTC)


def _identity(server_id: str, domain: str, day: date) -> str:
    return hashlib.sha256(f"{server_id} {domain} {day}".encode()).hexdigest()[:20]


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[bool]:
    """Try to lock *path* and yield whether that succeeded. The kernel releases the lock if the process dies."""
    handle = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            yield False
        else:
            yield True
    finally:
        os.close(handle)
