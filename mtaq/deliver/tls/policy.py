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
from functools import lru_cache
from typing import Final, Literal

from mtaq.config import Security, TlsPolicyName
from mtaq.deliver.attempt_result import AttemptResult, HostFailure, PeerInfo
from mtaq.deliver.routing.router import Route, Target
from mtaq.deliver.tls import dane
from mtaq.deliver.tls.certificate import peer_certificate_chain
from mtaq.deliver.tls.dane import Tlsa
from mtaq.deliver.tls.dane_lookup import TlsaRecords, find_tlsa
from mtaq.deliver.tls.mta_sts import StsPolicy
from mtaq.deliver.tls.mta_sts_policies import StsPolicyCache
from mtaq.deliver.tls.session import NO_POLICY, AppliedPolicy, TlsProblem, TlsSession, count_session
from mtaq.model.errors import NoSuchDomain, OutOfFiles, ResolverTimeout
from mtaq.model.ip import is_ip
from mtaq.protocols.dns.resolver import Resolver
from mtaq.protocols.mime.headers import header_end, iter_fields
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.protocols.smtp.grammar import to_a_label_domain
from mtaq.rules.types.tls import TlsRuleSecurity

TlsPolicyLabel = Literal["none", "opportunistic", "required", "verified", "dane", "mta-sts"]
"""Values of ``tls-policy`` in results."""

#: Timeout for prefetching the TLSA records of all MX hosts.
TLSA_PREFETCH_TIMEOUT_S: Final = 10.0
#: Maximum domains that one session is reported for.
MAX_DOMAINS: Final = 1_000

_TLS_REQUIRED_HEADER: Final = re.compile(rb"\n(?i:tls-required)[ \t]*:")  # a leading literal is found much faster
#: Cached, because each hostname would otherwise raise three exceptions per message.
_is_ip: Final = lru_cache(maxsize=4096)(is_ip)


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsRequirement:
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
    mx_is_trusted: bool = False
    is_reportable: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsCheck:
    """The verification settings for one handshake.

    Attributes:
        server_name: The SNI hostname.
        verify_pki: Verify the certificate against the system CAs.
        require_san: Require the hostname to be a subject alternative name (RFC 8461 §4.1).
        tlsa: Usable TLSA records that the chain must match; empty without DANE.
        names: Acceptable certificate names for DANE.
    """

    server_name: str
    verify_pki: bool = False
    require_san: bool = False
    tlsa: tuple[Tlsa, ...] = ()
    names: tuple[str, ...] = ()

    @property
    def verifies(self) -> bool:
        """Whether passing this check authenticates the server."""
        return self.verify_pki or bool(self.tlsa)

    def verify_peer(self, session: ssl.SSLObject, now: datetime) -> TlsProblem | None:
        """Run the checks that ``ssl`` does not perform; return the problem, if any."""
        if self.tlsa:
            return dane.verify_chain(peer_certificate_chain(session), self.tlsa, self.names, now=now)
        if self.require_san:
            alt_names = (session.getpeercert() or {}).get("subjectAltName", ())
            if not any(alt_name[0] == "DNS" for alt_name in alt_names):
                return TlsProblem("certificate-host-mismatch", "the certificate has no subject alternative name")
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsPlan:
    """How to secure the connection to one MX host.

    Attributes:
        label: The ``tls-policy`` value for results.
        checks: Handshakes to try, strictest first, each on a new connection.
        allow_plaintext: Whether to fall back to plaintext if TLS fails or is not offered.
        final: Whether a failure is permanent.
        applied_policy: The policy named in TLS reports.
        policy_problem: A problem that is reported but does not block delivery.
    """

    label: TlsPolicyLabel
    checks: tuple[TlsCheck, ...] = ()
    allow_plaintext: bool = False
    final: bool = False
    applied_policy: AppliedPolicy = NO_POLICY
    policy_problem: TlsProblem | None = None


def ignores_policies(content: bytes) -> bool:
    """Return whether ``TLS-Required: No`` asks us to ignore the recipient's TLS policies (RFC 8689 §5)."""
    if _TLS_REQUIRED_HEADER.search(b"\n" + content[: header_end(content)]) is None:
        return False
    values = [
        field.value.lower() for field in iter_fields(content, unlimited=True) if field.name.lower() == b"tls-required"
    ]
    return values == [b"no"]


