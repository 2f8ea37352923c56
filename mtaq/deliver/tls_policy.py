# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Outbound TLS policy: combine the TLS level, REQUIRETLS, DANE and MTA-STS.

Each message gets a ``TlsRequirement``, and messages with equal requirements share connections. The requirement becomes
a ``TlsPlan`` for each MX host, which the connector carries out. DANE (RFC 7672) and MTA-STS (RFC 8461) can only
strengthen a requirement, and DANE takes precedence.

Policy failures are transient, so that an attacker who disrupts DNS or TLS cannot bounce mail. They are permanent only
with REQUIRETLS (RFC 8689 §4.2.1).
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final, Literal

from mtaq.config import Security, TlsPolicyName
from mtaq.deliver import dane
from mtaq.deliver.certificate import presented_chain
from mtaq.deliver.dane import Tlsa
from mtaq.deliver.dane_lookup import TlsaRecords, find_tlsa
from mtaq.deliver.ending import Ending, HostFailure, PeerFacts
from mtaq.deliver.mta_sts import StsPolicy
from mtaq.deliver.mta_sts_policies import StsPolicies
from mtaq.deliver.route import Route, Target, is_ip
from mtaq.deliver.tls_session import UNJUDGED, Judged, Objection, TlsSession, counted
from mtaq.dns.resolver import Resolver
from mtaq.mime.headers import fields, header_end
from mtaq.model.errors import NoSuchDomain, OutOfFiles, ResolverTimeout
from mtaq.smtp.client_commands import Transaction
from mtaq.smtp.grammar import a_label_domain
from mtaq.state.kinds.tls import DemandedSecurity

TlsWord = Literal["none", "opportunistic", "required", "verified", "dane", "mta-sts"]
"""Values of ``tls-policy`` in results."""

#: Timeout for prefetching the TLSA records of all MX hosts.
LOOK_AHEAD_S: Final = 10.0
#: Maximum domains that one session is reported for.
MAX_DOMAINS: Final = 1_000

