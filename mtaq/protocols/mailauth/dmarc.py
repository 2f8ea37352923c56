"""Evaluate DMARC for a message's From domain (RFC 9989).

The inputs are the SPF and DKIM results; DNS is queried only for policies. The disposition is what the policy requests,
and the operator decides whether to enforce it. A DNS failure gives ``temperror``, with no policy applied (RFC 9989
§5.3.6). The standard does not cover a message with no identifiable author (§4.4, §11.5). Because such a message could
be used to bypass DMARC, it gives ``permerror`` with the disposition ``reject``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from mtaq.protocols.mailauth.dmarc_record import POLICIES, DmarcRecord, Policy
from mtaq.protocols.mailauth.dmarc_walk import DmarcLookupError, DmarcTree
from mtaq.protocols.mailauth.from_field import to_a_label_domain
from mtaq.protocols.mailauth.lookup import DnsSteps
from mtaq.protocols.mailauth.verdict import AuthResult, Verdict

#: Limit on signing domains: each may need a tree walk, and a check's DNS queries are limited.
MAX_IDENTIFIERS = 8


@dataclass(frozen=True, slots=True)
class DmarcResult:
    """The result of DMARC evaluation.

    Attributes:
        result: The result; ``none`` if there is no policy.
        domain: The Author Domain as A-labels, if any; with several authors, the one that determined the result.
        policy: The requested policy: ``p``, or a parent domain's ``sp`` or ``np``; ``None`` if unknown.
        policy_domain: The domain where the record was found (RFC 9989 §3.2.5).
        test: Whether the record has ``t=y``, which lowers the policy by one level.
        spf_aligned: Whether SPF passed for an aligned domain.
        dkim_aligned: Whether DKIM passed for an aligned domain.
        reason: A human-readable explanation, if one is needed.
    """

    result: AuthResult
    domain: str | None = None
    policy: Policy | None = None
    policy_domain: str | None = None
    test: bool = False
    spf_aligned: bool = False
    dkim_aligned: bool = False
    reason: str | None = None

    @property
    def effective_policy(self) -> Policy | None:
        """The policy to apply. With ``t=y``, it is one level less strict than published (RFC 9989 §4.7)."""
        if self.policy is None or not self.test:
            return self.policy
        return POLICIES[max(0, POLICIES.index(self.policy) - 1)]

    @property
    def disposition(self) -> Policy:
        """The requested handling: ``none`` unless the result is ``fail`` or ``permerror``."""
        if self.result == "permerror":
            return "reject"
        return (self.effective_policy or "none") if self.result == "fail" else "none"

    def to_json(self) -> Sequence[dict[str, Any]]:
        """Return the ``checks[]`` entry."""
        item: dict[str, Any] = {"dmarc": self.result}
        optional_properties = {"header.from": self.domain, "policy": self.policy, "reason": self.reason}
        item |= {key: value for key, value in optional_properties.items() if value is not None}
        item |= {"disposition": self.disposition, "aligned": {"spf": self.spf_aligned, "dkim": self.dkim_aligned}}
        return [item]

    def verdicts(self) -> Sequence[Verdict]:
        """Return the Authentication-Results entry (RFC 9989 §9.1)."""
        properties = [("header.from", self.domain)] if self.domain is not None else []
        if self.policy is not None:
            properties.append(("policy.dmarc", self.disposition))
        return [Verdict("dmarc", self.result, self.reason, tuple(properties))]


@dataclass(frozen=True, slots=True)
class AuthorPolicy:
    """The outcome of policy discovery for one Author Domain, before SPF and DKIM are considered.

    Attributes:
        partial_result: The result so far.
        record: The applicable record; ``None`` if ``partial_result`` is final.
        tree: The cached DNS lookups.
        lookup_error: Why the exact policy is unknown. If set, the message can pass but cannot fail.
    """

    partial_result: DmarcResult
    record: DmarcRecord | None
    tree: DmarcTree
    lookup_error: str | None = None


def make_invalid_author_result(problem: str) -> DmarcResult:
    """Return the result for a message whose Author Domain cannot be determined."""
    return DmarcResult("permerror", reason=problem)


def find_policy(author: str, tree: DmarcTree) -> DnsSteps[AuthorPolicy]:
    """Discover the DMARC policy for *author* (RFC 9989 §4.10.1).

    Do not wait for SPF and DKIM before calling this. The sender controls the domains that those checks query, and could
    stall the queries until no time is left for the policy lookup.

    Args:
        tree: Caches the lookups. It must not be shared by concurrent walks.
    """
    try:
        match = yield from tree.policy_record(author)
    except DmarcLookupError as error:
        return AuthorPolicy(DmarcResult("temperror", author, reason=str(error)), None, tree)
    if match is None:
        return AuthorPolicy(DmarcResult("none", author), None, tree)
    policy_domain, record = match
    if record.policy is None:
        reason = f"the DMARC record of {policy_domain} has no valid policy"
        return AuthorPolicy(DmarcResult("none", author, reason=reason), None, tree)
    try:
        policy = yield from _select_policy(author, policy_domain, record, tree)
    except DmarcLookupError as error:
        return AuthorPolicy(DmarcResult("none", author, None, policy_domain), record, tree, str(error))
    return AuthorPolicy(DmarcResult("none", author, policy, policy_domain, record.test), record, tree)


def evaluate_dmarc(
    policies: Sequence[AuthorPolicy], *, spf: tuple[str, str] | None, dkim: Sequence[tuple[str, str]]
) -> DnsSteps[DmarcResult]:
    """Evaluate each author's policy and return the most severe result (RFC 9989 §11.5).

    Args:
        policies: The results of ``find_policy``; never empty.
        spf: The domain and result of the MAIL FROM identity, which is the HELO name for the null sender (RFC 7208
            §2.4). The HELO identity alone does not count (RFC 9989 §4.4.2).
        dkim: The signing domain (``d=``) and result of each signature.
    """
    identifiers, tree = _Identifiers.from_results(spf, dkim), DmarcTree.merge([policy.tree for policy in policies])
    results = []
    for policy in policies:
        results.append((yield from _evaluate_author(policy, identifiers, tree)))
    return max(results, key=_rank_by_severity)


def _rank_by_severity(result: DmarcResult) -> int:
    """Rank a DMARC result by how strict its disposition is (RFC 9989 §11.5), then by its result code."""
    if result.disposition != "none":
        return 10 + POLICIES.index(result.disposition)
    return ("pass", "none", "fail", "temperror").index(result.result)


@dataclass(frozen=True, slots=True)
class _Identifiers:
    """The SPF and DKIM domains that passed, and those whose result is unknown because of a DNS failure."""

    spf: tuple[str, ...]
    dkim: tuple[str, ...]
    spf_temperror_domains: tuple[str, ...]
    dkim_temperror_domains: tuple[str, ...]

    @classmethod
    def from_results(cls, spf: tuple[str, str] | None, dkim: Sequence[tuple[str, str]]) -> _Identifiers:
        spf_identities = [spf] if spf is not None else []
        dkim_pass_domains = _list_domains_with_result(dkim, "pass")[:MAX_IDENTIFIERS]
        temperror_domains = _list_domains_with_result(dkim, "temperror")[: MAX_IDENTIFIERS - len(dkim_pass_domains)]
        return cls(
            _list_domains_with_result(spf_identities, "pass"),
            dkim_pass_domains,
            _list_domains_with_result(spf_identities, "temperror"),
            temperror_domains,
        )


def _list_domains_with_result(identities: Sequence[tuple[str, str]], wanted_result: str) -> tuple[str, ...]:
    domains = (to_a_label_domain(domain) for domain, result in identities if result == wanted_result)
    return tuple(dict.fromkeys(domain for domain in domains if domain is not None))


def _evaluate_author(policy: AuthorPolicy, identifiers: _Identifiers, tree: DmarcTree) -> DnsSteps[DmarcResult]:
    if policy.record is None:
        return policy.partial_result
    result = yield from _check_alignment(policy.partial_result, policy.record, identifiers, tree)
    if policy.lookup_error is None or result.result == "pass":
        return result
    return replace(result, result="temperror", reason=policy.lookup_error)


def _select_policy(author: str, policy_domain: str, record: DmarcRecord, tree: DmarcTree) -> DnsSteps[Policy | None]:
    """Return the policy in *record* that applies to *author* (RFC 9989 §4.10.1)."""
    if author == policy_domain:
        return record.policy
    if record.nonexistent_policy == record.subdomain_policy or (yield from tree.exists(author)):
        return record.subdomain_policy
    return record.nonexistent_policy


def _check_alignment(
    result: DmarcResult, record: DmarcRecord, identifiers: _Identifiers, tree: DmarcTree
) -> DnsSteps[DmarcResult]:
    """Check identifier alignment and return the final DMARC result.

    DMARC passes if SPF or DKIM passed for an aligned domain (RFC 9989 §5.3.5).
    """
    author = result.domain or ""
    spf = yield from tree.check_alignment(author, identifiers.spf, strict=record.strict_spf)
    dkim = yield from tree.check_alignment(author, identifiers.dkim, strict=record.strict_dkim)
    result = replace(result, spf_aligned=spf is True, dkim_aligned=dkim is True)
    if spf is True or dkim is True:
        return replace(result, result="pass")
    if spf is None or dkim is None:
        return replace(result, result="temperror", reason="temporary DNS failure while checking alignment")
    # An SPF or DKIM temperror matters only if that domain could have made the message pass.
    if (
        yield from tree.check_alignment(author, identifiers.spf_temperror_domains, strict=record.strict_spf)
    ) is not False:
        return replace(result, result="temperror", reason="temporary SPF error for an aligned domain")
    if (
        yield from tree.check_alignment(author, identifiers.dkim_temperror_domains, strict=record.strict_dkim)
    ) is not False:
        return replace(result, result="temperror", reason="temporary DKIM error for an aligned domain")
    return replace(result, result="fail", reason=_describe_failure(result, identifiers))


def _describe_failure(result: DmarcResult, identifiers: _Identifiers) -> str:
    passing_domains_text = ", ".join(
        [*(f"spf {name}" for name in identifiers.spf), *(f"dkim {name}" for name in identifiers.dkim)]
    )
    reason = f"not aligned: {passing_domains_text}" if passing_domains_text else "neither SPF nor DKIM passed"
    return f"{reason}; policy from {result.policy_domain}" + (", in test mode" if result.test else "")
