"""Check the default route and the named routes: fallbacks, OAuth2 tokens, and a login at each smarthost."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping, Sequence

from aiosmtplib import SMTPResponseException

from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.admin.diagnostics.smtp import ProbeFailed, probe_smtp
from mtaq.config import DeliveryTimeouts, Settings
from mtaq.config.smarthost import LoginSettings, OAuth2Login, SmarthostAddress
from mtaq.deliver.attempt_result import HostFailure, PeerInfo
from mtaq.deliver.connection import OutboundConnection
from mtaq.deliver.routing.credentials import SmarthostCredentials
from mtaq.deliver.routing.oauth2 import TokenError, TokenSource
from mtaq.deliver.routing.router import Route, build_smarthost_route
from mtaq.model.times import utc_now
from mtaq.net.connect import connect_by_name, connect_to_socket
from mtaq.protocols.smtp.client_session import ClientSession
from mtaq.rules.refresh_tokens import RefreshTokenStore
from mtaq.rules.rule import Rule
from mtaq.rules.types.route import DEFAULT_ROUTE, RouteRule, default_route

ROUTE_RULE_TYPES = ("routes",)

_LMTP_TIMEOUT_S = 10.0
_IMPLICIT_TLS_TIMEOUT_S = 5.0

_MICROSOFT_OAUTH2_FIX = (
    "grant the application SMTP.SendAsApp, run New-ServicePrincipal and Add-MailboxPermission, and enable SMTP AUTH "
    "for the mailbox"
)


async def check_routes(settings: Settings, rules: Mapping[str, Sequence[Rule]]) -> AsyncIterator[Finding]:
    """Check all routes concurrently. *rules* has the rules of the types in ``ROUTE_RULE_TYPES``, if any."""
    now = utc_now()
    active_rules = [rule for name in ROUTE_RULE_TYPES for rule in rules.get(name, ()) if not rule.is_expired(now)]
    routes = [default_route(settings.deliver), *(rule for rule in active_rules if isinstance(rule, RouteRule))]
    names = {route.name for route in routes}
    for route in routes:
        if route.fallback is not None and route.fallback not in names:
            yield Finding(
                WARNING, f"route {route.name}: its fallback {route.fallback} does not exist", "mtaq route list"
            )
        if route.allow_plaintext_auth and route.password is not None:
            yield Finding(WARNING, f"route {route.name}: the password may be sent without TLS")
        if route.name != DEFAULT_ROUTE and (warning := LoginSettings.read_from(route).password_warning):
            yield Finding(WARNING, f"route {route.name}: {warning}")  # the configuration has its own warning
    checks = [asyncio.create_task(check_smarthosts(settings, route)) for route in routes if not route.direct]
    try:
        for check in checks:
            for finding in await check:
                yield finding
    finally:
        for check in checks:
            check.cancel()


async def check_smarthosts(settings: Settings, rule: RouteRule) -> list[Finding]:
    """Connect and authenticate to each host of a route, with the TLS requirements that delivery uses."""
    route = build_smarthost_route(rule)
    if route.is_lmtp:
        return [await _check_lmtp_server(rule, route)]
    credentials = route.credentials
    if isinstance(credentials, OAuth2Login):
        store = RefreshTokenStore(settings.database_address)  # this request may rotate the token too
        try:
            token = await TokenSource(credentials, now=time.monotonic, on_change=lambda error: None, store=store).get()
        except TokenError as error:
            return [Finding(ERROR, f"route {rule.name}: {error}", _suggest_settings_fix(rule, "smarthost-oauth2-*"))]
        credentials = SmarthostCredentials(credentials.user, token, is_token=True)
    return await asyncio.gather(*(_check_host(settings, rule, address, credentials) for address in rule.addresses))


async def _check_lmtp_server(rule: RouteRule, route: Route) -> Finding:
    label, timeouts = f"route {rule.name}: LMTP server {rule.lmtp}", DeliveryTimeouts()
    try:
        async with asyncio.timeout(_LMTP_TIMEOUT_S):
            path = route.socket_path
            stream = await (connect_to_socket(path) if path else connect_by_name(route.hosts[0].name, route.port))
            session = ClientSession("localhost", is_lmtp=True)
            connection = OutboundConnection(stream, session, timeouts, PeerInfo(route.site))
            try:
                await connection.greet(asyncio.get_running_loop().time() + _LMTP_TIMEOUT_S)
            finally:
                await connection.close()
    except (OSError, HostFailure) as error:
        return Finding(ERROR, f"{label}: {str(error) or 'timed out'}", _suggest_settings_fix(rule, ""))
    return Finding(OK, f"{label}: LHLO succeeded")


async def _check_host(
    settings: Settings, rule: RouteRule, address: SmarthostAddress, credentials: SmarthostCredentials | None
) -> Finding:
    security = rule.tls_level or settings.deliver.delivery_security
    if credentials is not None and credentials.is_token:
        security = "verified"
    elif credentials is not None and security != "verified" and not rule.allow_plaintext_auth:
        security = "required"
    label = f"smarthost {address.host}, port {address.port}"
    if rule.name != DEFAULT_ROUTE:
        label = f"route {rule.name}: {label}"
    try:
        summary = await probe_smtp(
            settings,
            address.host,
            address.port or 25,
            implicit_tls=address.port in settings.deliver.delivery_secure_port,
            security=security,
            credentials=credentials,
            allow_plaintext_auth=rule.allow_plaintext_auth,
        )
    except ProbeFailed as failure:
        text = f"{label}: {failure}"
        if failure.step == "AUTH":
            return Finding(ERROR, text, f"{_suggest_login_fix(rule)}; then retry deferred mail: mtaq flush --all")
        if failure.step == "STARTTLS" and security == "opportunistic":
            return Finding(WARNING, f"{text}; mail will be sent unencrypted")
        if failure.step == "connection" and await _expects_implicit_tls(settings, address, failure):
            ports = ",".join(map(str, (*settings.deliver.delivery_secure_port, address.port or 25)))
            return Finding(ERROR, f"{label}: the server expects implicit TLS", f"set delivery-secure-port: {ports}")
        return Finding(ERROR, text, _suggest_settings_fix(rule, "smarthost, smarthost-port and smarthost-security"))
    return Finding(OK, f"{label}: {summary}")


async def _expects_implicit_tls(settings: Settings, address: SmarthostAddress, failure: ProbeFailed) -> bool:
    """Return whether a server that sent no greeting sends one over TLS. No credentials are used."""
    has_replied = isinstance(failure.__cause__, SMTPResponseException)
    if has_replied or address.port in settings.deliver.delivery_secure_port:
        return False
    try:
        async with asyncio.timeout(_IMPLICIT_TLS_TIMEOUT_S):
            await probe_smtp(
                settings, address.host, address.port or 25, implicit_tls=True, security="required", credentials=None
            )
    except (ProbeFailed, TimeoutError):
        return False
    return True


def _suggest_login_fix(rule: RouteRule) -> str:
    if rule.password is None:
        if rule.provider == "microsoft365":
            return _MICROSOFT_OAUTH2_FIX
        return _suggest_settings_fix(rule, "smarthost-username and smarthost-oauth2-*")
    fix = _suggest_settings_fix(rule, "smarthost-username and smarthost-password")
    if rule.provider == "microsoft365":
        return f"{fix}; if the tenant has disabled password authentication, use OAuth2"
    return fix


def _suggest_settings_fix(rule: RouteRule, keys: str) -> str:
    return f"check {keys}" if rule.name == DEFAULT_ROUTE else f"check the route: mtaq route show {rule.name}"
