"""Protect smarthost accounts: supply their credentials, and stop trying when the provider rejects the account.

Providers lock an account after repeated failed logins. A process therefore tries unproven credentials on one connection
at a time, and remembers a rejection per host until the next probe is due. If no host accepts the login, an automatic
``Pause`` holds the route's mail in all processes. The login is tried again when the pause expires; changing the route
or restarting lifts the pause early. An exhausted quota and a recognised account error pause it too. Any other
rejection affects only the message that got it, however often it is repeated.
"""

from __future__ import annotations

import asyncio
import re
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import partial

from mtaq.config.providers import load_smarthost_providers
from mtaq.config.smarthost import OAuth2Login
from mtaq.deliver.attempt_result import AttemptResult, HostFailure
from mtaq.deliver.category import blames_sender, is_account_blocked, is_account_problem, strip_addresses
from mtaq.deliver.routing.credentials import SmarthostCredentials
from mtaq.deliver.routing.oauth2 import TokenError, TokenSource
from mtaq.deliver.routing.router import Route, Router, Target, build_smarthost_route
from mtaq.deliver.senders import is_trusted
from mtaq.limits.counters import uptime_s
from mtaq.limits.lru import lru_put
from mtaq.model.message import OutboxMessage
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.rules.refresh_tokens import RefreshTokenStore
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.scopes import DeliveryPath, Scope
from mtaq.rules.types.flood import find_flood_pattern
from mtaq.rules.types.pause import Pause
from mtaq.rules.types.response import find_response_pattern
from mtaq.rules.types.route import DEFAULT_ROUTE, RouteRule
from mtaq.rules.values import expiry_after, parse_reason
from mtaq.telemetry.event_types import (
    DELIVERY_PLAINTEXT_AUTH,
    DELIVERY_ROUTE_PAUSED,
    DELIVERY_TOKEN_FAILED,
    DELIVERY_TOKEN_RESTORED,
    DELIVERY_TOKEN_UNSAVED,
)
from mtaq.telemetry.events import EventLog

#: The time between probes. Both are shortened to the first retry interval, so that a retry really connects. The
#: shorter one is for failures that do not lock accounts: rejected tokens and temporary (4xx) rejections.
PROBE_INTERVAL_S, SHORT_PROBE_INTERVAL_S = 600.0, 60.0
#: Maximum logins remembered. Messages can bring their own, and evicted ones are simply retried.
MAX_LOGINS = 10_000
#: With more senders paused than this, further ones are only deferred.
MAX_PAUSED_SENDERS = 50
#: The status of a result for credentials that the token endpoint rejected (RFC 4954 §6).
_INVALID_CREDENTIALS = "4.7.8"

_LoginKey = tuple[str, int, SmarthostCredentials | OAuth2Login | None]


@dataclass(slots=True)
class _LoginState:
    """This process's authentication state for one set of credentials at one smarthost."""

    route: str
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    is_proven: bool = False
    rejection: AttemptResult | None = None
    rejected_at: datetime | None = None


