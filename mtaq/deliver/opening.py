"""Connect to a site, trying its MX addresses in order until one accepts EHLO and meets the TLS policy.

The next address is tried after a connection failure, a missing greeting, a rejection up to EHLO, or a TLS policy
failure. The search stops after two rejections, or one that concerns our IP. If the policy allows it, a failed handshake
is retried on a new connection with weaker security (RFC 7435 §3), but passwords are never sent in plaintext. Handshakes
are recorded as ``TlsSession``.

The caller charges the first connection to the rate limit; further ones are charged here. If all addresses fail, a
transient failure takes precedence, because an unreachable host might still accept the mail.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace

from mtaq.config import DeliverOptions
from mtaq.deliver.category import is_sites_word
from mtaq.deliver.connection import Connection, Distrusted
from mtaq.deliver.ending import Ending, HostFailure, PeerFacts, answered
from mtaq.deliver.offline import OfflineAddresses
from mtaq.deliver.route import Login, Route, Router, Surroundings, Target, is_ip
from mtaq.deliver.tls_policy import Check, Demand, Refused, Terms, TlsPolicies
from mtaq.deliver.tls_session import Objection, TlsSession, counted, kind_of
from mtaq.model.errors import OutOfFiles, SourceUnusable, is_out_of_files
from mtaq.net.connect import connect
from mtaq.smtp.client_commands import NO_REQUIRETLS
from mtaq.smtp.client_session import ClientSession
from mtaq.telemetry.dialogue import NOTE, Piece

#: How often to recheck while waiting for the connection rate limit.
LOOK_S = 1.0
#: Stop trying a site's hosts after this many rejections; more connections only prolong a block.
MOST_REFUSALS = 2

_NOT_OFFERED = Objection("starttls-not-supported", "the server does not offer STARTTLS")


@dataclass(slots=True)
class _Turns:
    """Connection rate limit state; the caller has already paid for the first connection."""

    take: Callable[[], float]
    used: int = 0


@dataclass(frozen=True, slots=True)
class _Way:
    """An MX address to try, with its connection parameters."""

    target: Target
    source: str | None
    terms: Terms
    deadline: float
    turns: _Turns
    is_secure: bool
    said: list[Piece]


class Opener:
    """Opens outbound SMTP connections.

    Attributes:
        options: May be replaced at any time.
    """

    def __init__(
        self,
        options: DeliverOptions,
        *,
        router: Router,
        surroundings: Surroundings,
        ehlo_name: Callable[[str | None], str],
        now: Callable[[], float],
        offline: OfflineAddresses,
        tls: TlsPolicies,
    ) -> None:
        self.options = options
        self._router = router
        self._surroundings = surroundings
        self._ehlo_name = ehlo_name
        self._now = now
        self._offline = offline
        self._tls = tls

    async def open(
        self, route: Route, source: str | None, tls: Demand, take_turn: Callable[[], float] = lambda: 0.0
    ) -> Connection:
        """Return a connection that is ready for a transaction.

        Args:
            source: The source IP, or ``None`` to let the kernel choose.
            try_acquire: Rate-limits connections after the first. Returns 0 to proceed, the seconds to wait, or ``inf``
                to give up.

        Raises:
            HostFailure: No host is usable now, or none is reachable from *source* (``try_next_source``).
            OutOfFiles: No file descriptor is available for a connection or lookup.
        """
        if source is not None and not is_ip(source):
            raise HostFailure(_unbindable(f"{source} is not an IP address"))
        targets = await self._router.targets(route)
        fitting = [target for target in targets if source is None or _family(target.address) == _family(source)]
        if not fitting:
            raise HostFailure(_wrong_family(route, source))
        fitting = self._offline.online(fitting, source)
        if not fitting:
            raise HostFailure(_all_offline(route))
        deadline = self._now() + self.options.delivery_attempt_timeout
        failures: list[Ending] = []
        sessions: list[TlsSession] = []
        said: list[Piece] = []
        turns = _Turns(take_turn)
        refusals = 0
        for target in fitting:
            try:
                connection = await self._open_one(target, source, tls, route.login, deadline, sessions, turns, said)
            except HostFailure as failure:
                failures.append(failure.ending)
                if _is_silence(failure.ending):
                    self._offline.failed(source, target, failure.ending.description)
                refusals += _is_refusal(failure.ending)
                is_over = refusals >= MOST_REFUSALS or is_sites_word(failure.ending) or self._now() >= deadline
                if failure.ending.next_source or is_over:
                    break
            else:
                connection.arrived_by(tuple(sessions))
                return connection
        raise HostFailure(_after(sessions, _most_telling(failures)))

    async def _open_one(
        self,
        target: Target,
        source: str | None,
        tls: Demand,
        login: Login | None,
        deadline: float,
        sessions: list[TlsSession],
        turns: _Turns,
        said: list[Piece],
    ) -> Connection:
        """Resolve the TLS policy for one address, then connect, start TLS and authenticate."""
        try:
            terms = await self._tls.terms(tls, target)
        except Refused as refusal:
            sessions.append(refusal.session)
            raise
        is_secure = target.port in self.options.delivery_secure_port
        if is_secure:  # no plaintext fallback on an implicit TLS port
            terms = replace(terms, checks=terms.checks or (Check(server_name=target.host),), clear=False)
        way = _Way(target, source, terms, deadline, turns, is_secure, said)
        connection = await self._encrypted(way, sessions)
        async with _closed_on_failure(connection):
            if tls.requiretls and not connection.promises_tls:
                raise HostFailure(_no_promise(connection.facts))
            if login is not None and not connection.is_secure:
                raise HostFailure(_no_tls(way))
            if login is not None:
                await connection.log_in(login, deadline)
        return connection

    async def _encrypted(self, way: _Way, sessions: list[TlsSession]) -> Connection:
        """Try each TLS check that the policy allows, reconnecting after a failed handshake."""
        failure: HostFailure | None = None
        for check in way.terms.checks:
            connection = await self._connected(way)
            try:
                async with _closed_on_failure(connection):
                    done = await self._shaken_hands(connection, check, way)
            except HostFailure as error:
                if error.ending.code is not None:
                    if failure is None and connection.is_secure:
                        sessions.append(_session(way, connection, None))
                    raise
                # TLS 1.3 servers send alerts after the handshake, so a connection lost at EHLO is a TLS failure too.
                if failure is None:
                    sessions.append(_session(way, connection, _objection_of(error)))
                failure = HostFailure(_as_wanted(error, way))
            else:
                if failure is None:
                    sessions.append(_session(way, connection, None if done else _NOT_OFFERED))
                if done or way.terms.clear:
                    return connection
                await connection.close()
                raise HostFailure(_no_tls(way))
        if failure is None or way.terms.clear:
            return await self._connected(way)
        raise failure

    async def _shaken_hands(self, connection: Connection, check: Check, way: _Way) -> bool:
        """Start TLS; return false if the server does not offer it."""
        around = self._surroundings
        context = around.verified if check.by_authorities else around.unverified
        if way.is_secure:
            await connection.shake_hands(context, check, way.deadline, today=self._tls.clock())
            await connection.greet(way.deadline)
            self._offline.succeeded(way.source, way.target)
            return True
        if not connection.offers_tls:
            return False
        return await connection.start_tls(context, check, way.deadline, today=self._tls.clock())

    async def _connected(self, way: _Way) -> Connection:
        """Wait for the rate limit, connect, and exchange greetings unless the port uses implicit TLS."""
        target, source = way.target, way.source
        way.turns.used += 1
        while way.turns.used > 1 and (wait_s := way.turns.take()) > 0:
            if self._now() + wait_s >= way.deadline:
                raise HostFailure(_no_turn(target))
            await asyncio.sleep(min(wait_s, LOOK_S))
        facts = PeerFacts(
            host=target.host,
            source=source,
            destination=target.address,
            tls_policy=way.terms.word,
            dialogue=way.said,
        )
        timeouts = self.options.delivery_timeouts
        try:
            async with asyncio.timeout_at(min(way.deadline, self._now() + timeouts.connect)):
                stream = await connect(target.address, target.port, source=source)
        except SourceUnusable as error:
            raise HostFailure(_unbindable(str(error))) from error
        except OSError as error:
            if is_out_of_files(error):
                raise OutOfFiles(f"cannot connect to {target.host}: {error.strerror}") from error
            ending = _not_connected(error, facts)
            way.said.append((self._now(), NOTE, ending.description))
            raise HostFailure(ending) from error
        where = f"{target.host} [{stream.remote_ip}]:{target.port} from {stream.local_ip}"
        way.said.append((self._now(), NOTE, f"connected to {where}"))
        session = ClientSession(self._ehlo_name(stream.local_ip or source))
        connection = Connection(stream, session, timeouts, facts, way.said)
        if not way.is_secure:
            async with _closed_on_failure(connection):
                await connection.greet(way.deadline)
            self._offline.succeeded(source, target)
        return connection


@asynccontextmanager
async def _closed_on_failure(connection: Connection) -> AsyncIterator[None]:
    """Close the connection with QUIT on ``HostFailure``, and abort it on any other exception."""
    try:
        yield
    except HostFailure:
        await connection.close()
        raise
    except BaseException:
        connection.abort()
        raise


def _session(way: _Way, connection: Connection, problem: Objection | None) -> TlsSession:
    facts, terms = connection.facts, way.terms
    problem = problem or terms.flaw
    return counted(
        terms.word,
        TlsSession(
            judged=terms.judged,
            mx_host=facts.host,
            mx_helo=facts.mta or "",
            remote_ip=facts.destination or "",
            local_ip=facts.source or "",
            failure=problem.kind if problem is not None else None,
            reason=problem.text if problem is not None else "",
        ),
    )


def _objection_of(failure: HostFailure) -> Objection:
    """Describe a failed handshake for TLS-RPT."""
    if isinstance(failure, Distrusted):
        return failure.objection
    return Objection(kind_of(failure.__cause__), failure.ending.description)


def _as_wanted(failure: HostFailure, way: _Way) -> Ending:
    """Make a verification failure permanent if the policy requires it; handshake errors stay transient."""
    is_other = isinstance(failure, Distrusted) or isinstance(failure.__cause__, ssl.SSLCertVerificationError)
    return _for_good(failure.ending) if is_other and way.terms.final else failure.ending


def _for_good(ending: Ending) -> Ending:
    return replace(ending, code=550, status="5.7.10", final=True)


def _after(sessions: list[TlsSession], ending: Ending) -> Ending:
    """Return *result* with the preceding TLS sessions attached."""
    if not sessions:
        return ending
    peer = ending.peer or PeerFacts(host=sessions[-1].mx_host)
    return replace(ending, peer=peer._replace(sessions=tuple(sessions)))


def _family(ip: str) -> int:
    return 6 if ":" in ip else 4


def _is_refusal(ending: Ending) -> bool:
    """Return whether the server rejected the session rather than a message."""
    return ending.state in ("intro", "ehlo", "auth") and ending.code is not None


def _most_telling(failures: Sequence[Ending]) -> Ending:
    """Return the last transient failure, preferring one with a server reply; otherwise the last failure."""
    transient = [ending for ending in reversed(failures) if not ending.final]
    return next(filter(_is_refusal, transient), transient[0] if transient else failures[-1])


def _is_silence(ending: Ending) -> bool:
    """Return whether the connection failed or no greeting arrived."""
    return (
        ending.state in ("connect", "intro") and ending.code is None and ending.result in ("error", "timeout", "lost")
    )


def _all_offline(route: Route) -> Ending:
    text = f"all MX hosts of {route.site} are temporarily marked offline after repeated connection failures"
    return Ending(state="connect", result="error", status="4.4.1", description=text)


def _not_connected(error: OSError, facts: PeerFacts) -> Ending:
    timed_out = isinstance(error, TimeoutError)
    text = f"no connection to {facts.host} [{facts.destination}]"
    return Ending(
        state="connect",
        result="timeout" if timed_out else "error",
        status="4.4.1",
        description=f"{text} in time" if timed_out else f"{text}: {error.strerror or error}",
        peer=facts,
    )


def _no_turn(target: Target) -> Ending:
    text = f"timed out waiting for the connection rate limit to allow {target.host} [{target.address}]"
    return Ending(state="process", result="timeout", status="4.4.5", description=text)


def _no_tls(way: _Way) -> Ending:
    text = f"TLS is required, but {way.target.host} does not offer it"
    peer = PeerFacts(host=way.target.host, destination=way.target.address, tls_policy=way.terms.word, dialogue=way.said)
    ending = Ending(state="starttls", result="error", status="4.7.4", description=text, peer=peer)
    return _for_good(ending) if way.terms.final else ending


def _no_promise(facts: PeerFacts) -> Ending:
    """Return the failure for a host without REQUIRETLS; the next host may support it (RFC 8689 §4.2.1)."""
    return replace(answered("mailfrom", NO_REQUIRETLS, facts), ours=True)


def _unbindable(description: str) -> Ending:
    return Ending(state="bind", result="error", status="5.3.5", description=description, final=True, next_source=True)


def _wrong_family(route: Route, source: str | None) -> Ending:
    text = f"no MX host of {route.site} has an address in the same family (IPv4 or IPv6) as source IP {source}"
    return Ending(state="connect", result="error", status="4.4.4", description=text, next_source=True)


def is_source_unusable(ending: Ending) -> bool:
    """Return whether the source IP could not be bound, or the destination has no address of its family."""
    return ending.state == "bind" or (ending.state == "connect" and ending.status == "4.4.4")
