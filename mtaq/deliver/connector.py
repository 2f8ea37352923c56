"""Connect to a site, trying its MX addresses in order until one accepts EHLO and meets the TLS policy.

The next address is tried after a connection failure, a missing greeting, a rejection up to EHLO, or a TLS policy
failure. No further addresses are tried after two rejections, or after one that concerns our IP, except that every
smarthost in a list is tried. If the policy allows it, a failed handshake is retried on a new connection with weaker
security (RFC 7435 §3). Passwords are sent in plaintext only if the route allows it. Handshakes are recorded as
``TlsSession``.

The caller charges the first connection to the rate limit; further ones are charged here. If all addresses fail, a
transient failure takes precedence, because an unreachable host might still accept the mail.

A source IP with a proxy connects only through that proxy. A failure may then be the proxy's fault, so it never marks an
address offline, and another source IP is tried.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial

from mtaq.deliver.attempt_result import AttemptResult, HostFailure, PeerInfo, result_from_reply
from mtaq.deliver.category import is_site_wide_rejection
from mtaq.deliver.connection import OutboundConnection, UntrustedCertificate
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.routing.accounts import SmarthostAccounts, is_login_rejected
from mtaq.deliver.routing.credentials import SmarthostCredentials
from mtaq.deliver.routing.offline import OfflineAddresses
from mtaq.deliver.routing.router import NetworkContext, Route, Router, Target
from mtaq.deliver.tls.policy import TlsCheck, TlsPlan, TlsPolicies, TlsPolicyViolation, TlsRequirement
from mtaq.deliver.tls.session import TlsProblem, TlsSession, classify_handshake_error, count_session
from mtaq.model.errors import OutOfFiles, SourceUnusable, is_out_of_files
from mtaq.model.ip import is_ip
from mtaq.net.connect import TcpStream, connect, connect_to_socket
from mtaq.net.socks import ProxyUnavailable, connect_through_proxy
from mtaq.protocols.smtp.client_commands import NO_REQUIRETLS
from mtaq.protocols.smtp.client_session import ClientSession
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.types.source import find_proxy
from mtaq.telemetry.transcript import NOTE, Chunk

#: How often to recheck while waiting for the connection rate limit.
RATE_LIMIT_POLL_S = 1.0
#: Stop trying a site's hosts after this many rejections; more connections only prolong a block.
MAX_REJECTIONS = 2

_STARTTLS_NOT_OFFERED = TlsProblem("starttls-not-supported", "the server does not offer STARTTLS")


@dataclass(slots=True)
class _ConnectionBudget:
    """The connection rate limit of one attempt. The caller has already counted the first connection."""

    try_acquire: Callable[[], float]
    used: int = 0


@dataclass(frozen=True, slots=True)
class _Candidate:
    """An MX address to try, with its connection parameters."""

    target: Target
    source: str | None
    tls_plan: TlsPlan
    deadline: float
    budget: _ConnectionBudget
    implicit_tls: bool
    transcript: list[Chunk]


class Connector:
    """Opens outbound SMTP connections."""

    def __init__(
        self,
        options: LiveOptions,
        *,
        router: Router,
        accounts: SmarthostAccounts,
        network: NetworkContext,
        ehlo_name: Callable[[str | None], str],
        now: Callable[[], float],
        offline: OfflineAddresses,
        tls: TlsPolicies,
        rules: LiveRules,
    ) -> None:
        self.options = options
        self._rules = rules
        self._router = router
        self._accounts = accounts
        self._network = network
        self._ehlo_name = ehlo_name
        self._now = now
        self._offline_addresses = offline
        self._tls = tls

    async def open(
        self, route: Route, source: str | None, tls: TlsRequirement, try_acquire: Callable[[], float] = lambda: 0.0
    ) -> OutboundConnection | AttemptResult:
        """Return a connection that is ready for a transaction, or the failure if no host is usable now.

        The failure has ``try_next_source`` if no host is reachable from *source*.

        Args:
            source: The source IP, or ``None`` to let the kernel choose.
            try_acquire: Rate-limits connections after the first. Returns 0 to proceed, the seconds to wait, or ``inf``
                to give up.

        Raises:
            OutOfFiles: No file descriptor is available for a connection or lookup.
        """
        if source is not None and not is_ip(source):
            return _make_bind_failure_result(f"{source} is not an IP address")
        try:
            targets = await self._router.resolve_targets(route)
        except HostFailure as failure:
            return failure.result
        usable_targets = [
            target for target in targets if source is None or _get_ip_version(target.address) == _get_ip_version(source)
        ]
        if not usable_targets:
            return _make_wrong_family_result(route, source)
        is_proxied = find_proxy(self._rules, source) is not None
        if not is_proxied:
            usable_targets = self._offline_addresses.filter_online(usable_targets, source)
        if not usable_targets:
            return _make_all_offline_result(route)
        deadline = self._now() + self.options.current.delivery_attempt_timeout
        failures: list[AttemptResult] = []
        sessions: list[TlsSession] = []
        transcript: list[Chunk] = []
        budget = _ConnectionBudget(try_acquire)
        rejection_counts: Counter[tuple[str, int] | None] = Counter()
        for target in usable_targets:
            server = (target.host, target.port) if route.is_smarthost else None  # a site's MX hosts count as one
            if rejection_counts[server] >= MAX_REJECTIONS:
                continue
            try:
                connection = await self._open_target(target, source, tls, route, deadline, sessions, budget, transcript)
            except HostFailure as failure:
                failures.append(failure.result)
                if _is_unreachable(failure.result) and not is_proxied:
                    self._offline_addresses.record_failure(source, target, failure.result.description)
                should_skip_server = is_site_wide_rejection(failure.result) or is_login_rejected(failure.result)
                rejection_counts[server] += (
                    MAX_REJECTIONS if should_skip_server else _is_session_rejection(failure.result)
                )
                if failure.result.try_next_source or self._now() >= deadline:
                    break
            else:
                connection.set_tls_sessions(tuple(sessions))
                return connection
        result = _select_failure(failures)
        if is_proxied and _is_unreachable(result):
            result = replace(result, try_next_source=True)
        return _attach_tls_sessions(sessions, result)

    async def _open_target(
        self,
        target: Target,
        source: str | None,
        tls: TlsRequirement,
        route: Route,
        deadline: float,
        sessions: list[TlsSession],
        budget: _ConnectionBudget,
        transcript: list[Chunk],
    ) -> OutboundConnection:
        """Resolve the TLS policy for one address, then connect, start TLS and authenticate."""
        try:
            tls_plan = await self._tls.build_plan(tls, target)
        except TlsPolicyViolation as rejection:
            sessions.append(rejection.session)
            raise
        implicit_tls = target.port in self.options.current.delivery_secure_port
        if implicit_tls:  # no plaintext fallback on an implicit TLS port
            tls_plan = replace(
                tls_plan, checks=tls_plan.checks or (TlsCheck(server_name=target.host),), allow_plaintext=False
            )
        candidate = _Candidate(target, source, tls_plan, deadline, budget, implicit_tls, transcript)
        open_session = partial(self._open_session, candidate, tls, route, sessions)
        credentials = await self._accounts.get_credentials(route, target)
        if credentials is not None and credentials.is_token:
            try:
                return await open_session(credentials, will_refresh=True)
            except HostFailure as failure:
                if not is_login_rejected(failure.result):
                    raise
            credentials = await self._accounts.get_credentials(route, target, rejected=credentials)
        return await open_session(credentials, will_refresh=False)

    async def _open_session(
        self,
        candidate: _Candidate,
        tls: TlsRequirement,
        route: Route,
        sessions: list[TlsSession],
        credentials: SmarthostCredentials | None,
        *,
        will_refresh: bool,
    ) -> OutboundConnection:
        """Connect, start TLS and authenticate; see ``SmarthostAccounts.log_in`` for *will_refresh*."""
        connection = await self._connect_with_tls(candidate, sessions)
        async with _close_on_failure(connection):
            if tls.requiretls and not connection.offers_requiretls:
                raise HostFailure(_make_requiretls_unsupported_result(connection.peer_info))
            if credentials is not None:
                if not connection.is_secure and not route.allow_plaintext_auth:
                    raise HostFailure(_make_tls_unavailable_result(candidate))
                authenticate = partial(connection.authenticate, credentials, candidate.deadline)
                await self._accounts.log_in(route, candidate.target, authenticate, will_refresh=will_refresh)
        return connection

    async def _connect_with_tls(self, candidate: _Candidate, sessions: list[TlsSession]) -> OutboundConnection:
        """Try each TLS verification level that the policy allows, reconnecting after a failed handshake."""
        failure: HostFailure | None = None
        for check in candidate.tls_plan.checks:
            connection = await self._connect(candidate)
            try:
                async with _close_on_failure(connection):
                    tls_started = await self._start_tls(connection, check, candidate)
            except HostFailure as error:
                if error.result.code is not None:
                    if failure is None and connection.is_secure:
                        sessions.append(_record_tls_session(candidate, connection, None))
                    raise
                # TLS 1.3 servers send alerts after the handshake, so a connection lost at EHLO is a TLS failure too.
                if failure is None:
                    sessions.append(_record_tls_session(candidate, connection, _describe_tls_failure(error)))
                failure = HostFailure(_classify_tls_failure(error, candidate))
            else:
                if failure is None:
                    sessions.append(
                        _record_tls_session(candidate, connection, None if tls_started else _STARTTLS_NOT_OFFERED)
                    )
                if tls_started or candidate.tls_plan.allow_plaintext:
                    return connection
                await connection.close()
                raise HostFailure(_make_tls_unavailable_result(candidate))
        if failure is None or candidate.tls_plan.allow_plaintext:
            return await self._connect(candidate)
        raise failure

    async def _start_tls(self, connection: OutboundConnection, check: TlsCheck, candidate: _Candidate) -> bool:
        """Start TLS; return false if the server does not offer it."""
        network = self._network
        context = network.verified_tls if check.verify_pki else network.unverified_tls
        if candidate.implicit_tls:
            await connection.handshake(context, check, candidate.deadline, now=self._tls.clock())
            await connection.greet(candidate.deadline)
            self._offline_addresses.record_success(candidate.source, candidate.target)
            return True
        if not connection.offers_tls:
            return False
        return await connection.start_tls(context, check, candidate.deadline, now=self._tls.clock())

    async def _connect(self, candidate: _Candidate) -> OutboundConnection:
        """Wait for the rate limit, connect, and exchange greetings unless the port uses implicit TLS."""
        target, source = candidate.target, candidate.source
        candidate.budget.used += 1
        while candidate.budget.used > 1 and (wait_s := candidate.budget.try_acquire()) > 0:
            if self._now() + wait_s >= candidate.deadline:
                raise HostFailure(_make_rate_limit_timeout_result(target))
            await asyncio.sleep(min(wait_s, RATE_LIMIT_POLL_S))
        peer_info = PeerInfo(
            host=target.host,
            source=source,
            destination=None if target.is_socket else target.address,
            tls_policy=candidate.tls_plan.label,
            transcript=candidate.transcript,
        )
        timeouts = self.options.current.delivery_timeouts
        try:
            stream = await self._open_stream(target, source, min(candidate.deadline - self._now(), timeouts.connect))
        except ProxyUnavailable as error:
            raise HostFailure(_make_proxy_failure_result(source, error)) from error
        except SourceUnusable as error:
            raise HostFailure(_make_bind_failure_result(str(error))) from error
        except OSError as error:
            if is_out_of_files(error):
                raise OutOfFiles(f"cannot connect to {target.host}: {error.strerror}") from error
            result = _connect_failure_result(error, target, peer_info)
            candidate.transcript.append((self._now(), NOTE, result.description))
            raise HostFailure(result) from error
        endpoints = f"{target.host} [{stream.remote_ip}]:{target.port} from {stream.local_ip}"
        candidate.transcript.append(
            (self._now(), NOTE, f"connected to {target.address if target.is_socket else endpoints}")
        )
        session = ClientSession(self._ehlo_name(stream.local_ip or source), is_lmtp=target.is_lmtp)
        connection = OutboundConnection(stream, session, timeouts, peer_info, candidate.transcript)
        if not candidate.implicit_tls:
            async with _close_on_failure(connection):
                await connection.greet(candidate.deadline)
            self._offline_addresses.record_success(source, target)
        return connection

    async def _open_stream(self, target: Target, source: str | None, timeout_s: float) -> TcpStream:
        if source is not None and (proxy := find_proxy(self._rules, source)) is not None:
            return await connect_through_proxy(
                proxy, target.address, target.port, public_ip=source, timeout_s=timeout_s
            )
        async with asyncio.timeout(timeout_s):
            if target.is_socket:
                return await connect_to_socket(target.address)
            return await connect(target.address, target.port, source=source)


@asynccontextmanager
async def _close_on_failure(connection: OutboundConnection) -> AsyncIterator[None]:
    """Close the connection with QUIT on ``HostFailure``, and abort it on any other exception."""
    try:
        yield
    except HostFailure:
        await connection.close()
        raise
    except BaseException:
        connection.abort()
        raise


def _record_tls_session(
    candidate: _Candidate, connection: OutboundConnection, problem: TlsProblem | None
) -> TlsSession:
    peer_info, tls_plan = connection.peer_info, candidate.tls_plan
    problem = problem or tls_plan.policy_problem
    return count_session(
        tls_plan.label,
        TlsSession(
            applied_policy=tls_plan.applied_policy,
            mx_host=peer_info.host,
            mx_helo=peer_info.mta or "",
            remote_ip=peer_info.destination or "",
            local_ip=peer_info.source or "",
            failure=problem.result_type if problem is not None else None,
            reason=problem.text if problem is not None else "",
        ),
    )


def _describe_tls_failure(failure: HostFailure) -> TlsProblem:
    """Describe a failed handshake for TLS-RPT."""
    if isinstance(failure, UntrustedCertificate):
        return failure.problem
    return TlsProblem(classify_handshake_error(failure.__cause__), failure.result.description)


def _classify_tls_failure(failure: HostFailure, candidate: _Candidate) -> AttemptResult:
    """Make a verification failure permanent if the policy requires it; handshake errors stay transient."""
    is_untrusted = isinstance(failure, UntrustedCertificate) or isinstance(
        failure.__cause__, ssl.SSLCertVerificationError
    )
    return _make_permanent(failure.result) if is_untrusted and candidate.tls_plan.final else failure.result


def _make_permanent(result: AttemptResult) -> AttemptResult:
    return replace(result, code=550, status="5.7.10", final=True)


def _attach_tls_sessions(sessions: list[TlsSession], result: AttemptResult) -> AttemptResult:
    """Return the attempt result with the records of the preceding TLS handshakes attached."""
    if not sessions:
        return result
    peer = result.peer or PeerInfo(host=sessions[-1].mx_host)
    return replace(result, peer=peer._replace(sessions=tuple(sessions)))


def _get_ip_version(ip: str) -> int:
    return 6 if ":" in ip else 4


def _is_session_rejection(result: AttemptResult) -> bool:
    """Return whether the server rejected the session rather than a message."""
    return result.state in ("intro", "ehlo", "auth") and result.code is not None


def _select_failure(failures: Sequence[AttemptResult]) -> AttemptResult:
    """Return the last transient failure, preferring one with a server reply; otherwise the last failure."""
    transient_failures = [result for result in reversed(failures) if not result.final]
    return next(
        filter(_is_session_rejection, transient_failures), transient_failures[0] if transient_failures else failures[-1]
    )


def _is_unreachable(result: AttemptResult) -> bool:
    """Return whether the connection failed or no greeting arrived."""
    return (
        result.state in ("connect", "intro") and result.code is None and result.result in ("error", "timeout", "lost")
    )


def _make_all_offline_result(route: Route) -> AttemptResult:
    text = f"all MX hosts of {route.site} are temporarily marked offline after repeated connection failures"
    return AttemptResult(state="connect", result="error", status="4.4.1", description=text)


def _connect_failure_result(error: OSError, target: Target, peer_info: PeerInfo) -> AttemptResult:
    timed_out = isinstance(error, TimeoutError)
    text = f"no connection to {target.host} [{target.address}]"
    return AttemptResult(
        state="connect",
        result="timeout" if timed_out else "error",
        status="4.4.1",
        description=f"{text} in time" if timed_out else f"{text}: {error.strerror or error}",
        peer=peer_info,
    )


def _make_rate_limit_timeout_result(target: Target) -> AttemptResult:
    text = f"timed out waiting for the connection rate limit to allow {target.host} [{target.address}]"
    return AttemptResult(state="process", result="timeout", status="4.4.5", description=text)


def _make_tls_unavailable_result(candidate: _Candidate) -> AttemptResult:
    text = f"TLS is required, but {candidate.target.host} does not offer it"
    peer = PeerInfo(
        host=candidate.target.host,
        destination=candidate.target.address,
        tls_policy=candidate.tls_plan.label,
        transcript=candidate.transcript,
    )
    result = AttemptResult(state="starttls", result="error", status="4.7.4", description=text, peer=peer)
    return _make_permanent(result) if candidate.tls_plan.final else result


def _make_requiretls_unsupported_result(peer_info: PeerInfo) -> AttemptResult:
    """Return the failure for a host without REQUIRETLS; the next host may support it (RFC 8689 §4.2.1)."""
    return replace(result_from_reply("mailfrom", NO_REQUIRETLS, peer_info), is_local=True)


def _make_bind_failure_result(description: str) -> AttemptResult:
    return AttemptResult(
        state="bind", result="error", status="5.3.5", description=description, final=True, try_next_source=True
    )


def _make_proxy_failure_result(source: str | None, error: ProxyUnavailable) -> AttemptResult:
    text = f"the proxy for source IP {source} is unavailable: {error}"
    return AttemptResult(state="bind", result="error", status="4.3.5", description=text, try_next_source=True)


def _make_wrong_family_result(route: Route, source: str | None) -> AttemptResult:
    text = f"no MX host of {route.site} has an address in the same family (IPv4 or IPv6) as source IP {source}"
    return AttemptResult(state="connect", result="error", status="4.4.4", description=text, try_next_source=True)


def is_source_unusable(result: AttemptResult) -> bool:
    """Return whether the source IP could not be bound, or the destination has no address of its family."""
    return (result.state, result.status) in (("bind", "5.3.5"), ("connect", "4.4.4"))


def is_proxy_failure(result: AttemptResult) -> bool:
    """Return whether a connection failed because the source IP's proxy is unavailable."""
    return (result.state, result.status) == ("bind", "4.3.5")