_TLS_REQUIRED: Final = re.compile(rb"^tls-required[ \t]*:", re.IGNORECASE | re.MULTILINE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Demand:
    """The transport security that a message requires.

    Attributes:
        security: The TLS level before domain policies are applied.
        dane: Whether the MX records are DNSSEC-validated, so that TLSA records apply.
        dane_only: Whether DANE verification is mandatory.
        sts: The domain's MTA-STS policy, if any.
        names: Additional acceptable certificate names (RFC 7672 §3.2.2).
        requiretls: Whether the sender specified REQUIRETLS.
        mx_is_trusted: For REQUIRETLS, whether the hosts are DNSSEC-validated or configured by the operator.
        is_reportable: Whether sessions are included in TLS reports.
    """

    security: Security
    dane: bool = False
    dane_only: bool = False
    sts: StsPolicy | None = None
    names: tuple[str, ...] = ()
    requiretls: bool = False
    proved: bool = False
    reported: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """The verification settings for one handshake.

    Attributes:
        server_name: The SNI hostname.
        verify_pki: Verify the certificate against the system CAs.
        require_san: Require the hostname to be a subject alternative name (RFC 8461 §4.1).
        tlsa: Usable TLSA records that the chain must match; empty without DANE.
        names: Acceptable certificate names for DANE.
    """

    server_name: str
    by_authorities: bool = False
    by_alternative_name: bool = False
    tlsa: tuple[Tlsa, ...] = ()
    names: tuple[str, ...] = ()

    @property
    def verifies(self) -> bool:
        """Whether passing this check authenticates the server."""
        return self.by_authorities or bool(self.tlsa)

    def objection(self, session: ssl.SSLObject, now: datetime) -> Objection | None:
        """Run the checks that ``ssl`` does not perform; return the problem, if any."""
        if self.tlsa:
            return dane.objection(presented_chain(session), self.tlsa, self.names, now=now)
        if self.by_alternative_name:
            alternatives = (session.getpeercert() or {}).get("subjectAltName", ())
            if not any(each[0] == "DNS" for each in alternatives):
                return Objection("certificate-host-mismatch", "the certificate has no subject alternative name")
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Terms:
    """How to secure the connection to one MX host.

    Attributes:
        label: The ``tls-policy`` value for results.
        checks: Handshakes to try, strictest first, each on a new connection.
        allow_plaintext: Whether to fall back to plaintext if TLS fails or is not offered.
        final: Whether a failure is permanent.
        applied_policy: The policy named in TLS reports.
        policy_problem: A problem that is reported but does not block delivery.
    """

    word: TlsWord
    checks: tuple[Check, ...] = ()
    clear: bool = False
    final: bool = False
    judged: Judged = UNJUDGED
    flaw: Objection | None = None


def ignores_policies(content: bytes) -> bool:
    """Return whether ``TLS-Required: No`` asks us to ignore the recipient's TLS policies (RFC 8689 §5)."""
    if _TLS_REQUIRED.search(content, 0, header_end(content)) is None:
        return False
    values = [field.value.lower() for field in fields(content, whole=True) if field.name.lower() == b"tls-required"]
    return values == [b"no"]


class Refused(HostFailure):
    """The policy rules out this host, regardless of its certificate."""

    def __init__(self, ending: Ending, word: TlsWord, judged: Judged, objection: Objection) -> None:
        super().__init__(ending)
        peer = ending.peer
        self.session = counted(
            word,
            TlsSession(
                judged=judged,
                mx_host=peer.host if peer is not None else "",
                remote_ip=(peer.destination if peer is not None else None) or "",
                failure=objection.kind,
                reason=objection.text,
            ),
        )


class TlsPolicies:
    """Builds TLS requirements and per-host plans.

    Args:
        resolver: ``None`` disables domain policies.
        trusts_dnssec: Whether the resolver's AD flag is trusted; otherwise DANE is disabled.
        sts: ``None`` disables MTA-STS.
        on_session: Called once per domain (in A-labels) and session.
        clock: Wall clock for certificate validity.

    Attributes:
        policies: ``delivery-tls-policies``; may be replaced at any time.
    """

    def __init__(
        self,
        policies: tuple[TlsPolicyName, ...] = (),
        *,
        names: Resolver | None = None,
        trusts_dnssec: bool = False,
        sts: StsPolicies | None = None,
        tell: Callable[[str, TlsSession], None] | None = None,
        clock: Callable[[], datetime],
    ) -> None:
        self.policies = policies
        self.clock = clock
        self._names = names
        self._trusts_dnssec = trusts_dnssec
        self._sts = sts
        self._tell = tell

    async def demand(self, transaction: Transaction, route: Route, demanded: DemandedSecurity) -> Demand:
        """Return the TLS requirement of *transaction* on *route*.

        Args:
            level: The TLS level from the message, rules, smarthost or configuration.
        """
        dane_only = demanded == "dane-only"
        security: Security = "required" if demanded == "dane-only" else demanded
        names, requiretls, domain = self._names, transaction.requiretls, transaction.forward_paths[0].domain
        is_literal = not route.hosts or (not route.named and is_ip(route.hosts[0].name))
        if names is None or is_literal:
            return Demand(security=security, dane_only=dane_only, requiretls=requiretls, proved=requiretls)
        if not requiretls and not dane_only and ignores_policies(transaction.content):
            return Demand(security=security, reported=False)
        if security == "optional":
            return Demand(security=security)
        proved = route.named or await self._is_proved(domain, route, names)
        sts = None
        if "mta-sts" in self.policies and self._sts is not None and not route.named:
            sts = await self._sts.find(a_label_domain(domain))
        is_dane = proved and self._trusts_dnssec and (dane_only or "dane" in self.policies)
        return Demand(
            security=security,
            dane=is_dane,
            dane_only=dane_only,
            sts=sts,
            names=await self._further_names(domain, route, names) if is_dane and not route.named else (),
            requiretls=requiretls,
            proved=requiretls and proved,
        )

    def tell(self, domain: str, sessions: Sequence[TlsSession]) -> None:
        """Report each session once for *domain*, however many messages shared it."""
        for session in sessions:
            if self._tell is not None and domain not in session.domains and len(session.domains) < MAX_DOMAINS:
                session.domains.add(domain)
                self._tell(domain, session)

    async def _is_proved(self, domain: str, route: Route, names: Resolver) -> bool:
        """Return whether DNSSEC validates the hosts of *route* as MX hosts of *domain*."""
        try:
            located = await names.locate_mail_hosts(a_label_domain(domain))
        except (NoSuchDomain, ResolverTimeout, ValueError):
            return False
        return located.secure and {host.name for host in route.hosts} <= {host.name for host in located.found}

    async def _further_names(self, domain: str, route: Route, names: Resolver) -> tuple[str, ...]:
        """Return *domain* as an acceptable certificate name if any host uses DANE-TA (RFC 7672 §3.2.2).

        Such connections cannot be shared with other domains.
        """
        look_ups = [find_tlsa(host.name, host.port or route.port, names.ask) for host in route.hosts]
        try:
            async with asyncio.timeout(LOOK_AHEAD_S):
                published = await asyncio.gather(*look_ups, return_exceptions=True)
        except TimeoutError:
            return ()
        records = [record for each in published if isinstance(each, TlsaRecords) for record in each.records]
        return (a_label_domain(domain),) if any(record.usage == dane.DANE_TA for record in records) else ()

    async def terms(self, demand: Demand, target: Target) -> Terms:
        """Return the TLS plan for *target*.

        Raises:
            HostFailure: The policy rules out this host.
            OutOfFiles: No file descriptor is available for a DNS query.
        """
        published = None
        if demand.dane and self._names is not None:
            try:
                published = await find_tlsa(target.host, target.port, self._names.ask)
            except OutOfFiles:
                raise
            except ResolverTimeout as error:
                objection = Objection("dnssec-invalid", str(error))
                raise Refused(_without_tlsa(target, objection.text), "dane", Judged("tlsa"), objection) from error
        if demand.dane_only and (published is None or not dane.usable(published.records)):
            text = f"DANE is required, but {target.host} has no usable DNSSEC-validated TLSA record"
            raise HostFailure(_refused(target, text, "dane", final=False))
        if published is None:
            return _beside_dane(demand, target)
        return _by_dane(published, demand, target)


def _by_dane(published: TlsaRecords, demand: Demand, target: Target) -> Terms:
    records = dane.usable(published.records)
    judged = Judged("tlsa", tuple(map(str, published.records[: dane.MAX_RECORDS])))
    if records:
        names = tuple(dict.fromkeys((published.base, target.host, *demand.names)))
        check = Check(server_name=published.base, tlsa=records, names=names)
        return Terms(word="dane", checks=(check,), final=demand.requiretls, judged=judged)
    # RFC 7672 §2.2: with only unusable records, TLS is mandatory but DANE cannot authenticate the host.
    terms = _beside_dane(demand, target)
    flaw = Objection("tlsa-invalid", "no TLSA record is usable")
    word: TlsWord = terms.word if terms.checks and terms.checks[0].verifies else "dane"
    return replace(terms, word=word, clear=False, judged=judged, flaw=flaw)


def _beside_dane(demand: Demand, target: Target) -> Terms:
    policy = demand.sts
    if demand.requiretls and not (demand.proved or (policy is not None and policy.names(target.host))):
        text = f"REQUIRETLS: neither DNSSEC nor MTA-STS confirms that {target.host} is an MX host of the domain"
        raise HostFailure(_refused(target, text, "verified", final=True))
    terms = _by_level(demand, target)
    return terms if policy is None else _by_sts(policy, terms, target)


def _by_level(demand: Demand, target: Target) -> Terms:
    security, final = demand.security, demand.requiretls
    if security == "optional":
        return Terms(word="none", clear=True)
    check = Check(server_name=target.host, by_authorities=security == "verified")
    return Terms(word=security, checks=(check,), clear=security == "opportunistic", final=final)


def _by_sts(policy: StsPolicy, terms: Terms, target: Target) -> Terms:
    judged = Judged("sts", policy.lines, policy.mx)
    check = Check(server_name=target.host, by_authorities=True, by_alternative_name=True)
    if policy.names(target.host):
        if policy.mode == "enforce":
            return replace(terms, word="mta-sts", checks=(check,), clear=False, judged=judged)
        checks = terms.checks if any(each.verifies for each in terms.checks) else (check, *terms.checks)
        return replace(terms, word="mta-sts", checks=checks, judged=judged)
    flaw = Objection("validation-failure", f"the domain's MTA-STS policy does not list {target.host}")
    if policy.mode == "enforce":
        raise Refused(_refused(target, flaw.text, "mta-sts", final=terms.final), "mta-sts", judged, flaw)
    return replace(terms, word="mta-sts", judged=judged, flaw=flaw)


def _refused(target: Target, text: str, word: TlsWord, *, final: bool) -> Ending:
    peer = PeerFacts(host=target.host, destination=target.address, tls_policy=word)
    code, status = (550, "5.7.10") if final else (None, "4.7.5")
    return Ending(state="starttls", result="error", code=code, status=status, description=text, final=final, peer=peer)


def _without_tlsa(target: Target, text: str) -> Ending:
    peer = PeerFacts(host=target.host, destination=target.address, tls_policy="dane")
    return Ending(state="dns", result="timeout", code=451, status="4.4.3", description=text, peer=peer)