class TlsPolicyViolation(HostFailure):
    """The policy rules out this host, regardless of its certificate."""

    def __init__(
        self, result: AttemptResult, label: TlsPolicyLabel, applied_policy: AppliedPolicy, problem: TlsProblem
    ) -> None:
        super().__init__(result)
        peer = result.peer
        self.session = count_session(
            label,
            TlsSession(
                applied_policy=applied_policy,
                mx_host=peer.host if peer is not None else "",
                remote_ip=(peer.destination if peer is not None else None) or "",
                failure=problem.result_type,
                reason=problem.text,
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
        resolver: Resolver | None = None,
        trusts_dnssec: bool = False,
        sts: StsPolicyCache | None = None,
        on_session: Callable[[str, TlsSession], None] | None = None,
        clock: Callable[[], datetime],
    ) -> None:
        self.policies = policies
        self.clock = clock
        self._resolver = resolver
        self._trusts_dnssec = trusts_dnssec
        self._sts = sts
        self._on_session = on_session

    def needs_lookups(self, route: Route) -> bool:
        """Return whether ``build_requirement`` may have to wait for DNS or an MTA-STS policy."""
        return self._resolver is not None and not route.is_configured

    async def build_requirement(self, transaction: Transaction, route: Route, level: TlsRuleSecurity) -> TlsRequirement:
        """Return the TLS requirement of *transaction* on *route*.

        Args:
            level: The TLS level from the message, rules, smarthost or configuration.
        """
        dane_only = level == "dane-only"
        security: Security = "required" if level == "dane-only" else level
        resolver, requiretls, domain = self._resolver, transaction.requiretls, transaction.forward_paths[0].domain
        is_address_literal = not route.hosts or (not route.is_configured and _is_ip(route.hosts[0].name))
        if resolver is None or is_address_literal:
            return TlsRequirement(
                security=security, dane_only=dane_only, requiretls=requiretls, mx_is_trusted=requiretls
            )
        if not requiretls and not dane_only and ignores_policies(transaction.content):
            return TlsRequirement(security=security, is_reportable=False)
        if security == "optional":
            return TlsRequirement(security=security)
        mx_is_trusted = route.is_configured or await self._is_dnssec_validated(domain, route, resolver)
        sts = None
        if "mta-sts" in self.policies and self._sts is not None and not route.is_configured:
            sts = await self._sts.get(to_a_label_domain(domain))
        uses_dane = mx_is_trusted and self._trusts_dnssec and (dane_only or "dane" in self.policies)
        return TlsRequirement(
            security=security,
            dane=uses_dane,
            dane_only=dane_only,
            sts=sts,
            names=await self._list_extra_certificate_names(domain, route, resolver)
            if uses_dane and not route.is_configured
            else (),
            requiretls=requiretls,
            mx_is_trusted=requiretls and mx_is_trusted,
        )

    def report_sessions(self, domain: str, sessions: Sequence[TlsSession]) -> None:
        """Report each TLS session once for *domain*, even if it carried several messages."""
        for session in sessions:
            if self._on_session is not None and domain not in session.domains and len(session.domains) < MAX_DOMAINS:
                session.domains.add(domain)
                self._on_session(domain, session)

    async def _is_dnssec_validated(self, domain: str, route: Route, resolver: Resolver) -> bool:
        """Return whether DNSSEC validates the hosts of *route* as MX hosts of *domain*."""
        try:
            mx_answer = await resolver.resolve_mx_with_dnssec(to_a_label_domain(domain))
        except (NoSuchDomain, ResolverTimeout, ValueError):
            return False
        return mx_answer.secure and {host.name for host in route.hosts} <= {host.name for host in mx_answer.items}

    async def _list_extra_certificate_names(self, domain: str, route: Route, resolver: Resolver) -> tuple[str, ...]:
        """Return *domain* as an acceptable certificate name if any host uses DANE-TA (RFC 7672 §3.2.2).

        The accepted names then depend on *domain*, so the connection cannot be shared with other domains.
        """
        lookups = [find_tlsa(host.name, host.port or route.port, resolver.lookup) for host in route.hosts]
        try:
            async with asyncio.timeout(TLSA_PREFETCH_TIMEOUT_S):
                tlsa_results = await asyncio.gather(*lookups, return_exceptions=True)
        except TimeoutError:
            return ()
        records = [record for answer in tlsa_results if isinstance(answer, TlsaRecords) for record in answer.records]
        return (to_a_label_domain(domain),) if any(record.usage == dane.DANE_TA for record in records) else ()

    async def build_plan(self, requirement: TlsRequirement, target: Target) -> TlsPlan:
        """Return the TLS plan for *target*.

        Raises:
            HostFailure: The policy rules out this host.
            OutOfFiles: No file descriptor is available for a DNS query.
        """
        tlsa = None
        if requirement.dane and self._resolver is not None:
            try:
                tlsa = await find_tlsa(target.host, target.port, self._resolver.lookup)
            except OutOfFiles:
                raise
            except ResolverTimeout as error:
                problem = TlsProblem("dnssec-invalid", str(error))
                raise TlsPolicyViolation(
                    _make_tlsa_timeout_result(target, problem.text), "dane", AppliedPolicy("tlsa"), problem
                ) from error
        if requirement.dane_only and (tlsa is None or not dane.usable_records(tlsa.records)):
            text = f"DANE is required, but {target.host} has no usable DNSSEC-validated TLSA record"
            raise HostFailure(_make_policy_failure_result(target, text, "dane", final=False))
        if tlsa is None:
            return _plan_without_dane(requirement, target)
        return _plan_with_dane(tlsa, requirement, target)


def _plan_with_dane(tlsa: TlsaRecords, requirement: TlsRequirement, target: Target) -> TlsPlan:
    records = dane.usable_records(tlsa.records)
    applied_policy = AppliedPolicy("tlsa", tuple(map(str, tlsa.records[: dane.MAX_RECORDS])))
    if records:
        names = tuple(dict.fromkeys((tlsa.base, target.host, *requirement.names)))
        check = TlsCheck(server_name=tlsa.base, tlsa=records, names=names)
        return TlsPlan(label="dane", checks=(check,), final=requirement.requiretls, applied_policy=applied_policy)
    # RFC 7672 §2.2: with only unusable records, TLS is mandatory but DANE cannot authenticate the host.
    plan = _plan_without_dane(requirement, target)
    problem = TlsProblem("tlsa-invalid", "no TLSA record is usable")
    label: TlsPolicyLabel = plan.label if plan.checks and plan.checks[0].verifies else "dane"
    return replace(plan, label=label, allow_plaintext=False, applied_policy=applied_policy, policy_problem=problem)


def _plan_without_dane(requirement: TlsRequirement, target: Target) -> TlsPlan:
    policy = requirement.sts
    if requirement.requiretls and not (
        requirement.mx_is_trusted or (policy is not None and policy.allows_host(target.host))
    ):
        text = f"REQUIRETLS: neither DNSSEC nor MTA-STS confirms that {target.host} is an MX host of the domain"
        raise HostFailure(_make_policy_failure_result(target, text, "verified", final=True))
    plan = _plan_from_level(requirement, target)
    return plan if policy is None else _apply_sts_policy(policy, plan, target)


def _plan_from_level(requirement: TlsRequirement, target: Target) -> TlsPlan:
    security, final = requirement.security, requirement.requiretls
    if security == "optional":
        return TlsPlan(label="none", allow_plaintext=True)
    check = TlsCheck(server_name=target.host, verify_pki=security == "verified")
    return TlsPlan(label=security, checks=(check,), allow_plaintext=security == "opportunistic", final=final)


def _apply_sts_policy(policy: StsPolicy, plan: TlsPlan, target: Target) -> TlsPlan:
    applied_policy = AppliedPolicy("sts", policy.lines, policy.mx)
    check = TlsCheck(server_name=target.host, verify_pki=True, require_san=True)
    if policy.allows_host(target.host):
        if policy.mode == "enforce":
            return replace(plan, label="mta-sts", checks=(check,), allow_plaintext=False, applied_policy=applied_policy)
        checks = (
            plan.checks if any(existing_check.verifies for existing_check in plan.checks) else (check, *plan.checks)
        )
        return replace(plan, label="mta-sts", checks=checks, applied_policy=applied_policy)
    problem = TlsProblem("validation-failure", f"the domain's MTA-STS policy does not list {target.host}")
    if policy.mode == "enforce":
        raise TlsPolicyViolation(
            _make_policy_failure_result(target, problem.text, "mta-sts", final=plan.final),
            "mta-sts",
            applied_policy,
            problem,
        )
    return replace(plan, label="mta-sts", applied_policy=applied_policy, policy_problem=problem)


def _make_policy_failure_result(target: Target, text: str, label: TlsPolicyLabel, *, final: bool) -> AttemptResult:
    peer = PeerInfo(host=target.host, destination=target.address, tls_policy=label)
    code, status = (550, "5.7.10") if final else (None, "4.7.5")
    return AttemptResult(
        state="starttls", result="error", code=code, status=status, description=text, final=final, peer=peer
    )


def _make_tlsa_timeout_result(target: Target, text: str) -> AttemptResult:
    peer = PeerInfo(host=target.host, destination=target.address, tls_policy="dane")
    return AttemptResult(state="dns", result="timeout", code=451, status="4.4.3", description=text, peer=peer)
