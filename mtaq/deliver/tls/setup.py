"""Setup and background tasks for TLS policies (DANE, MTA-STS) and TLS reporting."""

from __future__ import annotations

import random
from pathlib import Path

from mtaq.broker.port import Broker
from mtaq.config import Settings
from mtaq.deliver.tls.mta_sts_fetch import PolicyFetcher
from mtaq.deliver.tls.mta_sts_policies import StsPolicyCache
from mtaq.deliver.tls.mta_sts_store import PolicyStore
from mtaq.deliver.tls.policy import TlsPolicies
from mtaq.deliver.tls.reports import FLUSH_INTERVAL_S, TlsReportDestination, TlsReporter
from mtaq.deliver.tls.session import ResultType
from mtaq.deliver.tls.session_counts import TlsSessionCounter
from mtaq.model.times import utc_now
from mtaq.net.addresses import is_private
from mtaq.net.tls import client_context
from mtaq.protocols.dns.resolver import Resolver
from mtaq.protocols.reports.tlsrpt_compose import Submitter
from mtaq.protocols.smtp.grammar import parse_domain
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.types.dkim import dkim_keys
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.telemetry.events import EventLog

#: How often to check for MTA-STS policies that expire soon.
POLICY_REFRESH_INTERVAL_S = 3600.0


class TlsManager:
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
        broker: Broker,
        events: EventLog,
        hostname: str,
        number: int,
        is_first: bool,
        rules: LiveRules,
    ) -> None:
        self._rules = rules
        self._settings = settings
        self._events = events
        self._hostname = hostname
        self._is_first_worker = is_first
        self._tasks = BackgroundTasks(events)
        self._reporter = self._build_reporter(resolver, broker, number)
        self._sts = self._build_sts_cache(resolver)
        self.policies = TlsPolicies(
            settings.deliver.delivery_tls_policies,
            resolver=resolver,
            trusts_dnssec=settings.dns.dns_trust_ad,
            sts=self._sts,
            on_session=self._reporter.session_counter.count if self._reporter is not None else None,
            clock=utc_now,
        )

    def _build_sts_cache(self, resolver: Resolver) -> StsPolicyCache:
        context = client_context(verified=True)
        context.hostname_checks_common_name = False  # RFC 8461 §3.3
        return StsPolicyCache(
            lookup=resolver.lookup,
            fetch=PolicyFetcher(resolve=resolver.addresses, is_allowed=self._is_ip_allowed, context=context),
            store=PolicyStore(Path(self._settings.process.data_directory) / "mta-sts"),
            clock=utc_now,
            events=self._events,
            on_failure=self._count_policy_failure,
        )

    def _build_reporter(self, resolver: Resolver, broker: Broker, worker_number: int) -> TlsReporter | None:
        queue = self._settings.queues.rabbitmq_tls_reports
        if queue is None:
            return None
        directory = Path(self._settings.process.data_directory) / "tls-reports"
        return TlsReporter(
            directory,
            TlsSessionCounter(directory, str(worker_number), lookup=resolver.lookup, clock=utc_now),
            self._build_destination(queue),
            broker=broker,
            lookup=resolver.lookup,
            events=self._events,
            clock=utc_now,
            rng=random.SystemRandom(),
            is_signed=self._has_dkim_key,
        )

    def _has_dkim_key(self, address: str) -> bool:
        try:
            return bool(dkim_keys(self._rules, parse_domain(address.rpartition("@")[2])))
        except ValueError:  # an address literal cannot have a DKIM key
            return False

    def _build_destination(self, queue: str) -> TlsReportDestination:
        settings = self._settings
        contact = settings.deliver.tls_report_from or f"postmaster@{self._hostname}"
        return TlsReportDestination(
            queue=queue,
            is_outbox=queue == settings.queues.rabbitmq_outbox,
            submitter=Submitter(name=contact.rpartition("@")[2], contact=contact),
            server_id=settings.process.server_id,
        )

    def _is_ip_allowed(self, ip: str) -> bool:
        return self._settings.deliver.delivery_allow_private or not is_private(ip)

    def _count_policy_failure(self, domain: str, result_type: ResultType, reason: str) -> None:
        if self._reporter is not None:
            self._reporter.session_counter.count_policy_failure(domain, result_type, reason)

    async def start(self) -> None:
        """Load today's session counts and start the background tasks."""
        if self._reporter is not None:
            await self._reporter.session_counter.load()
            if self._is_first_worker:
                self._reporter.may_send()  # warn about a missing DKIM key before reports are due
            self._tasks.every(FLUSH_INTERVAL_S, self._reporter.run_once, delay_s=FLUSH_INTERVAL_S)
        if self._is_first_worker:
            self._tasks.every(POLICY_REFRESH_INTERVAL_S, self._refresh_policies, delay_s=POLICY_REFRESH_INTERVAL_S)

    async def _refresh_policies(self) -> None:
        if "mta-sts" in self.policies.policies:
            await self._sts.refresh_expiring()

    def reload(self, settings: Settings) -> None:
        """Apply the reloadable settings."""
        self._settings = settings
        self.policies.policies = settings.deliver.delivery_tls_policies
        if self._reporter is not None:
            self._reporter.destination = self._build_destination(self._reporter.destination.queue)

    async def stop(self) -> None:
        """Stop the background tasks and save the session counts."""
        await self._tasks.stop()
        await self._sts.stop()
        if self._reporter is not None:
            await self._reporter.stop()
