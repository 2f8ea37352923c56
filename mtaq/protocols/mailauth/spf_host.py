"""The ``check_host()`` function of RFC 7208 §4, which evaluates SPF for one identity.

The evaluator is a generator that yields DNS queries and caches the answers. It enforces all limits of RFC 7208 §4.6.4
except the timeout, which is left to the caller. Untrusted input never raises: an invalid record gives ``permerror``,
and a DNS failure gives ``temperror``.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from mtaq.model.dns import DnsAnswer, DnsQuery, DnsStatus, RecordType
from mtaq.protocols.mailauth.lookup import MAX_QUERIES, DnsSteps
from mtaq.protocols.mailauth.spf_record import (
    Directive,
    MacroString,
    SpfRecord,
    SpfSyntaxError,
    expand,
    is_spf_record,
    parse_explanation,
    parse_record,
    uses_macro,
)
from mtaq.protocols.mailauth.verdict import AuthResult

#: Limits on DNS-querying terms, void lookups, hosts per ``mx``, and PTR names (RFC 7208 §4.6.4, §5.5).
MAX_DNS_TERMS = 10
MAX_VOID_LOOKUPS = 2
MAX_MX = 10
MAX_PTR_NAMES = 10
#: Fits on a reply line (RFC 5321 §4.5.3.1.5), with room for the domain's name.
MAX_EXPLANATION_LENGTH = 400
_MAX_NAME_LENGTH = 253

_is_printable = re.compile(r"[ -~]+").fullmatch
_INVALID_NAME_ANSWER = DnsAnswer(DnsStatus.NO_NAME)

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


@dataclass(frozen=True, slots=True)
class SpfClient:
    """The client being checked.

    Attributes:
        ip: The client IP, with IPv4-mapped addresses unwrapped and no zone.
        helo: The client's HELO name, truncated.
        receiver: Our hostname.
        now: The time for the ``t`` macro; ``None`` expands to 0.
    """

    ip: IpAddress
    helo: str
    receiver: str
    now: datetime | None


@dataclass(frozen=True, slots=True)
class IdentityResult:
    """The SPF result for one identity.

    Attributes:
        result: The result (RFC 7208 §2.6).
        domain: The checked domain as lowercase A-labels; empty if the identity has none.
        mechanism: The matching directive as published, if any.
        explanation: The domain's ``exp=`` text for a ``fail``, as one line of printable ASCII.
        reason: Our own human-readable explanation, in printable ASCII.
    """

    result: AuthResult
    domain: str
    mechanism: str | None = None
    explanation: str | None = None
    reason: str = ""


class _Permerror(Exception):
    """Ends the evaluation with the SPF result ``permerror`` (RFC 7208 §2.6.7)."""


class _Temperror(Exception):
    """Ends the evaluation with the SPF result ``temperror`` (RFC 7208 §2.6.6)."""


class _Match(NamedTuple):
    """The result of evaluating one SPF record, with its domain, matching directive and ``exp=`` modifier."""

    result: AuthResult
    domain: str
    text: str | None = None
    explanation: MacroString | None = None


class SpfEvaluator:
    """One evaluation of ``check_host()``.

    Args:
        local_part: The sender's local part.
        domain: The sender's domain, as lowercase A-labels.
        dns_cache: Earlier DNS answers; new ones are added to it.
    """

    def __init__(self, client: SpfClient, local_part: str, domain: str, dns_cache: dict[DnsQuery, DnsAnswer]) -> None:
        self._client = client
        self._local_part = local_part
        self._domain = domain
        self._dns_cache = dns_cache
        self._address_type: RecordType = "A" if client.ip.version == 4 else "AAAA"
        self._ip_int = int(client.ip)
        self._dns_term_count = 0
        self._void_lookup_count = 0
        self._ptr_names: list[str] | None = None

    def evaluate(self) -> DnsSteps[IdentityResult]:
        """Evaluate the domain's record for the client."""
        domain = self._domain
        try:
            match = yield from self._check_host(domain)
        except (_Permerror, SpfSyntaxError) as error:
            return IdentityResult("permerror", domain, reason=str(error))
        except _Temperror as error:
            return IdentityResult("temperror", domain, reason=str(error))
        explanation = None
        if match.result == "fail" and match.explanation is not None:
            explanation = yield from self._fetch_explanation(match.explanation, match.domain)
        return IdentityResult(match.result, domain, match.text, explanation, self._format_reason(match))

    def _format_reason(self, match: _Match) -> str:
        if match.result == "none":
            return f"{self._domain} has no SPF record" if self._domain else "no valid domain to check"
        term = "no mechanism" if match.text is None else match.text
        return f"{self._client.ip} matches {term} in the SPF record of {match.domain}"

    def _check_host(self, domain: str) -> DnsSteps[_Match]:
        record = yield from self._fetch_record(domain)
        if record is None:
            return _Match("none", domain)
        for directive in record.directives:
            is_match = self._matches_without_dns(directive)
            if is_match is None:
                is_match = yield from self._matches(directive, domain)
            if is_match:
                return _Match(directive.result, domain, directive.text, record.explanation)
        if record.redirect is None:
            return _Match("neutral", domain)
        return (yield from self._follow_redirect(record.redirect, domain))

    def _follow_redirect(self, redirect: MacroString, domain: str) -> DnsSteps[_Match]:
        self._count_term()
        target = yield from self._expand_domain(redirect, domain)
        match = yield from self._check_host(target)
        if match.result == "none":
            raise _Permerror(f"the redirect= target of {domain} has no SPF record")
        return match

    def _fetch_record(self, domain: str) -> DnsSteps[SpfRecord | None]:
        """Return the record of *domain* (RFC 7208 §4.3 to §4.5)."""
        if "." not in domain:
            return None
        answer = yield from self._query(domain, "TXT")
        texts = [text for strings in answer.records if is_spf_record(text := b"".join(strings).decode("latin-1"))]
        if len(texts) > 1:
            raise _Permerror(f"{domain} has {len(texts)} SPF records; only one is allowed")
        return parse_record(texts[0]) if texts else None

    def _matches_without_dns(self, directive: Directive) -> bool | None:
        """Return whether a mechanism matches, or ``None`` if it needs a DNS lookup."""
        match directive.mechanism:
            case "ip4":
                return self._address_type == "A" and self._is_client_in_network(directive.network, directive)
            case "ip6":
                return self._address_type == "AAAA" and self._is_client_in_network(directive.network, directive)
            case "all":
                return True
        return None

    def _is_client_in_network(self, network: int, directive: Directive) -> bool:
        host_bits = 32 - directive.bits4 if self._address_type == "A" else 128 - directive.bits6
        return network >> host_bits == self._ip_int >> host_bits

    def _matches(self, directive: Directive, domain: str) -> DnsSteps[bool]:
        self._count_term()
        target = domain if directive.target is None else (yield from self._expand_domain(directive.target, domain))
        match directive.mechanism:
            case "include":
                return (yield from self._matches_include(target))
            case "a":
                return self._matches_a((yield from self._query(target, self._address_type)), directive)
            case "mx":
                return (yield from self._matches_mx(target, directive))
            case "ptr":
                names = yield from self._resolve_validated_ptr_names()
                return any(name == target or name.endswith("." + target) for name in names)
        answer = yield from self._query(target, "A")  # exists: always an A query (RFC 7208 §5.7)
        self._count_void_lookup(answer)
        return bool(answer.records)

    def _matches_include(self, target: str) -> DnsSteps[bool]:
        match = yield from self._check_host(target)
        if match.result == "none":
            raise _Permerror(f"included domain {_format_name(target)} has no SPF record")
        return match.result == "pass"

    def _matches_a(self, answer: DnsAnswer, directive: Directive) -> bool:
        self._count_void_lookup(answer)
        return self._contains_client(answer, directive)

    def _contains_client(self, answer: DnsAnswer, directive: Directive) -> bool:
        return any(self._is_client_in_network(int(ipaddress.ip_address(ip)), directive) for ip in answer.records)

    def _matches_mx(self, target: str, directive: Directive) -> DnsSteps[bool]:
        answer = yield from self._query(target, "MX")
        self._count_void_lookup(answer)
        hosts = [host for _, host in sorted(answer.records)]
        if len(hosts) > MAX_MX:
            raise _Permerror(f"{_format_name(target)} has more than {MAX_MX} MX records")
        answers = yield from self._query_all([DnsQuery(host, self._address_type) for host in hosts])
        is_void = False
        for host, address_answer in zip(hosts, answers, strict=True):
            host_answer = _require_answer(address_answer, host)
            if host_answer.status is DnsStatus.NO_NAME and not is_void:  # lacking the client's address family is fine
                is_void = True  # a term counts once
                self._count_void_lookup(host_answer)
            if self._contains_client(host_answer, directive):
                return True
        return False

    def _resolve_validated_ptr_names(self) -> DnsSteps[list[str]]:
        """Return the client's forward-confirmed PTR names (RFC 7208 §5.5), skipping failed lookups."""
        if self._ptr_names is None:
            # The sender does not control the client's reverse DNS, so these never count as void lookups.
            (ptr_answer,) = yield from self._query_all([DnsQuery(self._client.ip.reverse_pointer, "PTR")])
            names = list(ptr_answer.records[:MAX_PTR_NAMES])
            answers = yield from self._query_all([DnsQuery(name, self._address_type) for name in names])
            self._ptr_names = [
                name
                for name, answer in zip(names, answers, strict=True)
                if any(int(ipaddress.ip_address(ip)) == self._ip_int for ip in answer.records)
            ]
        return self._ptr_names

    def _fetch_explanation(self, explanation: MacroString, domain: str) -> DnsSteps[str | None]:
        """Fetch and expand the ``exp=`` text; return ``None`` unless it is one printable line (RFC 7208 §6.2)."""
        try:
            target = yield from self._expand_domain(explanation, domain)
            answer = yield from self._query(target, "TXT")
            if len(answer.records) != 1:
                return None
            macro_string = parse_explanation(b"".join(answer.records[0]).decode("latin-1"))
            text = yield from self._expand_macros(macro_string, domain)
        except (_Permerror, _Temperror, SpfSyntaxError):
            return None
        return text[:MAX_EXPLANATION_LENGTH] if _is_printable(text) else None

    def _expand_domain(self, macro_string: MacroString, domain: str) -> DnsSteps[str]:
        """Expand a ``domain-spec`` (RFC 7208 §7.3); return an empty string if it has no valid expansion."""
        if len(macro_string) == 1 and isinstance(macro_string[0], str):
            name = macro_string[0]
        elif uses_macro(macro_string, "sl") and not self._local_part.isascii():
            return ""  # RFC 8616 §4: such terms match nothing
        else:
            name = yield from self._expand_macros(macro_string, domain)
        name = name.removesuffix(".").lower()
        while len(name) > _MAX_NAME_LENGTH:
            name = name.partition(".")[2]
        return name

    def _expand_macros(self, macro_string: MacroString, domain: str) -> DnsSteps[str]:
        if uses_macro(macro_string, "p"):
            yield from self._resolve_validated_ptr_names()
        return expand(macro_string, lambda letter: self._get_macro_value(letter, domain))

    def _get_macro_value(self, letter: str, domain: str) -> str:
        """Return the value of a macro (RFC 7208 §7.2)."""
        client = self._client
        match letter:
            case "s":
                return f"{self._local_part}@{self._domain}"
            case "l":
                return self._local_part
            case "o":
                return self._domain
            case "d":
                return domain
            case "i":
                return ".".join(f"{self._ip_int:032X}") if client.ip.version == 6 else str(client.ip)
            case "p":
                return self._choose_ptr_name(domain)
            case "v":
                return "ip6" if client.ip.version == 6 else "in-addr"
            case "h":
                return client.helo
            case "c":
                return str(client.ip)
            case "r":
                return client.receiver or "unknown"
        return "0" if client.now is None else str(int(client.now.timestamp()))

    def _choose_ptr_name(self, domain: str) -> str:
        names = self._ptr_names or ["unknown"]
        subdomains = (name for name in names if name.endswith("." + domain))
        return domain if domain in names else next(subdomains, names[0])

    def _count_term(self) -> None:
        self._dns_term_count += 1
        if self._dns_term_count > MAX_DNS_TERMS:
            raise _Permerror(f"too many DNS lookups (the limit is {MAX_DNS_TERMS})")

    def _count_void_lookup(self, answer: DnsAnswer) -> None:
        if answer.status is not DnsStatus.RECORDS and answer is not _INVALID_NAME_ANSWER:
            self._void_lookup_count += 1
            if self._void_lookup_count > MAX_VOID_LOOKUPS:
                raise _Permerror(f"too many void DNS lookups (the limit is {MAX_VOID_LOOKUPS})")

    def _query(self, name: str, record_type: RecordType) -> DnsSteps[DnsAnswer]:
        """Return the answer to one query, raising ``_Temperror`` if the lookup fails."""
        (answer,) = yield from self._query_all([DnsQuery(name, record_type)])
        return _require_answer(answer, name)

    def _query_all(self, queries: Sequence[DnsQuery]) -> DnsSteps[list[DnsAnswer]]:
        """Resolve several DNS queries and return all answers, including failed ones.

        Invalid names are not looked up (RFC 7208 §4.8).
        """
        dns_cache = self._dns_cache
        missing_queries = [query for query in queries if query not in dns_cache and is_valid_dns_name(query.name)]
        if missing_queries:
            if len(dns_cache) + len(missing_queries) > MAX_QUERIES:
                raise _Permerror("too many DNS queries")
            missing_queries = list(dict.fromkeys(missing_queries))
            dns_cache.update(zip(missing_queries, (yield missing_queries), strict=True))
        return [dns_cache.get(query, _INVALID_NAME_ANSWER) for query in queries]


def is_valid_dns_name(name: str) -> bool:
    """Return whether *name* can be used in a DNS query."""
    return (
        0 < len(name) <= _MAX_NAME_LENGTH and name.isascii() and all(0 < len(label) < 64 for label in name.split("."))
    )


def _require_answer(answer: DnsAnswer, name: str) -> DnsAnswer:
    if answer.status is DnsStatus.FAILED:
        raise _Temperror(f"DNS lookup failed for {_format_name(name)}")
    return answer


def _format_name(name: str) -> str:
    return name if len(name) <= 80 and _is_printable(name) else "(invalid name)"
