"""Run a message's SPF, DKIM, DMARC, ARC, iprev and spam checks concurrently.

The checks themselves are in ``mtaq.mailauth``. They share a 20-second deadline; DNS and the spam filter get slightly
less, so that a check can report its own timeout. A check that times out or crashes yields ``temperror`` without
affecting the others or the message. Large messages are parsed in a bounded number of threads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine
from functools import cache, partial
from typing import Any, NamedTuple, TypeVar

from mtaq.config.message_checks import CHECKS, Check
from mtaq.dns.resolver import Resolver
from mtaq.mailauth.arc import check_arc
from mtaq.mailauth.arc_chain import Chain, find_chain
from mtaq.mailauth.asking import answered
from mtaq.mailauth.dkim import DkimResult, Signatures, check_dkim, find_signatures
from mtaq.mailauth.dkim_message import SignedMessage, is_large
from mtaq.mailauth.dmarc import find_policy, judge, nobody
from mtaq.mailauth.dmarc_walk import DmarcTree
from mtaq.mailauth.from_field import authors
from mtaq.mailauth.iprev import check_iprev
from mtaq.mailauth.origin import Origin
from mtaq.mailauth.spf import SpfResult, check_spf
from mtaq.mailauth.verdict import CheckResult
from mtaq.model.dns import Ask
from mtaq.model.message import StoredBody
from mtaq.receive.check_report import CheckReport, Undecided
from mtaq.spam.filter import SpamFilter
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter, histogram
from mtaq.telemetry.vocabulary import CHECK_UNDECIDED

T = TypeVar("T")

#: Deadline for all checks, well within the client's timeout (RFC 5321 §4.5.3.2.6).
TIMEOUT_S = 20.0
#: Fraction of the deadline available for DNS queries.
DNS_SHARE = 0.9
#: Limit on concurrent parsing threads, which leaves the rest of the pool for other work.
LARGE_AT_ONCE = 2

#: Checks that need an SMTP client and are skipped for spooled mail.
_OF_CLIENT = frozenset(("spf", "iprev", "dmarc"))
_WORDS = frozenset(
    ("none", "pass", "fail", "softfail", "neutral", "policy", "temperror", "permerror", "spam", "ham")
)  # fmt: skip

CHECKED = counter("mtaq_checks", "Check results; DKIM counts each signature.", ("check", "result"))
CHECK_SECONDS = histogram("mtaq_check_seconds", "Duration of checks in seconds, including DNS lookups.", ("check",))

# Looking up a label costs as much as updating the metric.
_counter = cache(CHECKED.labels)
_clock = cache(CHECK_SECONDS.labels)


class Checks:
    """Runs message checks for all sessions of a process."""

    def __init__(self, resolver: Resolver, *, events: EventLog, timeout_s: float = TIMEOUT_S) -> None:
        """Create a runner; *timeout_s* covers all checks of one message."""
        self._resolver = resolver
        self._events = events
        self._timeout_s = timeout_s
        self._room = asyncio.Semaphore(LARGE_AT_ONCE)

    async def run(
        self,
        content: bytes,
        origin: Origin,
        wanted: Collection[Check],
        *,
        spam: SpamFilter | None = None,
        stored: StoredBody | None = None,
    ) -> CheckReport:
        """Check the unmodified *content*. Never raises.

        DMARC also runs SPF and DKIM, but only the *requested* checks are reported.

        Args:
            spam: The spam filter; without one the spam check is skipped.
            stored: The body, if it is in the message store.
        """
        inquire = partial(self._resolver.inquiry, timeout_s=self._timeout_s * DNS_SHARE)
        listed = [check for check in CHECKS if check in wanted and _has_object(check, origin, spam)]
        run = _Run(self, content, origin, inquire, spam, stored)
        tasks = run.start({*listed, "spf", "dkim"} if "dmarc" in listed else {*listed})
        try:
            if tasks:
                await asyncio.wait(tasks.values(), timeout=self._timeout_s)
        finally:
            unfinished = [task for task in tasks.values() if not task.done() and task.cancel()]
        if unfinished:
            await asyncio.gather(*unfinished, return_exceptions=True)
        report = CheckReport({check: self._result_of(check, tasks[check]) for check in listed})
        self._tell(report, origin)
        return report

    def _result_of(self, check: Check, task: asyncio.Task[CheckResult]) -> CheckResult:
        return Undecided(check, "timed out") if task.cancelled() else task.result()

    def _tell(self, report: CheckReport, origin: Origin) -> None:
        for check, items in report.items.items():
            for item in items:
                word = item[check]
                _counter(check, word if word in _WORDS else "other").inc()
                if word == "temperror":
                    self._events.write(
                        CHECK_UNDECIDED,
                        check=check,
                        message_id=origin.queue_id,
                        peer_ip=origin.client_ip,
                        reason=item.get("reason") or item.get("explanation"),
                    )

    async def guarded(self, check: Check, origin: Origin, checking: Coroutine[Any, Any, CheckResult]) -> CheckResult:
        """Run and time one check, turning an unexpected error into an inconclusive result."""
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        try:
            return await checking
        except Exception as error:  # a bug in a check must not count against the message
            self._events.bug(error, message_id=origin.queue_id)
            return Undecided(check, "internal error")
        finally:
            _clock(check).observe(loop.time() - began_at)

    async def in_thread(self, work: Callable[[], T]) -> T:
        """Run *work* in a thread, holding its slot until it finishes even if the caller is cancelled."""
        await self._room.acquire()
        working = asyncio.ensure_future(asyncio.to_thread(work))
        working.add_done_callback(lambda _: self._room.release())
        return await asyncio.shield(working)


def _has_object(check: Check, origin: Origin, spam: SpamFilter | None) -> bool:
    """Return whether the client or spam filter that *check* needs is present."""
    return spam is not None if check == "spam" else origin.client_ip is not None or check not in _OF_CLIENT


class _Run:
    """The running checks of one message."""

    def __init__(
        self,
        checks: Checks,
        content: bytes,
        origin: Origin,
        inquire: Callable[[], Ask],
        spam: SpamFilter | None,
        stored: StoredBody | None,
    ) -> None:
        self._checks = checks
        self._content = content
        self._origin = origin
        self._inquire = inquire
        self._spam = spam
        self._stored = stored
        self._tasks: dict[Check, asyncio.Task[CheckResult]] = {}
        self._reading: asyncio.Task[_Read] | None = None

    def start(self, needed: Collection[Check]) -> dict[Check, asyncio.Task[CheckResult]]:
        """Start the given checks, which must include SPF and DKIM if they include DMARC."""
        starts: dict[Check, Callable[[], Coroutine[Any, Any, CheckResult]]] = {
            "spf": self._spf,
            "dkim": self._dkim,
            "arc": self._arc,
            "iprev": self._iprev,
            "spam": self._judge_spam,
            "dmarc": self._dmarc,
        }
        if "dkim" in needed or "arc" in needed:
            self._reading = asyncio.create_task(self._read("dkim" in needed, "arc" in needed))
        for check, begin in starts.items():
            if check in needed:
                self._tasks[check] = asyncio.create_task(self._checks.guarded(check, self._origin, begin()))
        return self._tasks

    async def _read(self, dkim: bool, arc: bool) -> _Read:
        work = partial(_read_signed, self._content, self._stored, dkim=dkim, arc=arc)
        is_slow = self._stored is not None or is_large(self._content)
        return await self._checks.in_thread(work) if is_slow else work()

    async def _spf(self) -> SpfResult:
        origin = self._origin
        steps = check_spf(
            client_ip=origin.client_ip or "",
            helo=origin.helo,
            envelope=origin.envelope,
            receiver=origin.receiver,
            now=origin.received_at,
        )
        return await answered(steps, self._inquire())

    async def _iprev(self) -> CheckResult:
        return await answered(check_iprev(self._origin.client_ip or ""), self._inquire())

    async def _dkim(self) -> DkimResult:
        ask = self._inquire()
        assert self._reading is not None
        signatures = (await self._reading).signatures
        return await answered(check_dkim(signatures, now=self._origin.received_at), ask)

    async def _arc(self) -> CheckResult:
        ask = self._inquire()
        assert self._reading is not None
        chain = (await self._reading).chain
        return await answered(check_arc(chain, now=self._origin.received_at), ask)

    async def _judge_spam(self) -> CheckResult:
        assert self._spam is not None
        if self._stored is None:
            return await self._spam.judge(self._content, self._origin)
        return await self._spam.judge_stored(self._content, self._stored, self._origin)

    async def _dmarc(self) -> CheckResult:
        claimed = authors(self._content)
        if claimed.problem is not None:
            return nobody(claimed.problem)
        # Fetch each author's policy immediately and with its own DNS budget. Otherwise a sender could evade DMARC by
        # exhausting the budget with slow SPF or DKIM domains.
        ask = self._inquire()
        policies = await asyncio.gather(
            *(answered(find_policy(author, DmarcTree()), self._inquire()) for author in claimed.domains)
        )
        spf, dkim = self._tasks["spf"], self._tasks["dkim"]
        await asyncio.wait((spf, dkim))
        signed = dkim.result()
        if not isinstance(signed, DkimResult):
            return Undecided("dmarc", "the DKIM check did not complete")
        return await answered(judge(policies, spf=self._sender(spf.result()), dkim=signed.domains()), ask)

    def _sender(self, result: CheckResult) -> tuple[str, str]:
        """Return the domain that SPF checked and its result."""
        if isinstance(result, SpfResult):
            return result.domain, result.word
        envelope = self._origin.envelope
        return (self._origin.helo if envelope is None else envelope.domain), "temperror"


class _Read(NamedTuple):
    """The DKIM signatures and ARC chain, parsed once for all checks."""

    signatures: Signatures
    chain: Chain


def _read_signed(content: bytes, stored: StoredBody | None, *, dkim: bool, arc: bool) -> _Read:
    message = SignedMessage(content, stored)
    return _Read(find_signatures(message) if dkim else Signatures(), find_chain(message) if arc else Chain())
