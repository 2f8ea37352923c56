# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""A single delivery attempt: rewrite, validate, route, choose a source IP, and send.

A route's fallback is tried if the route fails before MAIL or mtaq has paused it.

A source IP is skipped if it is unusable, blocked by the site, paused, or at its daily warm-up cap. The attempt ends
with state ``bind`` and result ``error`` only if no source IP can be bound or has a working proxy. A message that has to
wait raises ``Postponed`` before anything is sent. In a cluster, so does one whose source IP is on another host; see
``mtaq.deliver.routing.reroute``.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from functools import partial
from typing import Final, get_args

from mtaq.config import DeliverOptions
from mtaq.config.smarthost import OAuth2Login
from mtaq.deliver.attempt_result import AttemptResult, HostFailure, result_from_store_error
from mtaq.deliver.cancellation import check_cancelled
from mtaq.deliver.category import is_ip_blocked, last_greylisted_ip
from mtaq.deliver.claimed import ClaimedMessage
from mtaq.deliver.classify import is_last_attempt
from mtaq.deliver.connector import is_proxy_failure, is_source_unusable
from mtaq.deliver.delays.parking import ParkingState, Postponed
from mtaq.deliver.intake import build_transaction, parse_envelope
from mtaq.deliver.routing.accounts import SmarthostAccounts
from mtaq.deliver.routing.egress import SourceIps, choose_sources
from mtaq.deliver.routing.hosts import ClusterHosts
from mtaq.deliver.routing.ip_backoff import SourceIpBackoff
from mtaq.deliver.routing.limits import route_limits
from mtaq.deliver.routing.lookups import SlowLookupLimiter
from mtaq.deliver.routing.reroute import SourceSearch
from mtaq.deliver.routing.router import Route, Router
from mtaq.deliver.routing.sender import is_sender_fixed, replace_sender
from mtaq.deliver.rules import DeliveryRules
from mtaq.deliver.scheduler.dispatch import Dispatcher, RulesChanged, ShuttingDown
from mtaq.deliver.signing import SigningPlanner
from mtaq.deliver.stored_body import BodyLoader, StoredPreparation
from mtaq.deliver.tls.policy import TlsPolicies, TlsRequirement
from mtaq.feedback.outgoing import OutgoingFeedback
from mtaq.feedback.tokens import mask_return_paths
from mtaq.mime.fold import shorten_long_lines
from mtaq.model.errors import BadMessage, ClaimConflict, OutOfFiles, StoreError
from mtaq.model.message import OutboxMessage
from mtaq.model.records import replace
from mtaq.net.socks import SocksProxy
from mtaq.smtp.client_commands import OnContent, Transaction
from mtaq.smtp.data import has_long_line
from mtaq.state.rules.pool import find_pool
from mtaq.state.rules.route import DEFAULT_ROUTE, RouteRule
from mtaq.state.rules.source import find_proxy
from mtaq.state.rules.tls import TlsLevel, TlsRuleSecurity, tls_level
from mtaq.state.rules.warm_up import daily_cap
from mtaq.state.scopes import DeliveryPath
from mtaq.telemetry.event_types import (
    DELIVERY_FALLBACK,
    DELIVERY_FOLDED,
    DELIVERY_PROXY_FAILED,
    DELIVERY_UNWELCOME,
    DELIVERY_WAITING,
)
from mtaq.telemetry.events import EventLog

#: Mail over today's warm-up cap is spread over this many seconds at the start of the next day.
WARM_UP_SPREAD_S: Final = 8 * 3600.0
#: When file descriptors run out: the maximum delay before a message is retried, and how often the shortage is logged.
FD_SHORTAGE_DELAY_S: Final = 20.0
FD_SHORTAGE_LOG_INTERVAL: Final = timedelta(minutes=1)

_INTERNAL_ERROR: Final = AttemptResult(
    state="process",
    result="error",
    code=451,
    status="4.3.0",
    description="internal error; see the mtaq log for details",
)


