"""Query the configured resolvers, with retries, failover and CNAME following.

Nothing is cached here. Errors are returned as ``FAILED`` answers instead of being raised.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype

from mtaq.dns.exchange import EDNS_PAYLOAD, UnusableAnswer, exchange
from mtaq.dns.records import TYPES, plain
from mtaq.dns.turns import Turns
from mtaq.model.dns import DnsAnswer, Found, RecordType
from mtaq.model.errors import OutOfFiles, is_out_of_files

#: Maximum extra queries for a CNAME chain that the resolver left incomplete.
MAX_ALIAS_QUESTIONS = 8
#: Retry delay when no file descriptor is available.
SHORTAGE_S = 0.5


class TimedAnswer(NamedTuple):
    """A DNS answer with its TTL.

    Attributes:
        ttl_s: The published TTL (RFC 2308 §5 for negative answers); 0 for failures.
        unanswered: No server responded, so a stale answer may be served (RFC 8767 §4).
    """

    answer: DnsAnswer
    ttl_s: int = 0
    silent: bool = False


class ServerFailure(Exception):
    """A resolver returned an error or an invalid response, so it is not retried for this query."""


class NameServers:
    """A list of resolvers and their retry policy.

    Args:
        servers: ``(IP address, port)`` pairs; never empty.
        limiter: Limits the queries in flight.
        attempts: The maximum number of queries per lookup.
        interval_s: The timeout for each query, from when it is sent.
        timeout_s: The total timeout, including waiting for a slot.
        rotate: Whether to start each lookup with the next server.
        trust_ad: Whether to request and trust the DNSSEC AD flag (RFC 6840 §5.7).
    """

    def __init__(
        self,
        servers: Sequence[tuple[str, int]],
        *,
        turns: Turns,
        attempts: int,
        interval_s: float,
        timeout_s: float,
        rotate: bool,
        trust_ad: bool,
    ) -> None:
        self._servers = tuple(servers)
        self._attempts = attempts
        self._interval_s = interval_s
        self._timeout_s = timeout_s
        self._turns = turns
        self._rotate = rotate
        self._trust_ad = trust_ad
        self._next = 0

    async def ask(self, name: dns.name.Name, kind: RecordType) -> TimedAnswer:
        """Resolve the absolute *name*, following CNAMEs (RFC 1034 §3.6.2)."""
        try:
            async with asyncio.timeout(self._timeout_s):
                return await self._follow(name, kind)
        except ServerFailure as failure:
            return _failed(str(failure), silent=True)
        except OutOfFiles as shortage:
            return TimedAnswer(DnsAnswer(Found.FAILED, reason=str(shortage), unasked=True), silent=True)
        except TimeoutError:
            return _failed("no answer in time", silent=True)
        except dns.exception.DNSException as error:  # a CNAME loop, or records in an NXDOMAIN response
            return _failed(type(error).__name__)

    async def _follow(self, name: dns.name.Name, kind: RecordType) -> TimedAnswer:
        ttl_s: int | None = None
        secure = self._trust_ad
        for _ in range(MAX_ALIAS_QUESTIONS + 1):
            response = await self._response(name, TYPES[kind])
            chain = response.resolve_chaining()
            secure = secure and bool(response.flags & dns.flags.AD)
            ttl_s = chain.minimum_ttl if ttl_s is None else min(ttl_s, chain.minimum_ttl)
            if chain.answer is not None:
                return TimedAnswer(DnsAnswer(Found.RECORDS, plain(kind, chain.answer), secure), ttl_s)
            is_dated = _has_soa(response)
            none_for_s = ttl_s if is_dated else 0  # the negative TTL comes from the SOA (RFC 2308 §5)
            if response.rcode() == dns.rcode.NXDOMAIN:
                return TimedAnswer(DnsAnswer(Found.NO_NAME, secure=secure), none_for_s)
            if not chain.cnames or is_dated:
                return TimedAnswer(DnsAnswer(Found.NO_DATA, secure=secure), none_for_s)
            name = chain.canonical_name
        return _failed("too many aliases")

    async def _response(self, name: dns.name.Name, kind: dns.rdatatype.RdataType) -> dns.message.QueryMessage:
        """Return the first NOERROR or NXDOMAIN response.

        Raises:
            ServerFailure: No server gave one.
            OutOfFiles: No socket could be opened.
        """
        candidates = self._candidates()
        failure: Exception = ServerFailure("no name server")
        for attempt in range(self._attempts):
            if not candidates:
                break
            server = candidates[0]
            try:
                async with self._turns.turn(attempt):
                    return await self._ask_one(name, kind, server, is_last=len(candidates) == 1)
            except TimeoutError:
                failure = ServerFailure(f"no answer from {server[0]}")
                candidates.rotate(-1)
            except OutOfFiles as shortage:
                failure = shortage
                await asyncio.sleep(SHORTAGE_S)
            except ServerFailure as refusal:
                failure = refusal
                candidates.popleft()
        raise failure

    def _candidates(self) -> deque[tuple[str, int]]:
        candidates = deque(self._servers)
        if self._rotate:
            self._next = (self._next + 1) % len(self._servers)
            candidates.rotate(-self._next)
        return candidates

    async def _ask_one(
        self, name: dns.name.Name, kind: dns.rdatatype.RdataType, server: tuple[str, int], *, is_last: bool
    ) -> dns.message.QueryMessage:
        """Query *server* once.

        Raises:
            ServerFailure: The server failed or refused the query.
            OutOfFiles: No socket could be opened.
        """
        flags = dns.flags.RD | dns.flags.AD if self._trust_ad else dns.flags.RD
        query = dns.message.make_query(name, kind, use_edns=True, payload=EDNS_PAYLOAD, flags=flags)
        patience = partial(self._turns.patience, self._interval_s)
        try:
            response = await exchange(query, server, wait_for_restart=is_last, patience=patience)
            if response.rcode() in (dns.rcode.FORMERR, dns.rcode.NOTIMP):  # no EDNS support (RFC 6891 §7)
                query = dns.message.make_query(name, kind, use_edns=False, flags=flags)
                response = await exchange(query, server, wait_for_restart=is_last, patience=patience)
        except (OSError, EOFError, UnusableAnswer) as error:
            if isinstance(error, TimeoutError):
                raise
            if isinstance(error, OSError) and is_out_of_files(error):
                raise OutOfFiles(error.strerror) from error
            raise ServerFailure(f"{server[0]}: {error}") from error
        if response.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            raise ServerFailure(f"{dns.rcode.to_text(response.rcode())} from {server[0]}")
        if not response.answer and not response.flags & (dns.flags.AA | dns.flags.RA):
            # A referral from a non-recursive server. Treating it as "no records" would bounce all mail.
            raise ServerFailure(f"{server[0]} does not offer recursion")
        return response


def _has_soa(response: dns.message.Message) -> bool:
    return any(rrset.rdtype == dns.rdatatype.SOA for rrset in response.authority)


def _failed(reason: str, *, silent: bool = False) -> TimedAnswer:
    return TimedAnswer(DnsAnswer(Found.FAILED, reason=reason), silent=silent)
