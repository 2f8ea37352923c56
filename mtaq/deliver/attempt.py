# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""A single delivery attempt: apply the rules, choose a route, and prepare the transaction for ``sources`` to send.

A route's fallback is tried if the route fails before MAIL or mtaq has paused it. Routing, signing and TLS policies
raise ``HostFailure`` from deep in their calls; it becomes the attempt's result here.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial
from typing import Final, get_args

from mtaq.config import DeliverOptions
from mtaq.config.smarthost import OAuth2Login
from mtaq.deliver.attempt_result import AttemptResult, HostFailure, result_from_store_error
from mtaq.deliver.cancellation import check_cancelled
from mtaq.deliver.intake import build_transaction, parse_envelope
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.preparation import DeliveryAttempt
from mtaq.deliver.routing.accounts import SmarthostAccounts
from mtaq.deliver.routing.lookups import SlowLookupLimiter
from mtaq.deliver.routing.router import Route, Router
from mtaq.deliver.routing.sender import is_sender_fixed, replace_sender
from mtaq.deliver.rules import DeliveryRules
from mtaq.deliver.scheduler.ready import JobResult, RulesChanged
from mtaq.deliver.signing import SigningPlanner
from mtaq.deliver.sources import SourceRotation
from mtaq.deliver.stored_body import BodyLoader, StoredPreparation
from mtaq.deliver.tls.policy import TlsPolicies
from mtaq.feedback.outgoing import OutgoingFeedback
from mtaq.feedback.tokens import mask_return_paths
from mtaq.model.errors import BadMessage, ClaimConflict, OutOfFiles, ShuttingDown, StoreError
from mtaq.model.last_call import LastCall
from mtaq.model.message import OutboxMessage
from mtaq.model.parking import Postponed
from mtaq.model.records import replace
from mtaq.protocols.mime.fold import shorten_long_lines
from mtaq.protocols.smtp.client_commands import OnContent, Transaction
from mtaq.protocols.smtp.data import has_long_line
from mtaq.rules.scopes import DeliveryPath
from mtaq.rules.types.route import DEFAULT_ROUTE, RouteRule
from mtaq.rules.types.tls import TlsLevel, TlsRuleSecurity, tls_level
from mtaq.telemetry.event_types import DELIVERY_FOLDED, DELIVERY_WAITING
from mtaq.telemetry.events import EventLog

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

_has_long_line: Final = LastCall(has_long_line)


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