def required_tls_level(
    message: OutboxMessage, route: Route, options: DeliverOptions, rule: TlsLevel | None = None
) -> TlsRuleSecurity:
    """Return the TLS level required for *message* on *route*; *rule* is the destination's TLS rule, if any."""
    if route.socket_path is not None:
        return "optional"  # the mail never leaves this host
    level = None if rule is None else rule.level
    security: TlsRuleSecurity = route.security or message.security or level or options.delivery_security
    if level is not None and route.security is not None and message.smarthost is None:
        security = _stricter_level(security, level)  # the smarthost's own level applies to all mail
    if message.security is not None and (not route.is_smarthost or route.name not in ("", DEFAULT_ROUTE)):
        security = _stricter_level(security, message.security)  # the sender may not know that a route matches
    if isinstance(route.credentials, OAuth2Login):
        security = _stricter_level(security, "verified")  # RFC 6750 §5.3: whoever gets a token can use it
    elif route.credentials is not None and not route.allow_plaintext_auth:
        security = _stricter_level(security, "required")  # RFC 4954 §4: never send a password in plaintext
    if message.requiretls:
        security = _stricter_level(security, "verified")  # RFC 8689 §4.2.1 requires a verified certificate
    return security


def _stricter_level(first: TlsRuleSecurity, second: TlsRuleSecurity) -> TlsRuleSecurity:
    return max(first, second, key=get_args(TlsRuleSecurity).index)


@dataclass(slots=True)
class _AttemptContext:
    """Attempt parameters that do not depend on the source IP; see ``AttemptRunner.run``."""

    claimed: ClaimedMessage
    deadline: float
    expires_at: datetime
    parked: ParkingState | None
    urgent: bool
    sender_domain: str = ""
    route_name: str | None = None
    site: str = ""


