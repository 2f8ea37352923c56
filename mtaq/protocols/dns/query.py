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

from mtaq.model.dns import DnsAnswer, DnsStatus, RecordType
from mtaq.model.errors import OutOfFiles, is_out_of_files
from mtaq.protocols.dns.capacity import QueryLimiter
from mtaq.protocols.dns.exchange import EDNS_PAYLOAD, InvalidDnsResponse, exchange
from mtaq.protocols.dns.records import RECORD_TYPES, convert_records

#: Maximum extra queries for a CNAME chain that the resolver left incomplete.
MAX_CNAME_QUERIES = 8
#: Retry delay when no file descriptor is available.
OUT_OF_FILES_RETRY_S = 0.5


class TimedAnswer(NamedTuple):
    """A DNS answer with its TTL.

    Attributes:
        ttl_s: The published TTL (RFC 2308 §5 for negative answers); 0 for failures.
        unanswered: No server responded, so a stale answer may be served (RFC 8767 §4).
    """

    answer: DnsAnswer
    ttl_s: int = 0
    unanswered: bool = False


class ServerFailure(Exception):
    """A resolver returned an error or an invalid response, so it is not retried for this query."""


class UpstreamResolvers:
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
        limiter: QueryLimiter,
        attempts: int,
        interval_s: float,
        timeout_s: float,
        rotate: bool,
        trust_ad: bool,
    ) -> None:
        self._servers = tuple(servers)
        self._max_attempts = attempts
        self._interval_s = interval_s
        self._timeout_s = timeout_s
        self._limiter = limiter
        self._rotate = rotate
        self._trust_ad = trust_ad
        self._rotation_offset = 0

    async def query(self, name: dns.name.Name, record_type: RecordType) -> TimedAnswer:
        """Resolve the absolute *name*, following CNAMEs (RFC 1034 §3.6.2)."""
        try:
            async with asyncio.timeout(self._timeout_s):
                return await self._follow_cnames(name, record_type)
        except ServerFailure as failure:
            return _make_failed_answer(str(failure), unanswered=True)
        except OutOfFiles as out_of_files:
            return TimedAnswer(
                DnsAnswer(DnsStatus.FAILED, reason=str(out_of_files), out_of_sockets=True), unanswered=True
            )
        except TimeoutError:
            return _make_failed_answer("no answer in time", unanswered=True)
        except dns.exception.DNSException as error:  # a CNAME loop, or records in an NXDOMAIN response
            return _make_failed_answer(type(error).__name__)

    async def _follow_cnames(self, name: dns.name.Name, record_type: RecordType) -> TimedAnswer:
        ttl_s: int | None = None
        secure = self._trust_ad
        for _ in range(MAX_CNAME_QUERIES + 1):
            response = await self._query_with_retries(name, RECORD_TYPES[record_type])
            chain = response.resolve_chaining()
            secure = secure and bool(response.flags & dns.flags.AD)
            ttl_s = chain.minimum_ttl if ttl_s is None else min(ttl_s, chain.minimum_ttl)
            if chain.answer is not None:
                return TimedAnswer(
                    DnsAnswer(DnsStatus.RECORDS, convert_records(record_type, chain.answer), secure), ttl_s
                )
            has_soa = _has_soa(response)
            negative_ttl_s = ttl_s if has_soa else 0  # the negative TTL comes from the SOA (RFC 2308 §5)
            if response.rcode() == dns.rcode.NXDOMAIN:
                return TimedAnswer(DnsAnswer(DnsStatus.NO_NAME, secure=secure), negative_ttl_s)
            if not chain.cnames or has_soa:
                return TimedAnswer(DnsAnswer(DnsStatus.NO_DATA, secure=secure), negative_ttl_s)
            name = chain.canonical_name
        return _make_failed_answer("too many aliases")

    async def _query_with_retries(
        self, name: dns.name.Name, record_type: dns.rdatatype.RdataType
    ) -> dns.message.QueryMessage:
        """Return the first NOERROR or NXDOMAIN response.

        Raises:
            ServerFailure: No server returned such a response.
            OutOfFiles: No socket could be opened.
        """
        candidates = self._list_candidate_servers()
        failure: Exception = ServerFailure("no name server")
        for attempt in range(self._max_attempts):
            if not candidates:
                break
            server = candidates[0]
            try:
                async with self._limiter.slot(attempt):
                    return await self._query_server(name, record_type, server, is_last_server=len(candidates) == 1)
            except TimeoutError:
                failure = ServerFailure(f"no answer from {server[0]}")
                candidates.rotate(-1)
            except OutOfFiles as out_of_files:
                failure = out_of_files
                await asyncio.sleep(OUT_OF_FILES_RETRY_S)
            except ServerFailure as error:
                failure = error
                candidates.popleft()
        raise failure

    def _list_candidate_servers(self) -> deque[tuple[str, int]]:
        candidates = deque(self._servers)
        if self._rotate:
            self._rotation_offset = (self._rotation_offset + 1) % len(self._servers)
            candidates.rotate(-self._rotation_offset)
        return candidates

    async def _query_server(
        self,
        name: dns.name.Name,
        record_type: dns.rdatatype.RdataType,
        server: tuple[str, int],
        *,
        is_last_server: bool,
    ) -> dns.message.QueryMessage:
        """Query *server* once.

        Raises:
            ServerFailure: The server failed or refused the query.
            OutOfFiles: No socket could be opened.
        """
        flags = dns.flags.RD | dns.flags.AD if self._trust_ad else dns.flags.RD
        query = dns.message.make_query(name, record_type, use_edns=True, payload=EDNS_PAYLOAD, flags=flags)
        make_timeout = partial(self._limiter.timeout, self._interval_s)
        try:
            response = await exchange(query, server, wait_for_restart=is_last_server, make_timeout=make_timeout)
            if response.rcode() in (dns.rcode.FORMERR, dns.rcode.NOTIMP):  # no EDNS support (RFC 6891 §7)
                query = dns.message.make_query(name, record_type, use_edns=False, flags=flags)
                response = await exchange(query, server, wait_for_restart=is_last_server, make_timeout=make_timeout)
        except (OSError, EOFError, InvalidDnsResponse) as error:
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


def _make_failed_answer(reason: str, *, unanswered: bool = False) -> TimedAnswer:
    return TimedAnswer(DnsAnswer(DnsStatus.FAILED, reason=reason), unanswered=unanswered)
