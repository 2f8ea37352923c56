"""Setup and background tasks for TLS policies (DANE, MTA-STS) and TLS reporting."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from pathlib import Path

from mtaq.broker.port import Broker
from mtaq.config import Settings
from mtaq.deliver.mta_sts_fetch import PolicyFetcher
from mtaq.deliver.mta_sts_policies import StsPolicies
from mtaq.deliver.mta_sts_store import PolicyStore
from mtaq.deliver.tls_policy import TlsPolicies
from mtaq.deliver.tls_reports import FLUSH_S, Destination, TlsReports
from mtaq.deliver.tls_session import ResultType
from mtaq.deliver.tls_tally import TlsTally
from mtaq.dns.resolver import Resolver
from mtaq.model.times import utc_now
from mtaq.net.addresses import is_private
from mtaq.net.tls import client_context
from mtaq.reports.tlsrpt_compose import Submitter
from mtaq.smtp.grammar import parse_domain
from mtaq.state.control import LiveControl
from mtaq.state.kinds.dkim import dkim_keys
from mtaq.telemetry.events import EventLog

#: How often to check for MTA-STS policies that expire soon.
KEEP_FRESH_S = 3600.0


class TlsParts:
    """Owns the TLS policies and TLS reports of one delivery worker.

    Args:
        hostname: Used for the default report sender.
        number: The worker number, which names its session count files.
        is_first: Whether this worker runs the periodic MTA-STS refresh.
        rules: The active rules, for DKIM key lookup.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        resolver: Resolver,
        queues: Broker,
        events: EventLog,
        hostname: str,
        number: int,
        is_first: bool,
        control: LiveControl,
    ) -> None:
        self._control = control
        self._settings = settings
        self._events = events
        self._hostname = hostname
        self._is_first = is_first
        self._tasks: list[asyncio.Task[None]] = []
        self._reports = self._reports_for(resolver, queues, number)
        self._sts = self._sts_for(resolver)
        self.policies = TlsPolicies(
            settings.deliver.delivery_tls_policies,
            names=resolver,
            trusts_dnssec=settings.dns.dns_trust_ad,
            sts=self._sts,
            tell=self._reports.tally.count if self._reports is not None else None,
            clock=utc_now,
        )

    def _sts_for(self, resolver: Resolver) -> StsPolicies:
        context = client_context(verified=True)
        context.hostname_checks_common_name = False  # RFC 8461 §3.3
        return StsPolicies(
            ask=resolver.ask,
            fetch=PolicyFetcher(addresses=resolver.addresses, is_allowed=self._is_allowed, context=context),
            store=PolicyStore(Path(self._settings.process.data_directory) / "mta-sts"),
            clock=utc_now,
            events=self._events,
            tell=self._tell_policy,
        )

    def _reports_for(self, resolver: Resolver, queues: Broker, number: int) -> TlsReports | None:
        queue = self._settings.queues.rabbitmq_tls_reports
        if queue is None:
            return None
        folder = Path(self._settings.process.data_directory) / "tls-reports"
        return TlsReports(
            folder,
            TlsTally(folder, str(number), ask=resolver.ask, clock=utc_now),
            self._destination(queue),
            queues=queues,
            ask=resolver.ask,
            events=self._events,
            clock=utc_now,
            rng=random.SystemRandom(),
            is_signed=self._is_signed,
        )

    def _is_signed(self, address: str) -> bool:
        try:
            return bool(dkim_keys(self._control, parse_domain(address.rpartition("@")[2])))
        except ValueError:  # an address literal cannot have a DKIM key
            return False

    def _destination(self, queue: str) -> Destination:
        settings = self._settings
        contact = settings.deliver.tls_report_from or f"postmaster@{self._hostname}"
        return Destination(
            queue=queue,
            sends=queue == settings.queues.rabbitmq_outbox,
            submitter=Submitter(name=contact.rpartition("@")[2], contact=contact),
            server_id=settings.process.server_id,
        )

    def _is_allowed(self, ip: str) -> bool:
        return self._settings.deliver.delivery_allow_private or not is_private(ip)

    def _tell_policy(self, domain: str, kind: ResultType, reason: str) -> None:
        if self._reports is not None:
            self._reports.tally.count_policy(domain, kind, reason)

    async def start(self) -> None:
        """Load today's session counts and start the background tasks."""
        if self._reports is not None:
            await self._reports.tally.load()
            if self._is_first:
                self._reports.may_send()  # warn about a missing DKIM key before reports are due
            self._tasks.append(asyncio.create_task(self._repeat(self._reports.work, FLUSH_S)))
        if self._is_first:
            self._tasks.append(asyncio.create_task(self._repeat(self._keep_fresh, KEEP_FRESH_S)))

    async def _repeat(self, work: Callable[[], Awaitable[None]], every_s: float) -> None:
        while True:
            await asyncio.sleep(every_s)
            try:
                await work()
            except Exception as error:  # top-level handler: try again at the next interval
                self._events.bug(error, role="deliver")

    async def _keep_fresh(self) -> None:
        if "mta-sts" in self.policies.policies:
            await self._sts.keep_fresh()

    def reload(self, settings: Settings) -> None:
        """Apply the reloadable settings."""
        self._settings = settings
        if self._reports is not None:
            self._reports.where = self._destination(self._reports.where.queue)

    async def stop(self) -> None:
        """Stop the background tasks and save the session counts."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._sts.stop()
        if self._reports is not None:
            await self._reports.stop()
