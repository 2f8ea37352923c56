"""Opens a connection to a site: tries its addresses in turn until one has taken our EHLO, with TLS where asked for.

The next address follows on no connection, no greeting, a refusal up to EHLO, or a host that does not prove itself as
``tls_policy`` wants it. Two refusals are enough, and one that is about our address. TLS that breaks where less would do
is tried once more with less, on a new connection (RFC 7435 §3); a password never goes in clear. What came of each
handshake is noted (``TlsSession``).
Where connections have a rate, the caller has a turn for the first one, and each that follows waits for its own.
Raises ``HostFailure`` when nothing is left, with the last transient ending where there was one: one host's final
"no" is not the site's while another could not be asked.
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

#: Waiting for a turn, how often it is looked whether there is any use in it still.
LOOK_S = 1.0
#: Hosts of a site that refuse us before the others are left alone; more connections only make a block longer.
MOST_REFUSALS = 2

_NOT_OFFERED = Objection("starttls-not-supported", "the host offers no TLS")


@dataclass(slots=True)
class _Turns:
    """Connections under one rate: the first has its turn."""

    take: Callable[[], float]
    used: int = 0


@dataclass(frozen=True, slots=True)
class _Way:
    """One address that is tried."""

    target: Target
    source: str | None
    terms: Terms
    deadline: float
    turns: _Turns
    is_secure: bool  # TLS from the first octet
    said: list[Piece]


class Opener:
    """Opens connections.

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
        """
        Return a connection on which a transaction may begin.

        Args:
            source: Source address; ``None`` for the kernel's choice.
            take_turn: Counts one more connection after the first and returns 0; or the seconds until one may be opened,
                ``inf`` when none is wanted any more.

        Raises:
            HostFailure: No host of the site can be used now, or never from *source* (``next_source``).
            OutOfFiles: There is no descriptor for a connection, or for a look-up.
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
        """Open a connection to one address: agree on terms, connect, encrypt, log in."""
        try:
            terms = await self._tls.terms(tls, target)
        except Refused as refusal:
            sessions.append(refusal.session)
            raise
        is_secure = target.port in self.options.delivery_secure_port
        if is_secure:  # nothing can be said there in clear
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
        """Shake hands as the terms want it; each handshake that fails costs a connection."""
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
                # A TLS 1.3 host says what it disliked only after the handshake: a connection lost at EHLO counts too.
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
        """Begin TLS where the host offers it; False when it does not."""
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
        """Connect once there is a turn, and greet, unless TLS comes first."""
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
                raise OutOfFiles(f"no connection to {target.host}: {error.strerror}") from error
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
    """Take leave of a host that fails us, and close whatever else happens; the connection stays open otherwise."""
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
    """Return what was wrong with a handshake, for reports."""
    if isinstance(failure, Distrusted):
        return failure.objection
    return Objection(kind_of(failure.__cause__), failure.ending.description)


def _as_wanted(failure: HostFailure, way: _Way) -> Ending:
    """A host that is not who it should be ends the matter where that is wanted; a broken handshake never does."""
    is_other = isinstance(failure, Distrusted) or isinstance(failure.__cause__, ssl.SSLCertVerificationError)
    return _for_good(failure.ending) if is_other and way.terms.final else failure.ending


def _for_good(ending: Ending) -> Ending:
    return replace(ending, code=550, status="5.7.10", final=True)


def _after(sessions: list[TlsSession], ending: Ending) -> Ending:
    """Return *ending* with the handshakes before it."""
    if not sessions:
        return ending
    peer = ending.peer or PeerFacts(host=sessions[-1].mx_host)
    return replace(ending, peer=peer._replace(sessions=tuple(sessions)))


def _family(ip: str) -> int:
    return 6 if ":" in ip else 4


def _is_refusal(ending: Ending) -> bool:
    """Did a host say that it does not want us, whatever the message?"""
    return ending.state in ("intro", "ehlo", "auth") and ending.code is not None


def _most_telling(failures: Sequence[Ending]) -> Ending:
    """Return the last transient one, one with a host's own words if there is any; else the last."""
    transient = [ending for ending in reversed(failures) if not ending.final]
    return next(filter(_is_refusal, transient), transient[0] if transient else failures[-1])


def _is_silence(ending: Ending) -> bool:
    """Was there no connection, or one without a greeting?"""
    return (
        ending.state in ("connect", "intro") and ending.code is None and ending.result in ("error", "timeout", "lost")
    )


def _all_offline(route: Route) -> Ending:
    text = f"every mail host of {route.site} refused connections or was silent again and again; tried again later"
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
    text = f"no further connection may be opened in time, to {target.host} [{target.address}]"
    return Ending(state="process", result="timeout", status="4.4.5", description=text)


def _no_tls(way: _Way) -> Ending:
    text = f"{way.target.host} offers no TLS, which is required"
    peer = PeerFacts(host=way.target.host, destination=way.target.address, tls_policy=way.terms.word, dialogue=way.said)
    ending = Ending(state="starttls", result="error", status="4.7.4", description=text, peer=peer)
    return _for_good(ending) if way.terms.final else ending


def _no_promise(facts: PeerFacts) -> Ending:
    """RFC 8689 §4.2.1; the next host may promise it."""
    return replace(answered("mailfrom", NO_REQUIRETLS, facts), ours=True)


def _unbindable(description: str) -> Ending:
    return Ending(state="bind", result="error", status="5.3.5", description=description, final=True, next_source=True)


def _wrong_family(route: Route, source: str | None) -> Ending:
    text = f"no mail host of {route.site} has an address of the family of {source}"
    return Ending(state="connect", result="error", status="4.4.4", description=text, next_source=True)


def is_source_unusable(ending: Ending) -> bool:
    """Return whether the source IP could not be bound, or the destination has no address of its family."""
    return ending.state == "bind" or (ending.state == "connect" and ending.status == "4.4.4")