class AttemptRunner:
    """Runs delivery attempts.

    Args:
        close_idle: Closes idle connections, to free their file descriptors.
    """

    def __init__(
        self,
        options: LiveOptions,
        *,
        router: Router,
        accounts: SmarthostAccounts,
        sources: SourceRotation,
        delivery_rules: DeliveryRules,
        signing_planner: SigningPlanner,
        tls: TlsPolicies,
        lookups: SlowLookupLimiter,
        feedback: OutgoingFeedback | None,
        close_idle: Callable[[], None],
        events: EventLog,
        clock: Callable[[], datetime],
        rng: random.Random,
    ) -> None:
        self._options = options
        self._router = router
        self._accounts = accounts
        self._sources = sources
        self._delivery_rules = delivery_rules
        self._signing_planner = signing_planner
        self._tls = tls
        self._lookup_limiter = lookups
        self._feedback = feedback
        self._close_idle = close_idle
        self._body_loader = BodyLoader()
        self._events = events
        self._clock = clock
        self._rng = rng
        self._shortage_logged_at: datetime | None = None

    async def run(self, attempt: DeliveryAttempt, on_content: OnContent) -> AttemptResult | Postponed:
        """Attempt delivery once, unless the message has to wait. Start over if the rules change before it is sent.

        Args:
            on_content: Called before the first byte of content is sent.

        Raises:
            BadMessage: The message is invalid.
            ClaimConflict: *on_content* stopped the attempt.
            ShuttingDown: No attempt was made.
        """
        while True:
            attempt.message, attempt.site = attempt.claimed.message, ""
            try:
                result = await self._try_routes(attempt, on_content)
            except HostFailure as failure:
                return failure.result
            except StoreError as error:
                return replace(result_from_store_error(error), site=attempt.site)
            except OutOfFiles as shortage:
                return self._postpone_for_fd_shortage(shortage, attempt.site)
            except (BadMessage, ClaimConflict, ShuttingDown):
                raise
            except Exception as bug:  # unclassified failures are transient
                self._events.bug(bug, message_id=attempt.claimed.message.message_id)
                return _INTERNAL_ERROR
            if not isinstance(result, RulesChanged):
                return result

    async def _try_routes(self, attempt: DeliveryAttempt, on_content: OnContent) -> JobResult:
        """Apply the rules that concern the message and its recipient, then try its route and the fallbacks."""
        delivery_rules, options, message = self._delivery_rules, self._options.current, attempt.message
        has_rules = bool(delivery_rules.rules.tables)  # skip rule lookups when no rules exist
        if has_rules:
            if (cancelled_result := check_cancelled(delivery_rules.rules, attempt.claimed)) is not None:
                return cancelled_result
            message = attempt.message = delivery_rules.apply_rewrites(message, options)
        sender, recipient = parse_envelope(message, options)
        domain = recipient.domain
        attempt.sender_domain = "" if sender is None else sender.domain
        if has_rules:
            if (rejection := delivery_rules.check_recipient(recipient, attempt.sender_domain, message)) is not None:
                return rejection
            pause = delivery_rules.check_pause(DeliveryPath(domain), attempt.sender_domain, message, self._clock())
            if pause is not None:
                return pause

        rules = self._router.select(message, sender, domain)
        if (best := rules[0]) is not None and best.sites and best.name != message.route:
            site = await self._lookup_limiter.run(domain, partial(self._router.find_site, domain), attempt.parked)
            if isinstance(site, Postponed):
                return site
            rules = self._router.select(message, sender, domain, site)
        transaction = build_transaction(message, sender, recipient, on_content)
        for rule in rules[:-1]:
            if rule is not None and not self._accounts.should_fail_over(rule.name, message):
                result = await self._try_route(attempt, transaction, rule)
                if not (isinstance(result, AttemptResult) and _failed_before_mail_from(result)):
                    return result
        result = await self._try_route(attempt, transaction, rules[-1])
        if len(rules) > 1 and isinstance(result, AttemptResult) and _failed_before_mail_from(result):
            return replace(result, final=False)  # an earlier route may recover
        return result

    async def _try_route(self, attempt: DeliveryAttempt, transaction: Transaction, rule: RouteRule | None) -> JobResult:
        """Try to deliver over one route; if *rule* is ``None``, use the smarthost that the message specifies."""
        message, rules, domain = attempt.message, self._delivery_rules.rules, transaction.forward_paths[0].domain
        attempt.site, attempt.route_name = "", None if rule is None else rule.name
        try:
            route: Route | Postponed | None = self._router.find_configured_route(domain, message.smarthost, rule)
            if route is None:
                find_route = partial(self._router.route, domain, None, rule)
                route = await self._lookup_limiter.run(domain, find_route, attempt.parked)
            if isinstance(route, Postponed):
                return route
            attempt.site = route.site
            transaction = await self._prepare_transaction(attempt, transaction, route, rule)
            rule_level = tls_level(rules, DeliveryPath(domain, route.site)) if rules.tables else None
            level = required_tls_level(message, route, self._options.current, rule_level)
            if self._tls.needs_lookups(route):
                find_requirement = partial(self._tls.build_requirement, transaction, route, level)
                tls_requirement = await self._lookup_limiter.run(domain, find_requirement, attempt.parked)
            else:
                tls_requirement = await self._tls.build_requirement(transaction, route, level)
            if isinstance(tls_requirement, Postponed):
                return tls_requirement
            result = await self._sources.send(attempt, transaction, route, tls_requirement)
        except HostFailure as failure:
            return replace(failure.result, site=attempt.site)
        if not isinstance(result, AttemptResult):
            return result
        if self._feedback is not None:
            return replace(result, site=attempt.site, description=mask_return_paths(result.description))
        if result.result != "accepted":
            return replace(result, site=attempt.site)
        result.site = attempt.site  # all messages that share an accepted result have the same site
        return result

    async def _prepare_transaction(
        self, attempt: DeliveryAttempt, transaction: Transaction, route: Route, rule: RouteRule | None
    ) -> Transaction:
        """Return the transaction with the route's sender, folded lines, feedback headers and a signing plan."""
        message = attempt.message
        if rule is not None and rule.replace_sender is not None:
            transaction = replace_sender(transaction, rule.replace_sender)
        if route.is_lmtp and transaction.requiretls:  # final delivery: no further hop has to honor it
            transaction = replace(transaction, requiretls=False)
        is_text_in_memory = transaction.stored is None and transaction.body != "binarymime"
        if is_text_in_memory and _has_long_line.call(transaction.content):
            transaction = await self._fold_long_lines(transaction, message)
        sender = transaction.reverse_path
        if (feedback := self._feedback) is not None:
            transaction = await feedback.prepare(
                attempt.claimed.message, transaction, keeps_sender=is_sender_fixed(route, rule), is_lmtp=route.is_lmtp
            )
        transaction = await self._signing_planner.plan(message, transaction, route.provider)
        if feedback is not None and sender is not None:
            transaction = await self._signing_planner.keep_aligned(message, transaction, sender)
        keeps_from = rule is None or rule.replace_sender is None
        if keeps_from and not route.is_lmtp and not self._signing_planner.is_trusted(attempt.claimed.message):
            domain = "" if feedback is None or is_sender_fixed(route, rule) else feedback.domain
            transaction = await self._signing_planner.keep_unaligned(attempt.claimed.message, transaction, domain)
        if transaction.stored is not None:
            fold = partial(self._fold_long_lines, message=message)
            preparation = StoredPreparation(self._body_loader, fold, transaction.prepare_for_peer)
            transaction = replace(transaction, prepare_for_peer=preparation)
        return transaction

    def _postpone_for_fd_shortage(self, shortage: OutOfFiles, site: str) -> Postponed:
        """Close idle connections and postpone the message, without counting a failure against the remote host."""
        self._close_idle()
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


def _failed_before_mail_from(result: AttemptResult) -> bool:
    """Return whether no server saw the message, so that trying another route cannot duplicate it."""
    return result.state in ("dns", "connect", "handshake", "intro", "ehlo", "starttls", "auth")
