# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""A single delivery attempt: rewrite, validate, route, choose a source IP, and send.

A source IP is skipped if it is unusable, blocked by the site, paused, or at its daily warm-up cap. The result is
``bind``/``error`` only if no source IP can be bound. A message that has to wait raises ``Postponed`` before anything is
sent.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, time, timedelta
from functools import partial
from typing import Final, get_args

from mtaq.config import DeliverOptions
from mtaq.deliver.category import greylisted_from, is_account_problem, is_unwelcome
from mtaq.deliver.dispatch import Dispatcher, Reconsider, Stopped
from mtaq.deliver.egress import Sources, choose_sources
from mtaq.deliver.ending import Ending, HostFailure, stored_ending
from mtaq.deliver.intake import paths_of, prepare
from mtaq.deliver.lookups import LookUps
from mtaq.deliver.opening import is_source_unusable
from mtaq.deliver.orders import Orders
from mtaq.deliver.parking import NotYet, Parked
from mtaq.deliver.route import Route, Router
from mtaq.deliver.signing import Signing
from mtaq.deliver.tls_policy import Demand, TlsPolicies
from mtaq.deliver.unwelcome import UnwelcomeSources
from mtaq.mime.fold import fitted
from mtaq.model.errors import BadMessage, OutOfFiles, StoreError
from mtaq.model.message import OutboxMessage
from mtaq.smtp.client_commands import Transaction
from mtaq.smtp.data import has_long_line
from mtaq.state.kinds.pool import pool_named
from mtaq.state.kinds.throttle import NO_LIMITS, limits_for
from mtaq.state.kinds.tls import DemandedSecurity, TlsLevel, tls_level
from mtaq.state.kinds.warm_up import daily_cap
from mtaq.state.scopes import Way
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import DELIVERY_FALLBACK, DELIVERY_FOLDED, DELIVERY_UNWELCOME, DELIVERY_WAITING

#: Mail over today's warm-up cap is spread over this many seconds at the start of the next day.
WARM_UP_SPREAD_S: Final = 8 * 3600.0
#: When file descriptors run out: the maximum delay before a message is retried, and how often the shortage is logged.
SHORTAGE_S: Final = 20.0
TELL_SHORTAGE: Final = timedelta(minutes=1)

_BUG: Final = Ending(
    state="process",
    result="error",
    code=451,
    status="4.3.0",
    description=("internal error; see the mtaq log for details"),
)


def demanded_security(
    message: OutboxMessage, route: Route, options: DeliverOptions, entry: TlsLevel | None = None
) -> DemandedSecurity:
    """Return the TLS level required for *message* on *route*; *rule* is the destination's TLS rule, if any."""
    level = None if entry is None else entry.level
    security: DemandedSecurity = route.security or message.security or level or options.delivery_security
    if level is not None and route.security is not None and message.smarthost is None:
        security = _stronger(security, level)  # the smarthost's own level applies to all mail
    if route.login is not None:
        security = _stronger(security, "required")  # RFC 4954 §4: never send a password in plaintext
    if message.requiretls:
        security = _stronger(security, "verified")  # RFC 8689 §4.2.1 requires a verified certificate
    return security


def _stronger(one: DemandedSecurity, other: DemandedSecurity) -> DemandedSecurity:
    return max(one, other, key=get_args(DemandedSecurity).index)


@dataclass(slots=True)
class _Terms:
    """Attempt parameters that do not depend on the source IP; see ``AttemptRunner.run``."""

    deadline: float
    expires_at: datetime
    parked: Parked | None
    urgent: bool


