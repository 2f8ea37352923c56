"""Run a message's SPF, DKIM, DMARC, ARC, iprev and spam checks concurrently.

The checks themselves are in ``mtaq.protocols.mailauth``. They share a 20-second deadline; DNS and the spam filter get
slightly less, so that a check can report its own timeout. A check that times out or crashes yields ``temperror``
without affecting the others or the message. Large messages are parsed in a bounded number of threads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine
from dataclasses import replace
from functools import cache, partial
from typing import Any, NamedTuple, TypeVar

from mtaq.config.message_checks import CHECKS, Check
from mtaq.model.dns import DnsLookup
from mtaq.model.message import StoredBody
from mtaq.protocols.dns.resolver import Resolver
from mtaq.protocols.mailauth.arc import check_arc
from mtaq.protocols.mailauth.arc_chain import ArcChain, find_chain
from mtaq.protocols.mailauth.dkim import DkimResult, DkimSignatures, check_dkim, find_signatures
from mtaq.protocols.mailauth.dkim_message import SignedMessage, is_large
from mtaq.protocols.mailauth.dmarc import evaluate_dmarc, find_policy, make_invalid_author_result
from mtaq.protocols.mailauth.dmarc_walk import DmarcTree
from mtaq.protocols.mailauth.from_field import find_author_domains
from mtaq.protocols.mailauth.iprev import IprevResult, check_iprev
from mtaq.protocols.mailauth.lookup import run_dns_steps
from mtaq.protocols.mailauth.origin import Origin
from mtaq.protocols.mailauth.spf import SpfResult, check_spf
from mtaq.protocols.mailauth.verdict import CheckResult
from mtaq.receive.check_report import CheckReport, InconclusiveResult
from mtaq.receive.spam.filter import SpamFilter
from mtaq.telemetry.event_types import CHECK_UNDECIDED
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter, histogram

T = TypeVar("T")

#: Deadline for all checks, well within the client's timeout (RFC 5321 §4.5.3.2.6).
TIMEOUT_S = 20.0
#: Fraction of the deadline available for DNS queries.
DNS_TIMEOUT_FRACTION = 0.9
#: How long the spam check waits for the client's reverse DNS name before it scans without one.
CLIENT_NAME_TIMEOUT_S = 5.0
#: Limit on concurrent parsing threads, which leaves the rest of the pool for other work.
MAX_PARSER_THREADS = 2

#: Checks that need an SMTP client and are skipped for spooled mail.
_CLIENT_CHECKS = frozenset(("spf", "iprev", "dmarc"))
_KNOWN_RESULTS = frozenset(
    ("none", "pass", "fail", "softfail", "neutral", "policy", "temperror", "permerror", "spam", "ham")
)  # fmt: skip

CHECK_RESULTS = counter("mtaq_checks", "Check results; DKIM counts each signature.", ("check", "result"))
CHECK_SECONDS = histogram("mtaq_check_seconds", "Duration of checks in seconds, including DNS lookups.", ("check",))

# Looking up a label costs as much as updating the metric.
_get_result_counter = cache(CHECK_RESULTS.labels)
_get_duration_histogram = cache(CHECK_SECONDS.labels)


class CheckRunner:
    """Runs message checks for all sessions of a process."""

    def __init__(self, resolver: Resolver, *, events: EventLog, timeout_s: float = TIMEOUT_S) -> None:
        """Create a runner; *timeout_s* covers all checks of one message."""
        self._resolver = resolver
        self._events = events
        self._timeout_s = timeout_s
        self._thread_slots = asyncio.Semaphore(MAX_PARSER_THREADS)

    async def run(
        self,
        content: bytes,
        origin: Origin,
        requested_checks: Collection[Check],
        *,
        spam: SpamFilter | None = None,
        stored: StoredBody | None = None,
    ) -> CheckReport:
        """Check the unmodified *content*. Never raises.

        DMARC also runs SPF and DKIM, and the spam check also runs iprev, but only *requested_checks* are reported.

        Args:
            spam: The spam filter; without one the spam check is skipped.
            stored: The body, if it is in the message store.
        """
        make_lookup = partial(self._resolver.bounded_lookup, timeout_s=self._timeout_s * DNS_TIMEOUT_FRACTION)
        applicable_checks = [
            check for check in CHECKS if check in requested_checks and _is_applicable(check, origin, spam)
        ]
        message_checks = _MessageChecks(self, content, origin, make_lookup, spam, stored)
        needed_checks = set(applicable_checks)
        if "dmarc" in needed_checks:
            needed_checks |= {"spf", "dkim"}
        if "spam" in needed_checks and origin.client_ip is not None:
            needed_checks.add("iprev")
        tasks = message_checks.start(needed_checks)
        try:
            if tasks:
                await asyncio.wait([tasks[check] for check in applicable_checks], timeout=self._timeout_s)
        finally:
            cancelled_tasks = [task for task in tasks.values() if not task.done() and task.cancel()]
        if cancelled_tasks:
            await asyncio.gather(*cancelled_tasks, return_exceptions=True)
        results = {check: self._get_task_result(check, tasks[check]) for check in applicable_checks}
        report = CheckReport(results, message_checks.client_name)
        self._record_results(report, origin)
        return report

    def _get_task_result(self, check: Check, task: asyncio.Task[CheckResult]) -> CheckResult:
        return InconclusiveResult(check, "timed out") if task.cancelled() else task.result()

    def _record_results(self, report: CheckReport, origin: Origin) -> None:
        for check, check_items in report.items.items():
            for item in check_items:
                result = item[check]
                _get_result_counter(check, result if result in _KNOWN_RESULTS else "other").inc()
                if result == "temperror":
                    self._events.write(
                        CHECK_UNDECIDED,
                        check=check,
                        message_id=origin.queue_id,
                        peer_ip=origin.client_ip,
                        reason=item.get("reason") or item.get("explanation"),
                    )

    async def run_guarded(
        self, check: Check, origin: Origin, coroutine: Coroutine[Any, Any, CheckResult]
    ) -> CheckResult:
        """Run and time one check, turning an unexpected error into an inconclusive result."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        try:
            return await coroutine
        except Exception as error:  # a bug in a check must not count against the message
            self._events.bug(error, message_id=origin.queue_id)
            return InconclusiveResult(check, "internal error")
        finally:
            _get_duration_histogram(check).observe(loop.time() - started_at)

    async def run_in_thread(self, function: Callable[[], T]) -> T:
        """Run *function* in a thread.

        It counts against the thread limit until it finishes, even if the caller is cancelled.
        """
        await self._thread_slots.acquire()
        future = asyncio.ensure_future(asyncio.to_thread(function))
        future.add_done_callback(lambda _: self._thread_slots.release())
        return await asyncio.shield(future)


