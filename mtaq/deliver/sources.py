# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Send a transaction from the first source IP that works.

A source IP is skipped if it is unusable, blocked by the site, paused, or at its daily warm-up cap. The attempt ends
with state ``bind`` and result ``error`` only if no source IP can be bound or has a working proxy. A message that has to
wait is ``Postponed`` before anything is sent. In a cluster, so is one whose source IP is on another host; see
``mtaq.deliver.routing.reroute``.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, time, timedelta
from typing import Final

from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.cancellation import check_cancelled
from mtaq.deliver.category import is_ip_blocked, last_greylisted_ip
from mtaq.deliver.classify import is_last_attempt
from mtaq.deliver.connector import is_proxy_failure, is_source_unusable
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.preparation import DeliveryAttempt
from mtaq.deliver.routing.accounts import SmarthostAccounts
from mtaq.deliver.routing.egress import SourceIps, choose_sources
from mtaq.deliver.routing.hosts import ClusterHosts
from mtaq.deliver.routing.ip_backoff import SourceIpBackoff
from mtaq.deliver.routing.limits import route_limits
from mtaq.deliver.routing.reroute import SourceSearch
from mtaq.deliver.routing.router import Route
from mtaq.deliver.rules import DeliveryRules
from mtaq.deliver.scheduler.dispatch import Dispatcher
from mtaq.deliver.scheduler.ready import JobResult, RulesChanged
from mtaq.deliver.tls.policy import TlsPolicies, TlsRequirement
from mtaq.model.message import OutboxMessage
from mtaq.model.parking import ParkingState, Postponed
from mtaq.model.queue_message import URGENT_PRIORITY
from mtaq.model.records import replace
from mtaq.net.socks import SocksProxy
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.rules.scopes import DeliveryPath
from mtaq.rules.types.pool import find_pool
from mtaq.rules.types.source import find_proxy
from mtaq.rules.types.warm_up import daily_cap
from mtaq.telemetry.event_types import DELIVERY_FALLBACK, DELIVERY_PROXY_FAILED, DELIVERY_UNWELCOME
from mtaq.telemetry.events import EventLog

#: Mail over today's warm-up cap is spread over this many seconds at the start of the next day.
WARM_UP_SPREAD_S: Final = 8 * 3600.0