class SmarthostAccounts:
    """The state of the smarthost accounts in one process.

    Attributes:
        blocked_senders: By route name, the last sender that got an account error since the route accepted a message.
    """

    def __init__(
        self, router: Router, rules: LiveRules, events: EventLog, token_store: RefreshTokenStore | None
    ) -> None:
        self._router = router
        self._token_store = token_store
        self._rules = rules
        self._events = events
        self._login_states: OrderedDict[_LoginKey, _LoginState] = OrderedDict()
        self._token_sources: dict[OAuth2Login, TokenSource] = {}
        self._routes: dict[str, RouteRule] = {}
        self._paused_routes: set[str] = set()
        self.blocked_senders: dict[str, str] = {}
        rules.on_change(lambda rule_types: self.refresh())
        self.refresh()

    # Logins.

    async def get_credentials(
        self, route: Route, target: Target, *, rejected: SmarthostCredentials | None = None
    ) -> SmarthostCredentials | None:
        """Return the credentials to send to *target*, if the route has any.

        Args:
            rejected: An access token that must be refreshed.

        Raises:
            HostFailure: The host rejected this login recently, or no access token is available.
        """
        credentials = route.credentials
        if credentials is None:
            return None
        self._raise_recent_rejection(route, self._get_state(route, target))
        if isinstance(credentials, SmarthostCredentials):
            return credentials
        if credentials not in self._token_sources:
            self._token_sources[credentials] = TokenSource(
                credentials,
                now=uptime_s,
                on_change=partial(self._log_token_status, route.name),
                store=self._token_store,
                on_unsaved=lambda reason: self._events.write(DELIVERY_TOKEN_UNSAVED, route=route.name, reason=reason),
            )
        try:
            token = await self._token_sources[credentials].get(rejected=None if rejected is None else rejected.password)
        except TokenError as error:
            status = _INVALID_CREDENTIALS if error.is_rejection else "4.7.0"
            raise HostFailure(
                AttemptResult(state="auth", result="error", status=status, description=str(error))
            ) from None
        return SmarthostCredentials(credentials.user, token, is_token=True)

    async def log_in(
        self, route: Route, target: Target, authenticate: Callable[[], Awaitable[None]], *, will_refresh: bool
    ) -> None:
        """Log in by calling *authenticate*, unless the same login is rejected on another connection first.

        Args:
            will_refresh: Whether the caller will retry with a new token, in which case a rejection is not recorded.

        Raises:
            HostFailure: The login failed.
        """
        state = self._get_state(route, target)
        async with asyncio.Lock() if state.is_proven else state.lock:
            self._raise_recent_rejection(route, state)
            try:
                await authenticate()
            except HostFailure as failure:
                if is_login_rejected(failure.result) and not will_refresh:
                    peer = failure.result.peer
                    state.rejection = replace(failure.result, peer=peer and peer._replace(sessions=(), transcript=()))
                    state.is_proven, state.rejected_at = False, self._rules.now()
                raise
            state.is_proven, state.rejection = True, None

    def _get_state(self, route: Route, target: Target) -> _LoginState:
        key = (target.host, target.port, route.credentials)
        state = self._login_states.get(key) or _LoginState(route.name)
        lru_put(self._login_states, key, state, max_size=MAX_LOGINS)
        return state

    def _raise_recent_rejection(self, route: Route, state: _LoginState) -> None:
        if state.rejection is not None and state.rejected_at is not None:
            interval = timedelta(seconds=self._probe_interval_s(route, state.rejection))
            if state.rejected_at <= self._rules.now() < state.rejected_at + interval:
                raise HostFailure(state.rejection)

    def _probe_interval_s(self, route: Route, result: AttemptResult) -> float:
        uses_short_interval = result.state == "auth" and (
            isinstance(route.credentials, OAuth2Login) or (result.code or 0) < 500
        )
        return min(
            SHORT_PROBE_INTERVAL_S if uses_short_interval else PROBE_INTERVAL_S,
            self._router.options.current.retry_interval[0],
        )

    def _log_token_status(self, route: str, error: TokenError | None) -> None:
        if error is None:
            self._events.write(DELIVERY_TOKEN_RESTORED, route=route)
        else:
            self._events.write(DELIVERY_TOKEN_FAILED, route=route, reason=str(error))

    # Pauses.

    def handle_failure(
        self, route: Route, path: DeliveryPath, message: OutboxMessage, transaction: Transaction, result: AttemptResult
    ) -> AttemptResult:
        """Return a smarthost's *result*, made transient if it concerns the account, and pause the route if needed."""
        transient_result = replace(result, final=False)
        if is_login_rejected(result):
            self._pause_route(route, "the login was rejected", result)
        elif _is_quota_reply(route, result):
            code, status, text = result.code, result.status, result.description
            if not find_flood_pattern(self._rules, path, code=code, status=status, text=text):  # it takes precedence
                self._pause_route(route, "the sending quota is exhausted", result)
            return transient_result
        elif route.name and result.final and is_account_blocked(result):
            self._handle_account_error(route, path, message, str(transaction.reverse_path or ""), result)
        return transient_result if result.final and is_account_problem(result) else result

    def _handle_account_error(
        self, route: Route, path: DeliveryPath, message: OutboxMessage, sent_as: str, result: AttemptResult
    ) -> None:
        """Pause the sender, since other senders may still work, or the route if another sender has just failed too."""
        pattern = find_response_pattern(
            self._rules, path, code=result.code, status=result.status, text=result.description, state=result.state,
            tags=message.tags,
        )  # fmt: skip
        if pattern is not None and pattern.action is not None:
            return
        sender, affects_all_senders = message.envelope.lower(), False
        # An outsider can choose any number of senders that the account may not use.
        if is_trusted(message.properties) and not blames_sender(result, sent_as):
            affects_all_senders = self.blocked_senders.get(route.name, sender) != sender
            self.blocked_senders[route.name] = sender
        self._pause_route(route, "the account was rejected", result, None if affects_all_senders else sender)

    def _pause_route(self, route: Route, cause: str, result: AttemptResult, sender: str | None = None) -> None:
        rule = self._routes.get(route.name)
        if rule is None or rule.direct or build_smarthost_route(rule) != route:
            return  # it has changed since the attempt began
        if self.is_paused(route.name, sender):
            return
        if sender is not None and len(list(self._rules.filter_active(self._list_route_pauses()))) >= MAX_PAUSED_SENDERS:
            return
        now = self._rules.now()
        reply = (result.code, result.status, result.description) if result.code else (result.description,)
        label = route.name if sender is None else f"{route.name}, sender {sender or '<>'}"
        pause = Pause(
            scope=Scope(site=route.site),
            route=route.name,
            sender=sender,
            reason=parse_reason(f"route {label}: {cause}: {' '.join(str(part) for part in reply if part)}"),
            expires_at=expiry_after(now, self._probe_interval_s(route, result)),
            automatic=True,
            created_at=now,
        )
        if self._rules.add(pause):
            self._paused_routes.add(route.name)
            self._events.write(
                DELIVERY_ROUTE_PAUSED,
                route=route.name,
                site=route.site,
                reason=pause.reason,
                next_attempt_at=pause.expires_at,
            )

    def is_paused(self, name: str, sender: str | None = None) -> bool:
        """Return whether mtaq, rather than an operator, paused the named route for all senders or for *sender*."""
        return name in self._paused_routes and any(
            pause.route == name and pause.sender in (None, sender)
            for pause in self._rules.filter_active(self._list_route_pauses())
        )

    def should_fail_over(self, name: str, message: OutboxMessage) -> bool:
        """Return whether *message* should skip the named route and use its fallback.

        Only an automatic pause causes failover. If an operator paused the route, its mail waits instead.
        """
        return self.is_paused(name, message.envelope.lower()) and not any(
            isinstance(pause, Pause) and pause.route == name and not pause.automatic
            for pause in self._rules.filter_active(self._rules.list_rules("pauses"))
        )

    def _list_route_pauses(self) -> list[Pause]:
        pauses = self._rules.list_rules("pauses")
        return [pause for pause in pauses if isinstance(pause, Pause) and pause.automatic and pause.route is not None]

    def refresh(self) -> None:
        """Lift the pauses of changed routes, and forget the rejected logins of routes that are no longer paused."""
        routes = {rule.id: rule for rule in self._rules.list_rules("routes") if isinstance(rule, RouteRule)}
        routes[DEFAULT_ROUTE] = self._router.default_rule
        changed_routes = {name for name in {*routes, *self._routes} if routes.get(name) != self._routes.get(name)}
        self._routes = routes
        for name in changed_routes:
            self.blocked_senders.pop(name, None)
        for name in sorted(changed_routes & routes.keys() - {DEFAULT_ROUTE}):  # the configuration has its own warning
            if routes[name].allow_plaintext_auth:
                self._events.write(DELIVERY_PLAINTEXT_AUTH, route=name)
        for pause in self._list_route_pauses():
            if pause.route in changed_routes:
                self._rules.remove(pause)
        previously_paused, self._paused_routes = (
            self._paused_routes,
            {str(pause.route) for pause in self._list_route_pauses()},
        )
        if resumed_routes := changed_routes | (previously_paused - self._paused_routes):
            for state in self._login_states.values():
                if state.route in resumed_routes:
                    state.rejection = None
        if changed_routes:
            credentials_in_use = {
                build_smarthost_route(rule).credentials for rule in routes.values() if not rule.direct
            }
            self._token_sources = {
                credentials: source
                for credentials, source in self._token_sources.items()
                if credentials in credentials_in_use
            }


def is_login_rejected(result: AttemptResult) -> bool:
    """Return whether the smarthost or the token endpoint rejected the credentials, rather than being busy or down."""
    if result.state != "auth":
        return False
    if result.code is None:
        return result.status == _INVALID_CREDENTIALS
    return result.code >= 500 or result.code == 454 or result.status == "4.7.12"  # RFC 4954 §6


def _is_quota_reply(route: Route, result: AttemptResult) -> bool:
    if route.provider is None or not result.has_remote_reply:
        return False
    provider = load_smarthost_providers()[route.provider]
    if result.status is not None and result.status == provider.quota_status:
        return True
    return re.search(provider.quota_reply, strip_addresses(result), re.IGNORECASE) is not None