class AttemptRunner:
    """Runs delivery attempts.

    Attributes:
        options: May be replaced at any time.
        ip_backoff: Source IPs that are backing off after a site rejected them.
    """

    def __init__(
        self,
        options: DeliverOptions,
        *,
        router: Router,
        accounts: SmarthostAccounts,
        dispatcher: Dispatcher,
        delivery_rules: DeliveryRules,
        signing_planner: SigningPlanner,
        events: EventLog,
        clock: Callable[[], datetime],
        rng: random.Random,
        tls: TlsPolicies,
        lookups: SlowLookupLimiter,
        hosts: ClusterHosts | None = None,
        feedback: OutgoingFeedback | None = None,
    ) -> None:
        self.options = options
        self._hosts = hosts
        self._feedback = feedback
        self._tls = tls
        self._lookup_limiter = lookups
        self._router = router
        self._accounts = accounts
        self._dispatcher = dispatcher
        self._delivery_rules = delivery_rules
        self._signing_planner = signing_planner
        self._body_loader = BodyLoader()
        self._events = events
        self._clock = clock
        self._rng = rng
        self.ip_backoff = SourceIpBackoff()
        self._shortage_logged_at: datetime | None = None

    async def run(
        self,
        message: OutboxMessage,
        *,
        deadline: float,
        expires_at: datetime,
        parked: ParkingState | None,
        on_content: OnContent,
        claimed: ClaimedMessage,
        urgent: bool,
    ) -> tuple[AttemptResult, OutboxMessage]:
        """Attempt delivery once; return the result and the message with the rewrite rules applied.

        Args:
            deadline: Event loop time by which the attempt must finish.
            expires_at: When the message expires.
            parked: State saved when the message was last parked.
            on_content: Called before the first byte of content is sent.
            claimed: The queue message, for cancellations.
            urgent: Whether the message goes ahead of normal-priority mail.

        Raises:
            BadMessage: The message is invalid.
            ClaimConflict: *on_content* stopped the attempt.
            Postponed: No attempt was made; the message must be parked.
            ShuttingDown: No attempt was made.
        """
        delivery_rules = self._delivery_rules
        while True:
            rewritten_message, options = message, self.options
            context = _AttemptContext(claimed, deadline, expires_at, parked, urgent)
            has_rules = bool(delivery_rules.rules.tables)  # skip rule lookups when no rules exist
            try:
                if has_rules:
                    if (cancelled_result := check_cancelled(delivery_rules.rules, claimed)) is not None:
                        return cancelled_result, message
                    rewritten_message = delivery_rules.apply_rewrites(message, options)
                sender, recipient = parse_envelope(rewritten_message, options)
                domain = recipient.domain
                context.sender_domain = "" if sender is None else sender.domain
                if has_rules:
                    rejection = delivery_rules.check_recipient(recipient, context.sender_domain, rewritten_message)
                    if rejection is not None:
                        return rejection, rewritten_message
                    pause = delivery_rules.check_pause(
                        DeliveryPath(domain), context.sender_domain, rewritten_message, self._clock()
                    )
                    if pause is not None:
                        raise pause

                rules = self._router.select(rewritten_message, sender, domain)
                if (best := rules[0]) is not None and best.sites and best.name != rewritten_message.route:
                    site = await self._lookup_limiter.run(domain, partial(self._router.find_site, domain), parked)
                    rules = self._router.select(rewritten_message, sender, domain, site)
                transaction = build_transaction(rewritten_message, sender, recipient, on_content)
                for rule in rules[:-1]:
                    if rule is not None and not self._accounts.should_fail_over(rule.name, rewritten_message):
                        result = await self._try_route(rewritten_message, transaction, rule, context)
                        if not _failed_before_mail_from(result):
                            return result, rewritten_message
                result = await self._try_route(rewritten_message, transaction, rules[-1], context)
                if len(rules) > 1 and _failed_before_mail_from(result):
                    result = replace(result, final=False)  # an earlier route may recover
                return result, rewritten_message
            except HostFailure as failure:
                return failure.result, rewritten_message
            except StoreError as error:
                return replace(result_from_store_error(error), site=context.site), rewritten_message
            except OutOfFiles as shortage:
                raise self._postpone_for_fd_shortage(shortage, context.site) from shortage
            except RulesChanged as change:
                change.with_traceback(None)  # a reference cycle through the job's future would keep the content
                continue
            except (BadMessage, ClaimConflict, Postponed, ShuttingDown):
                raise
            except Exception as bug:  # unclassified failures are transient
                self._events.bug(bug, message_id=message.message_id)
                return _INTERNAL_ERROR, rewritten_message

    async def _try_route(
        self, message: OutboxMessage, transaction: Transaction, rule: RouteRule | None, context: _AttemptContext
    ) -> AttemptResult:
        """Try to deliver over one route; if *rule* is ``None``, use the smarthost that the message specifies."""
        rules, parking_state, domain = self._delivery_rules.rules, context.parked, transaction.forward_paths[0].domain
        context.site, context.route_name = "", None if rule is None else rule.name
        try:
            route = await self._lookup_limiter.run(
                domain, partial(self._router.route, domain, message.smarthost, rule), parking_state
            )
            site = context.site = route.site
            if rule is not None and rule.replace_sender is not None:
                transaction = replace_sender(transaction, rule.replace_sender)
            if route.is_lmtp and transaction.requiretls:  # final delivery: no further hop has to honor it
                transaction = replace(transaction, requiretls=False)
            if transaction.stored is None and transaction.body != "binarymime" and has_long_line(transaction.content):
                transaction = await self._fold_long_lines(transaction, message)
            sender = transaction.reverse_path
            if (feedback := self._feedback) is not None:
                keeps_sender = is_sender_fixed(route, rule)
                transaction = await feedback.prepare(
                    context.claimed.message, transaction, keeps_sender=keeps_sender, is_lmtp=route.is_lmtp
                )
            transaction = await self._signing_planner.plan(message, transaction, route.provider)
            if feedback is not None and sender is not None:
                transaction = await self._signing_planner.keep_aligned(message, transaction, sender)
            if transaction.stored is not None:
                fold = partial(self._fold_long_lines, message=message)
                preparation = StoredPreparation(self._body_loader, fold, transaction.prepare_for_peer)
                transaction = replace(transaction, prepare_for_peer=preparation)
            level = tls_level(rules, DeliveryPath(domain, site)) if rules.tables else None
            find_tls_requirement = partial(
                self._tls.build_requirement, transaction, route, required_tls_level(message, route, self.options, level)
            )
            tls_requirement = await self._lookup_limiter.run(domain, find_tls_requirement, parking_state)

            sources = SourceIps((None,)) if route.is_lmtp else self._select_sources(message, parking_state)
            result = await self._send(message, transaction, route, tls_requirement, sources.preferred, context)
            if result.result == "accepted" and feedback is None:
                result.site = site
                return result
            if sources.fallback and is_source_unusable(result):
                self._log_fallback(message, sources, result)
                result = await self._send(message, transaction, route, tls_requirement, sources.fallback, context)
            if result.state == "bind" and not (sources.is_mandatory and self._knows_all_ip_owners()):
                # A misconfigured or temporarily missing source IP must not bounce all mail.
                result = replace(result, final=False, status="4.3.5")
            if feedback is not None:
                result = replace(result, description=mask_return_paths(result.description))
            return replace(result, site=site)
        except HostFailure as failure:
            return replace(failure.result, site=context.site)

    async def _send(
        self,
        message: OutboxMessage,
        transaction: Transaction,
        route: Route,
        tls_requirement: TlsRequirement,
        sources: Sequence[str | None],
        context: _AttemptContext,
    ) -> AttemptResult:
        """Send the message from the first source IP that the rules allow and the site accepts."""
        delivery_rules, rules, domain = (
            self._delivery_rules,
            self._delivery_rules.rules,
            transaction.forward_paths[0].domain,
        )
        failures: list[AttemptResult] = []
        postponements: list[Postponed] = []
        search = None if self._hosts is None else self._start_search(self._hosts, route, context)
        for source in sources:
            path, now = (
                DeliveryPath(domain, route.site, source, (), context.route_name, route.is_smarthost),
                self._clock(),
            )
            limits, todays_cap = route_limits(rules, path, route, self.options), None
            proxy = None
            if rules.tables:
                if check_cancelled(rules, context.claimed) is not None:  # during a DNS lookup or signing
                    raise RulesChanged
                if (pause := delivery_rules.check_pause(path, context.sender_domain, message, now)) is not None:
                    postponements.append(pause)
                    continue
                todays_cap = daily_cap(rules, path, today=now.astimezone(UTC).date())
                proxy = find_proxy(rules, source)
            if proxy is not None:  # any host can use it
                if len(sources) > 1 and (failure := self.ip_backoff.cached_proxy_failure(proxy, now)) is not None:
                    failures.append(failure)
                    continue
            elif search is not None and source is not None and not await search.should_try_here(source):
                continue
            result = self.ip_backoff.cached_rejection(source, route, now)
            if result is None:
                expires_in_s = (context.expires_at - now).total_seconds()
                try:
                    result = await self._dispatcher.deliver(
                        transaction,
                        route,
                        source=source,
                        tls=tls_requirement,
                        deadline=context.deadline,
                        limits=limits,
                        daily=todays_cap,
                        parked=context.parked,
                        early_s=0.0 if context.parked is None else (context.parked.until - now).total_seconds(),
                        expires_in_s=expires_in_s,
                        is_last_attempt=is_last_attempt(message, self.options, expires_in_s),
                        urgent=context.urgent,
                    )
                except Postponed as postponed:
                    if postponed.reason != "warm-up":
                        raise
                    postponed.wait_s = self._warm_up_delay_s(now)
                    postponements.append(postponed)
                    continue
                if tls_requirement.is_reportable and result.peer is not None:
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
        if search is not None:
            search.finish(failures, postponements)
        return _select_failure(failures, postponements)

    def _start_search(self, hosts: ClusterHosts, route: Route, context: _AttemptContext) -> SourceSearch:
        retry_s = self.options.retry_interval[0]
        return SourceSearch(hosts, context.parked, site=route.site, retry_s=retry_s, now=self._clock(), rng=self._rng)

    def _knows_all_ip_owners(self) -> bool:
        return self._hosts is None or self._hosts.is_current

    def _select_sources(self, message: OutboxMessage, parking_state: ParkingState | None) -> SourceIps:
        pool = None
        if message.pool is not None and not message.ips:
            pool = find_pool(self._delivery_rules.rules, message.pool)
            if pool is None:
                text = f"there is no IP pool named {message.pool}"
                raise HostFailure(
                    AttemptResult(state="bind", result="error", code=451, status="4.3.5", description=text)
                )
        sources = choose_sources(message, self.options.smtp_default_ips, self._rng, pool=pool)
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

    def _postpone_for_fd_shortage(self, shortage: OutOfFiles, site: str) -> Postponed:
        """Close idle connections and postpone the message, without counting a failure against the remote host."""
        self._dispatcher.close_idle()
        now = self._clock()
        if self._shortage_logged_at is None or now - self._shortage_logged_at >= FD_SHORTAGE_LOG_INTERVAL:
            self._shortage_logged_at = now
            self._events.write(DELIVERY_WAITING, reason=str(shortage))
        return Postponed(self._rng.uniform(0.5, 1.0) * FD_SHORTAGE_DELAY_S, "full", site=site)

    async def _fold_long_lines(self, transaction: Transaction, message: OutboxMessage) -> Transaction:
        """Fold overlong lines, which some hosts reject. This must happen before DKIM signing."""
        content = await asyncio.to_thread(shorten_long_lines, transaction.content)
        reason = (
            ("long lines were left in the body because it is signed or encrypted") if has_long_line(content) else None
        )
        self._events.write(
            DELIVERY_FOLDED,
            message_id=message.message_id,
            copy_id=message.copy_id,
            forward_path=message.recipient,
            reason=reason,
        )
        return replace(transaction, content=content)

    def _start_backoff(self, source: str | None, route: Route, result: AttemptResult) -> None:
        if self.ip_backoff.start(source, route, result, self._clock(), self.options.retry_interval[0]):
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
        if self.ip_backoff.start_for_proxy(proxy, result, self._clock(), self.options.retry_interval[0]):
            self._events.write(DELIVERY_PROXY_FAILED, egress_source=source, reason=result.description)

    def _warm_up_delay_s(self, now: datetime) -> float:
        today = now.astimezone(UTC).date()
        tomorrow = datetime.combine(today + timedelta(days=1), time(), UTC)
        return (tomorrow - now).total_seconds() + self._rng.uniform(0.0, WARM_UP_SPREAD_S)


def _failed_before_mail_from(result: AttemptResult) -> bool:
    """Return whether no server saw the message, so that trying another route cannot duplicate it."""
    return result.state in ("dns", "connect", "handshake", "intro", "ehlo", "starttls", "auth")


def _select_failure(failures: Sequence[AttemptResult], postponements: Sequence[Postponed]) -> AttemptResult:
    """Pick the failure to report when no source IP worked, preferring a rejection to a bind error.

    Raises:
        Postponed: At least one source IP will be usable after a wait. A rejection or a proxy failure is reported
            instead of postponing, because it may clear before the wait ends.
    """
    rejection = next(filter(is_ip_blocked, failures), None) or next(filter(is_proxy_failure, failures), None)
    if rejection is not None:
        return rejection
    if postponements:
        raise min(postponements, key=lambda postponement: postponement.wait_s)
    return next((result for result in failures if result.state != "bind"), failures[-1])