class SourceRotation:
    """Tries the source IPs of a message in turn.

    Attributes:
        ip_backoff: Source IPs that are backing off after a site rejected them.
    """

    def __init__(
        self,
        options: LiveOptions,
        *,
        dispatcher: Dispatcher,
        accounts: SmarthostAccounts,
        delivery_rules: DeliveryRules,
        tls: TlsPolicies,
        hosts: ClusterHosts | None,
        events: EventLog,
        clock: Callable[[], datetime],
        rng: random.Random,
    ) -> None:
        self._options = options
        self._dispatcher = dispatcher
        self._accounts = accounts
        self._delivery_rules = delivery_rules
        self._tls = tls
        self._hosts = hosts
        self._events = events
        self._clock = clock
        self._rng = rng
        self.ip_backoff = SourceIpBackoff()

    async def send(
        self, attempt: DeliveryAttempt, transaction: Transaction, route: Route, tls: TlsRequirement
    ) -> JobResult:
        """Send from the message's preferred source IPs or, if they are unusable, from the default ones."""
        message = attempt.message
        sources = SourceIps((None,)) if route.is_lmtp else self._select_sources(message, attempt.parked)
        if sources is None:
            text = f"there is no IP pool named {message.pool}"
            return AttemptResult(state="bind", result="error", code=451, status="4.3.5", description=text)
        result = await self._try_sources(attempt, transaction, route, tls, sources.preferred)
        if sources.fallback and isinstance(result, AttemptResult) and is_source_unusable(result):
            self._log_fallback(message, sources, result)
            result = await self._try_sources(attempt, transaction, route, tls, sources.fallback)
        if isinstance(result, AttemptResult) and result.state == "bind":
            knows_all_owners = self._hosts is None or self._hosts.is_current
            if not (sources.is_mandatory and knows_all_owners):
                # A misconfigured or temporarily missing source IP must not bounce all mail.
                return replace(result, final=False, status="4.3.5")
        return result

    async def _try_sources(
        self,
        attempt: DeliveryAttempt,
        transaction: Transaction,
        route: Route,
        tls: TlsRequirement,
        sources: Sequence[str | None],
    ) -> JobResult:
        """Send the message from the first source IP that the rules allow and the site accepts."""
        delivery_rules, rules = self._delivery_rules, self._delivery_rules.rules
        message, parked, domain = attempt.message, attempt.parked, transaction.forward_paths[0].domain
        failures: list[AttemptResult] = []
        postponements: list[Postponed] = []
        search = None if self._hosts is None else self._start_search(self._hosts, route, parked)
        for source in sources:
            path = DeliveryPath(domain, route.site, source, (), attempt.route_name, route.is_smarthost)
            options, now = self._options.current, self._clock()
            limits, todays_cap = route_limits(rules, path, route, options), None
            proxy = None
            if rules.tables:
                if check_cancelled(rules, attempt.claimed) is not None:  # during a DNS lookup or signing
                    return RulesChanged()
                if (pause := delivery_rules.check_pause(path, attempt.sender_domain, message, now)) is not None:
                    postponements.append(pause)
                    continue
                todays_cap = daily_cap(rules, path, today=now.astimezone(UTC).date())
                proxy = find_proxy(rules, source)
            if proxy is not None:  # any host can use it
                if len(sources) > 1 and (failure := self.ip_backoff.cached_proxy_failure(proxy, now)) is not None:
                    failures.append(failure)
                    continue
            elif search is not None and source is not None and not await search.should_try_here(source):
                if search.must_reroute_now:
                    break
                continue
            result = self.ip_backoff.cached_rejection(source, route, now)
            if result is None:
                expires_in_s = (attempt.schedule.parking_deadline - now).total_seconds()
                job_result = await self._dispatcher.deliver(
                    transaction,
                    route,
                    source=source,
                    tls=tls,
                    deadline=attempt.deadline,
                    limits=limits,
                    daily=todays_cap,
                    parked=parked,
                    early_s=0.0 if parked is None else (parked.until - now).total_seconds(),
                    expires_in_s=expires_in_s,
                    is_last_attempt=is_last_attempt(message, options, expires_in_s),
                    urgent=attempt.claimed.priority >= URGENT_PRIORITY,
                )
                if isinstance(job_result, Postponed) and job_result.reason == "warm-up":
                    postponements.append(replace(job_result, wait_s=self._warm_up_delay_s(now)))
                    continue
                if not isinstance(job_result, AttemptResult):
                    return job_result
                result = job_result
                if tls.is_reportable and result.peer is not None and result.peer.sessions:
                    self._tls.report_sessions(domain, result.peer.sessions)
                if result.result == "accepted":
                    self._accounts.blocked_senders.pop(route.name, None)
                    return result
                if proxy is not None and is_proxy_failure(result):
                    self._start_proxy_backoff(proxy, source, result)
                elif result.state == "bind" and search is not None and search.wait_if_owned(source or ""):
                    continue  # the IP has only just left this host
                if route.is_smarthost:
                    result = self._accounts.handle_failure(route, path, message, transaction, result)
                if is_ip_blocked(result):
                    self._start_backoff(source, route, result)
            if not result.try_next_source:
                result = delivery_rules.apply_to_reply(
                    replace(result, try_next_source=is_ip_blocked(result)), path, message
                )
                if not result.try_next_source:
                    return result
            failures.append(result)
        if search is not None and (rerouted := search.finish(failures, postponements)) is not None:
            return rerouted
        return _select_failure(failures, postponements)

    def _start_search(self, hosts: ClusterHosts, route: Route, parked: ParkingState | None) -> SourceSearch:
        retry_s = self._options.current.retry_interval[0]
        return SourceSearch(hosts, parked, site=route.site, retry_s=retry_s, now=self._clock(), rng=self._rng)

    def _select_sources(self, message: OutboxMessage, parking_state: ParkingState | None) -> SourceIps | None:
        """Return the source IPs in the order to try them, or ``None`` if the message names an unknown pool."""
        pool = None
        if message.pool is not None and not message.ips:
            pool = find_pool(self._delivery_rules.rules, message.pool)
            if pool is None:
                return None
        sources = choose_sources(message, self._options.current.smtp_default_ips, self._rng, pool=pool)
        if message.attempts:
            sources = sources.prefer(last_greylisted_ip(message.properties["results"]))
        if parking_state is None:
            return sources
        if (
            parking_state.visited_hosts
            and parking_state.source in sources.fallback
            and parking_state.source not in sources.preferred
        ):
            sources = SourceIps(sources.fallback)  # another host has found the mapped IP unusable
        return sources.prefer(parking_state.source)

    def _log_fallback(self, message: OutboxMessage, sources: SourceIps, result: AttemptResult) -> None:
        self._events.write(
            DELIVERY_FALLBACK,
            message_id=message.message_id,
            copy_id=message.copy_id,
            forward_path=message.recipient,
            local_ip=sources.preferred[0],
            egress_source=sources.fallback[0],
            error=result.description,
        )

    def _start_backoff(self, source: str | None, route: Route, result: AttemptResult) -> None:
        if self.ip_backoff.start(source, route, result, self._clock(), self._options.current.retry_interval[0]):
            self._events.write(
                DELIVERY_UNWELCOME,
                site=route.site,
                egress_source=source or (result.peer and result.peer.source),
                mx_host=result.peer and result.peer.host,
                reply_code=result.code,
                enhanced_code=result.status,
                reply_text=result.description,
            )

    def _start_proxy_backoff(self, proxy: SocksProxy, source: str | None, result: AttemptResult) -> None:
        if self.ip_backoff.start_for_proxy(proxy, result, self._clock(), self._options.current.retry_interval[0]):
            self._events.write(DELIVERY_PROXY_FAILED, egress_source=source, reason=result.description)

    def _warm_up_delay_s(self, now: datetime) -> float:
        today = now.astimezone(UTC).date()
        tomorrow = datetime.combine(today + timedelta(days=1), time(), UTC)
        return (tomorrow - now).total_seconds() + self._rng.uniform(0.0, WARM_UP_SPREAD_S)


def _select_failure(failures: Sequence[AttemptResult], postponements: Sequence[Postponed]) -> AttemptResult | Postponed:
    """Pick the failure to report when no source IP worked, or the shortest wait for one that will be usable.

    A rejection or a proxy failure is reported instead of postponing, because it may clear before the wait ends.
    """
    rejection = next(filter(is_ip_blocked, failures), None) or next(filter(is_proxy_failure, failures), None)
    if rejection is not None:
        return rejection
    if postponements:
        return min(postponements, key=lambda postponement: postponement.wait_s)
    return next((result for result in failures if result.state != "bind"), failures[-1])