class Attempts:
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
        dispatcher: Dispatcher,
        orders: Orders,
        signing: Signing,
        events: EventLog,
        clock: Callable[[], datetime],
        rng: random.Random,
        tls: TlsPolicies,
        look_ups: LookUps,
    ) -> None:
        self.options = options
        self._tls = tls
        self._look_ups = look_ups
        self._router = router
        self._dispatcher = dispatcher
        self._orders = orders
        self._signing = signing
        self._events = events
        self._clock = clock
        self._rng = rng
        self.unwelcome = UnwelcomeSources()
        self._shortage_told_at: datetime | None = None

    async def make(
        self,
        message: OutboxMessage,
        *,
        deadline: float,
        expires_at: datetime,
        parked: Parked | None,
        on_content: Callable[[], None],
        urgent: bool,
    ) -> tuple[Ending, OutboxMessage]:
        """Attempt delivery once; return the result and the message with the rewrite rules applied.

        Args:
            deadline: Event loop time by which the attempt must finish.
            expires_at: When the message expires.
            parked: State saved when the message was last parked.
            on_content: Called before the first byte of content is sent.
            urgent: Whether the message goes ahead of normal-priority mail.

        Raises:
            BadMessage: The message is invalid.
            Postponed: No attempt was made; the message must be parked.
            ShuttingDown: No attempt was made.
        """
        orders, options = self._orders, self.options
        while True:
            sent, site = message, ""
            has_entries = bool(orders.control.tables)  # skip rule lookups when no rules exist
            try:
                if has_entries:
                    sent = orders.rewritten(message, options)
                sender, recipient = paths_of(sent, options)
                domain, sender_domain = recipient.domain, "" if sender is None else sender.domain
                if has_entries:
                    if (refusal := orders.refusal(recipient, sender_domain, sent)) is not None:
                        return refusal, sent
                    if (pause := orders.pause(Way(domain), sender_domain, sent, self._clock())) is not None:
                        raise pause

                find_route = partial(self._router.route, domain, sent.smarthost)
                route = await self._look_ups.wait(domain, find_route, parked)
                site = route.site
                transaction = prepare(sent, sender, recipient, on_content)
                if transaction.body != "binarymime" and has_long_line(transaction.content):
                    transaction = await self._folded(transaction, sent)
                transaction = await self._signing.plan(sent, transaction)
                level = tls_level(orders.control, Way(domain, site)) if has_entries else None
                find_demand = partial(
                    self._tls.demand, transaction, route, demanded_security(sent, route, options, level)
                )
                demand = await self._look_ups.wait(domain, find_demand, parked)

                sources = self._sources(sent, parked)
                terms = _Terms(deadline, expires_at, parked, urgent)
                ending = await self._send(sent, transaction, route, demand, sources.wanted, terms)
                if ending.result == "accepted":
                    ending.site = site
                    return ending, sent
                if sources.fallback and is_source_unusable(ending):
                    self._tell_fallback(sent, sources, ending)
                    ending = await self._send(sent, transaction, route, demand, sources.fallback, terms)
                if ending.state == "bind" and not sources.must:
                    # A misconfigured or temporarily missing source IP must not bounce all mail.
                    ending = replace(ending, final=False, status="4.3.5")
                return replace(ending, site=site), sent
            except HostFailure as failure:
                return replace(failure.ending, site=site), sent
            except StoreError as error:
                return replace(stored_ending(error), site=site), sent
            except OutOfFiles as shortage:
                raise self._without_files(shortage, site) from shortage
            except Reconsider:
                continue
            except (BadMessage, NotYet, Stopped):
                raise
            except Exception as bug:  # unclassified failures are transient
                self._events.bug(bug, message_id=message.message_id)
                return _BUG, sent

    async def _send(
        self,
        message: OutboxMessage,
        transaction: Transaction,
        route: Route,
        demand: Demand,
        sources: Sequence[str | None],
        terms: _Terms,
    ) -> Ending:
        """Send from the first of *sources* that the rules allow and the site accepts."""
        orders, control, domain = self._orders, self._orders.control, transaction.forward_paths[0].domain
        sender_domain = "" if transaction.reverse_path is None else transaction.reverse_path.domain
        endings: list[Ending] = []
        waits: list[NotYet] = []
        for source in sources:
            way, now = Way(domain, route.site, source), self._clock()
            limits, daily = NO_LIMITS, None
            if control.tables:
                if (pause := orders.pause(way, sender_domain, message, now)) is not None:
                    waits.append(pause)
                    continue
                limits, daily = limits_for(control, way), daily_cap(control, way, today=now.astimezone(UTC).date())
            ending = self.unwelcome.refusal(source, route, now)
            if ending is None:
                try:
                    ending = await self._dispatcher.deliver(
                        transaction,
                        route,
                        source=source,
                        tls=demand,
                        deadline=terms.deadline,
                        limits=limits,
                        daily=daily,
                        parked=terms.parked,
                        early_s=0.0 if terms.parked is None else (terms.parked.until - now).total_seconds(),
                        patience_s=(terms.expires_at - now).total_seconds(),
                        urgent=terms.urgent,
                    )
                except NotYet as why:
                    if why.reason != "warm-up":
                        raise
                    why.wait_s = self._until_tomorrow_s(now)
                    waits.append(why)
                    continue
                if demand.reported and ending.peer is not None:
                    self._tls.tell(domain, ending.peer.sessions)
                if ending.result == "accepted":
                    return ending
                if ending.final and route.is_smarthost and is_account_problem(ending):
                    ending = replace(ending, final=False)
                if is_unwelcome(ending):
                    self._let_rest(source, route, ending)
            if not ending.next_source:
                ending = orders.hear(replace(ending, next_source=is_unwelcome(ending)), way, message)
                if not ending.next_source:
                    return ending
            endings.append(ending)
        return _most_telling(endings, waits)

    def _sources(self, message: OutboxMessage, parked: Parked | None) -> Sources:
        pool = None
        if message.pool is not None and not message.ips:
            pool = pool_named(self._orders.control, message.pool)
            if pool is None:
                text = f"there is no IP pool named {message.pool}"
                raise HostFailure(Ending(state="bind", result="error", code=451, status="4.3.5", description=text))
        sources = choose_sources(message, self.options.smtp_default_ips, self._rng, pool=pool)
        if message.attempts:
            sources = sources.beginning_with(greylisted_from(message.properties["results"]))
        return sources if parked is None else sources.beginning_with(parked.source)

    def _tell_fallback(self, message: OutboxMessage, sources: Sources, ending: Ending) -> None:
        self._events.write(
            DELIVERY_FALLBACK,
            message_id=message.message_id,
            forward_path=message.recipient,
            local_ip=sources.wanted[0],
            egress_source=sources.fallback[0],
            error=ending.description,
        )

    def _without_files(self, shortage: OutOfFiles, site: str) -> NotYet:
        """Close idle connections and postpone the message, without counting a failure against the remote host."""
        self._dispatcher.close_idle()
        now = self._clock()
        if self._shortage_told_at is None or now - self._shortage_told_at >= TELL_SHORTAGE:
            self._shortage_told_at = now
            self._events.write(DELIVERY_WAITING, reason=str(shortage))
        return NotYet(self._rng.uniform(0.5, 1.0) * SHORTAGE_S, "full", site=site)

    async def _folded(self, transaction: Transaction, message: OutboxMessage) -> Transaction:
        """Fold overlong lines, which some hosts reject. This must happen before DKIM signing."""
        content = await asyncio.to_thread(fitted, transaction.content)
        reason = (
            ("long lines were left in the body because it is signed or encrypted") if has_long_line(content) else None
        )
        self._events.write(
            DELIVERY_FOLDED, message_id=message.message_id, forward_path=message.recipient, reason=reason
        )
        return replace(transaction, content=content)

    def _let_rest(self, source: str | None, route: Route, ending: Ending) -> None:
        if self.unwelcome.note(source, route, ending, self._clock(), self.options.retry_interval[0]):
            self._events.write(
                DELIVERY_UNWELCOME,
                site=route.site,
                egress_source=source or (ending.peer and ending.peer.source),
                mx_host=ending.peer and ending.peer.host,
                reply_code=ending.code,
                enhanced_code=ending.status,
                reply_text=ending.description,
            )

    def _until_tomorrow_s(self, now: datetime) -> float:
        today = now.astimezone(UTC).date()
        tomorrow = datetime.combine(today + timedelta(days=1), time(), UTC)
        return (tomorrow - now).total_seconds() + self._rng.uniform(0.0, WARM_UP_SPREAD_S)


def _most_telling(endings: Sequence[Ending], waits: Sequence[NotYet]) -> Ending:
    """Pick the failure to report when no source IP worked, preferring a rejection to a bind error.

    Raises:
        Postponed: Some source IPs only have to wait and none was rejected. A rejection takes precedence because it may
            clear before the wait ends.
    """
    refused = next(filter(is_unwelcome, endings), None)
    if refused is not None:
        return refused
    if waits:
        raise min(waits, key=lambda why: why.wait_s)
    return next((ending for ending in endings if ending.state != "bind"), endings[-1])