def _is_applicable(check: Check, origin: Origin, spam_filter: SpamFilter | None) -> bool:
    """Return whether *check* can run: some checks need an SMTP client, and the spam check needs a filter."""
    return spam_filter is not None if check == "spam" else origin.client_ip is not None or check not in _CLIENT_CHECKS


class _MessageChecks:
    """The running checks of one message."""

    def __init__(
        self,
        runner: CheckRunner,
        content: bytes,
        origin: Origin,
        make_lookup: Callable[[], DnsLookup],
        spam: SpamFilter | None,
        stored_body: StoredBody | None,
    ) -> None:
        self._runner = runner
        self._content = content
        self._origin = origin
        self._make_lookup = make_lookup
        self._spam_filter = spam
        self._stored_body = stored_body
        self.client_name = ""  # set when iprev passes
        self._tasks: dict[Check, asyncio.Task[CheckResult]] = {}
        self._parse_task: asyncio.Task[_ParsedSignatures] | None = None

    def start(self, needed_checks: Collection[Check]) -> dict[Check, asyncio.Task[CheckResult]]:
        """Start the given checks, which must include SPF and DKIM if they include DMARC."""
        check_functions: dict[Check, Callable[[], Coroutine[Any, Any, CheckResult]]] = {
            "spf": self._check_spf,
            "dkim": self._check_dkim,
            "arc": self._check_arc,
            "iprev": self._check_iprev,
            "spam": self._check_spam,
            "dmarc": self._check_dmarc,
        }
        if "dkim" in needed_checks or "arc" in needed_checks:
            self._parse_task = asyncio.create_task(
                self._load_signatures("dkim" in needed_checks, "arc" in needed_checks)
            )
        for check, function in check_functions.items():
            if check in needed_checks:
                self._tasks[check] = asyncio.create_task(self._runner.run_guarded(check, self._origin, function()))
        return self._tasks

    async def _load_signatures(self, needs_dkim: bool, needs_arc: bool) -> _ParsedSignatures:
        function = partial(_parse_signatures, self._content, self._stored_body, dkim=needs_dkim, arc=needs_arc)
        needs_thread = self._stored_body is not None or is_large(self._content)
        return await self._runner.run_in_thread(function) if needs_thread else function()

    async def _check_spf(self) -> SpfResult:
        origin = self._origin
        dns_steps = check_spf(
            client_ip=origin.client_ip or "",
            helo=origin.helo,
            envelope=origin.envelope,
            receiver=origin.receiver,
            now=origin.received_at,
        )
        return await run_dns_steps(dns_steps, self._make_lookup())

    async def _check_iprev(self) -> IprevResult:
        result = await run_dns_steps(check_iprev(self._origin.client_ip or ""), self._make_lookup())
        if result.result == "pass":
            self.client_name = result.name
        return result

    async def _check_dkim(self) -> DkimResult:
        lookup = self._make_lookup()
        assert self._parse_task is not None
        signatures = (await self._parse_task).signatures
        return await run_dns_steps(check_dkim(signatures, now=self._origin.received_at), lookup)

    async def _check_arc(self) -> CheckResult:
        lookup = self._make_lookup()
        assert self._parse_task is not None
        chain = (await self._parse_task).chain
        return await run_dns_steps(check_arc(chain, now=self._origin.received_at), lookup)

    async def _check_spam(self) -> CheckResult:
        assert self._spam_filter is not None
        if "iprev" in self._tasks:  # filters penalize a client whose name they are not given
            await asyncio.wait([self._tasks["iprev"]], timeout=CLIENT_NAME_TIMEOUT_S)
        origin = replace(self._origin, client_name=self.client_name)
        return await self._spam_filter.scan(self._content, origin, self._stored_body)

    async def _check_dmarc(self) -> CheckResult:
        author_domains = find_author_domains(self._content)
        if author_domains.problem is not None:
            return make_invalid_author_result(author_domains.problem)
        # Fetch each author's policy immediately and with its own DNS budget. Otherwise a sender could evade DMARC by
        # exhausting the budget with slow SPF or DKIM domains.
        lookup = self._make_lookup()
        policies = await asyncio.gather(
            *(run_dns_steps(find_policy(author, DmarcTree()), self._make_lookup()) for author in author_domains.domains)
        )
        spf_task, dkim_task = self._tasks["spf"], self._tasks["dkim"]
        await asyncio.wait((spf_task, dkim_task))
        dkim_result = dkim_task.result()
        if not isinstance(dkim_result, DkimResult):
            return InconclusiveResult("dmarc", "the DKIM check did not complete")
        return await run_dns_steps(
            evaluate_dmarc(policies, spf=self._get_spf_identity(spf_task.result()), dkim=dkim_result.domains()), lookup
        )

    def _get_spf_identity(self, result: CheckResult) -> tuple[str, str]:
        """Return the domain that SPF checked and its result."""
        if isinstance(result, SpfResult):
            return result.domain, result.result
        envelope = self._origin.envelope
        return (self._origin.helo if envelope is None else envelope.domain), "temperror"


class _ParsedSignatures(NamedTuple):
    """The DKIM signatures and ARC chain, parsed once for all checks."""

    signatures: DkimSignatures
    chain: ArcChain


def _parse_signatures(content: bytes, stored_body: StoredBody | None, *, dkim: bool, arc: bool) -> _ParsedSignatures:
    message = SignedMessage(content, stored_body)
    return _ParsedSignatures(
        find_signatures(message) if dkim else DkimSignatures(), find_chain(message) if arc else ArcChain()
    )
