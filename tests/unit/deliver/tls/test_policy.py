"""Choosing the TLS requirement for an MX host: DANE, MTA-STS and REQUIRETLS."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

import pytest

from mtaq.deliver.attempt_result import HostFailure
from mtaq.deliver.routing.router import Route, Target
from mtaq.deliver.tls.dane import Tlsa
from mtaq.deliver.tls.dane_lookup import MAX_CNAME_CHAIN, TlsaRecords, find_tlsa
from mtaq.deliver.tls.mta_sts import Mode, StsPolicy
from mtaq.deliver.tls.policy import TlsPlan, TlsPolicies, TlsPolicyViolation, TlsRequirement, ignores_policies
from mtaq.deliver.tls.session import AppliedPolicy, TlsSession
from mtaq.model.address import Address
from mtaq.model.dns import DnsAnswer, DnsQuery, DnsStatus, MxHost, Resolved
from mtaq.model.errors import ResolverTimeout
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.rules.types.tls import TlsRuleSecurity

pytestmark = pytest.mark.compiled

MX = "mx.test"
TARGET = Target(MX, "192.0.2.1", 25)
ROUTE = Route(MX, (MxHost(10, MX),), 25)
TLSA = Tlsa(3, 1, 1, bytes(32))
NOW = datetime(2026, 1, 2, tzinfo=UTC)


def found(*records: Any, secure: bool = True) -> DnsAnswer:
    """Return a DNSSEC-validated answer."""
    return DnsAnswer(DnsStatus.RECORDS, records, secure)


class FakeResolver:
    """A fake resolver whose answers are DNSSEC-validated by default."""

    def __init__(self, **answers: DnsAnswer) -> None:
        self.answers: dict[tuple[str, str], DnsAnswer] = {(MX, "A"): found("192.0.2.1")}
        self.hosts: Any = Resolved((MxHost(10, MX),), True)
        self.asked: list[DnsQuery] = []

    async def lookup(self, query: DnsQuery) -> DnsAnswer:
        """Return the configured answer."""
        self.asked.append(query)
        return self.answers.get((query.name, query.record_type), DnsAnswer(DnsStatus.NO_DATA, secure=True))

    async def resolve_mx_with_dnssec(self, domain: str) -> Resolved[MxHost]:
        """Return the configured MX hosts."""
        if isinstance(self.hosts, Exception):
            raise self.hosts
        located: Resolved[MxHost] = self.hosts
        return located


def names(answers: Mapping[str, DnsAnswer]) -> FakeResolver:
    """Return a resolver with answers keyed by ``<type> <name>``."""
    subject = FakeResolver()
    for query, answer in answers.items():
        kind, name = query.split()
        subject.answers[name, kind] = answer
    return subject


FAILED = DnsAnswer(DnsStatus.FAILED, reason="SERVFAIL")
HERE = {f"TLSA _25._tcp.{MX}": found(TLSA)}


@pytest.mark.parametrize(
    ("answers", "base"),
    [
        (HERE, MX),
        ({}, None),
        ({f"TLSA _25._tcp.{MX}": found(TLSA, secure=False)}, None),
        ({**HERE, f"A {MX}": found("192.0.2.1", secure=False)}, None),
        ({**HERE, f"AAAA {MX}": FAILED}, MX),
        ({**HERE, f"CNAME {MX}": found("real.test")}, MX),
        ({**HERE, f"CNAME {MX}": found("real.test"), "TLSA _25._tcp.real.test": found(TLSA)}, "real.test"),
        (
            {
                **HERE, f"CNAME {MX}": found("b.test"), "CNAME b.test": found("c.test"),
                "TLSA _25._tcp.b.test": found(TLSA),
            },
            MX,
        ),
        (
            {
                **HERE, f"A {MX}": found("192.0.2.1", secure=False), f"CNAME {MX}": found("out.test"),
                "TLSA _25._tcp.out.test": found(TLSA),
            },
            MX,
        ),
        ({**HERE, f"A {MX}": found("192.0.2.1", secure=False), f"CNAME {MX}": found("x.test", secure=False)}, None),
        ({**HERE, f"CNAME {MX}": found(MX)}, MX),
    ],
)  # fmt: skip
async def test_tlsa_lookup_follows_secure_cnames_and_falls_back_to_host_name(answers, base):
    """See RFC 7672 §2.2.2."""
    published = await find_tlsa(MX, 25, names(answers).lookup)
    assert published == (None if base is None else TlsaRecords(base, (TLSA,)))


@pytest.mark.parametrize(
    "answers",
    [
        {f"TLSA _25._tcp.{MX}": FAILED},
        {f"A {MX}": FAILED, f"AAAA {MX}": FAILED},
        {f"CNAME {MX}": FAILED},
        {f"A {MX}": found("192.0.2.1", secure=False), f"CNAME {MX}": FAILED},
        {f"CNAME {MX}": found("b.test"), "CNAME b.test": FAILED},
        {f"CNAME {MX}": found("b.test"), "TLSA _25._tcp.b.test": FAILED},
    ],
)
async def test_dns_failure_during_tlsa_lookup_raises(answers):
    """Otherwise an attacker who drops answers could downgrade the connection."""
    with pytest.raises(ResolverTimeout):
        await find_tlsa(MX, 25, names({**HERE, **answers}).lookup)


async def test_tlsa_lookup_skips_ip_addresses_and_limits_cname_chain():
    dns = names({f"CNAME {n}.test": found(f"{n + 1}.test") for n in range(50)} | {"A 0.test": found("192.0.2.1")})
    assert await find_tlsa("192.0.2.1", 25, dns.lookup) is None
    assert dns.asked == []
    await find_tlsa("0.test", 25, dns.lookup)
    assert sum(query.record_type == "CNAME" for query in dns.asked) == MAX_CNAME_CHAIN


def transaction(content: bytes = b"", *, requiretls: bool = False) -> Transaction:
    """A message to a.test."""
    bob = Address("bob", "a.test")
    return Transaction(reverse_path=None, forward_paths=(bob,), content=content, requiretls=requiretls)


class Sts:
    """A fake MTA-STS policy cache."""

    def __init__(self, mode: Mode | None) -> None:
        self.policy = None if mode is None else StsPolicy(mode, (MX,), 86_400)

    async def get(self, domain: str) -> StsPolicy | None:
        """Return the policy of a.test."""
        assert domain in ("a.test", "b.test")
        return self.policy


def policies(dns: FakeResolver, sts: Mode | None = None, **overrides: Any) -> TlsPolicies:
    """Return TLS policies that use *dns*."""
    usual: dict[str, Any] = {"trusts_dnssec": True, "clock": lambda: NOW, **overrides}
    return TlsPolicies(("dane", "mta-sts"), resolver=dns, sts=Sts(sts), **usual)  # type: ignore[arg-type]  # a fake


async def tls_plan(
    security: TlsRuleSecurity,
    answers: Mapping[str, DnsAnswer],
    sts: Mode | None = None,
    route: Route = ROUTE,
    **overrides: Any,
) -> TlsPlan:
    """Return the TLS plan for a message."""
    subject = policies(names(answers), sts, **overrides)
    return await subject.build_plan(await subject.build_requirement(transaction(), route, security), TARGET)


def summarize(result: TlsPlan) -> tuple[str, list[str], bool]:
    """Return the plan's label, its checks, and whether it allows plaintext."""
    kinds = ["dane" if each.tlsa else "authorities" if each.verify_pki else "any" for each in result.checks]
    return result.label, kinds, result.allow_plaintext


@pytest.mark.parametrize(
    ("security", "answers", "sts", "expected"),
    [
        ("optional", HERE, "enforce", ("none", [], True)),
        ("opportunistic", {}, None, ("opportunistic", ["any"], True)),
        ("required", {}, None, ("required", ["any"], False)),
        ("verified", {}, None, ("verified", ["authorities"], False)),
        ("opportunistic", HERE, None, ("dane", ["dane"], False)),
        ("required", HERE, None, ("dane", ["dane"], False)),
        ("verified", HERE, None, ("dane", ["dane"], False)),
        ("opportunistic", HERE, "enforce", ("dane", ["dane"], False)),
        ("opportunistic", {}, "enforce", ("mta-sts", ["authorities"], False)),
        ("required", {}, "enforce", ("mta-sts", ["authorities"], False)),
        ("verified", {}, "enforce", ("mta-sts", ["authorities"], False)),
        ("opportunistic", {}, "testing", ("mta-sts", ["authorities", "any"], True)),
        ("required", {}, "testing", ("mta-sts", ["authorities", "any"], False)),
        ("verified", {}, "testing", ("mta-sts", ["authorities"], False)),
    ],
)
async def test_dane_and_mta_sts_only_raise_tls_level(security, answers, sts, expected):
    """DANE takes precedence over MTA-STS, and `optional` disables both."""
    assert summarize(await tls_plan(security, answers, sts)) == expected


@pytest.mark.parametrize(
    ("security", "sts", "expected"),
    [
        ("opportunistic", None, ("dane", ["any"], False)),
        ("verified", None, ("verified", ["authorities"], False)),
        ("opportunistic", "enforce", ("mta-sts", ["authorities"], False)),
        ("opportunistic", "testing", ("mta-sts", ["authorities", "any"], False)),
    ],
)
async def test_unusable_tlsa_records_still_require_encryption(security, sts, expected):
    subject = await tls_plan(security, {f"TLSA _25._tcp.{MX}": found(Tlsa(0, 1, 1, bytes(32)))}, sts)
    assert summarize(subject) == expected
    assert subject.policy_problem is not None
    assert subject.policy_problem.result_type == "tlsa-invalid"


async def test_dane_only_uses_tlsa_records_regardless_of_other_settings():
    assert summarize(await tls_plan("dane-only", HERE, "enforce")) == ("dane", ["dane"], False)
    subject = policies(names(HERE), "enforce")
    subject.policies = ()
    opt_out = transaction(b"TLS-Required: No\r\n\r\n")
    assert summarize(
        await subject.build_plan(await subject.build_requirement(opt_out, ROUTE, "dane-only"), TARGET)
    ) == (
        "dane",
        ["dane"],
        False,
    )
    named = Route(MX, (MxHost(0, MX),), 25, is_configured=True)
    assert summarize(await tls_plan("dane-only", HERE, None, named))[0] == "dane"


@pytest.mark.parametrize(
    ("answers", "overrides"),
    [
        ({}, {}),
        ({f"TLSA _25._tcp.{MX}": found(TLSA, secure=False)}, {}),
        ({f"TLSA _25._tcp.{MX}": found(Tlsa(0, 1, 1, bytes(32)))}, {}),
        (HERE, {"trusts_dnssec": False}),
        (HERE, {"route": Route("a.test", (), 25)}),
        (HERE, {"route": Route("192.0.2.1", (MxHost(0, "192.0.2.1"),), 25)}),
    ],
    ids=["none", "unproved", "of no use", "no resolver is trusted", "sink", "literal"],
)
async def test_dane_only_defers_without_usable_tlsa_records(answers, overrides):
    with pytest.raises(HostFailure) as caught:
        await tls_plan("dane-only", answers, "enforce", **overrides)
    attempt_result = caught.value.result
    assert (attempt_result.state, attempt_result.result, attempt_result.status, attempt_result.final) == (
        "starttls",
        "error",
        "4.7.5",
        False,
    )
    assert (attempt_result.peer.tls_policy, attempt_result.peer.host) == ("dane", MX)


async def test_dane_is_not_used_without_dnssec_validated_mx():
    for hosts in (
        Resolved((MxHost(10, MX),)),
        Resolved((MxHost(10, "other.test"),), True),
        ResolverTimeout("silent"),
    ):
        dns = names(HERE)
        dns.hosts = hosts
        subject = policies(dns)
        assert not (await subject.build_requirement(transaction(), ROUTE, "opportunistic")).dane
    assert summarize(await tls_plan("opportunistic", HERE, trusts_dnssec=False))[0] == "opportunistic"


async def test_explicitly_configured_next_hop_uses_dane_but_not_mta_sts():
    named = Route(MX, (MxHost(0, MX),), 25, is_configured=True)
    assert summarize(await tls_plan("opportunistic", HERE, "enforce", named))[0] == "dane"
    assert summarize(await tls_plan("opportunistic", {}, "enforce", named))[0] == "opportunistic"


@pytest.mark.parametrize(
    "route", [Route("a.test", (), 25), Route("192.0.2.1", (MxHost(0, "192.0.2.1"),), 25)], ids=["sink", "literal"]
)
async def test_sink_and_address_literal_have_no_tls_policies(route):
    assert summarize(await tls_plan("opportunistic", HERE, "enforce", route))[0] == "opportunistic"


async def test_tlsa_lookup_failure_or_mta_sts_mismatch_defers_and_is_reported():
    subject = policies(names({f"TLSA _25._tcp.{MX}": FAILED}))
    with pytest.raises(TlsPolicyViolation) as caught:
        await subject.build_plan(await subject.build_requirement(transaction(), ROUTE, "opportunistic"), TARGET)
    assert (caught.value.session.failure, caught.value.result.final) == ("dnssec-invalid", False)
    requirement = TlsRequirement(security="opportunistic", sts=StsPolicy("enforce", ("other.test",), 1))
    with pytest.raises(TlsPolicyViolation) as caught:
        await subject.build_plan(requirement, TARGET)
    assert (caught.value.session.applied_policy.type, caught.value.result.final) == ("sts", False)


async def test_requiretls_fails_permanently_without_authenticated_mx():
    """See RFC 8689 §4.2.1."""
    dns = names({})
    dns.hosts = Resolved((MxHost(10, MX),))
    subject = policies(dns)
    with pytest.raises(HostFailure) as caught:
        await subject.build_plan(
            await subject.build_requirement(transaction(requiretls=True), ROUTE, "verified"), TARGET
        )
    attempt_result = caught.value.result
    assert (attempt_result.final, attempt_result.code, attempt_result.status) == (True, 550, "5.7.10")


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"TLS-Required: No\r\n\r\n", True),
        (b"Subject: x\r\ntls-required:\tNO \r\n\r\nbody", True),
        (b"TLS-Required: No", True),
        (b"TLS-Required: Yes\r\n\r\n", False),
        (b"TLS-Required: No\r\nTLS-Required: No\r\n\r\n", False),
        (b"Subject: TLS-Required: No\r\n\r\n", False),
        (b"Subject: x\r\n\r\nTLS-Required: No\r\n", False),
        (b"", False),
    ],
)
async def test_tls_required_no_header_disables_policies_unless_requiretls(content, expected):
    """See RFC 8689 §5."""
    assert ignores_policies(content) is expected
    subject = policies(names(HERE), "enforce")
    requirement = await subject.build_requirement(transaction(content), ROUTE, "opportunistic")
    assert (requirement == TlsRequirement(security="opportunistic", is_reportable=False)) is expected
    assert (await subject.build_requirement(transaction(content, requiretls=True), ROUTE, "verified")).dane


async def test_domains_share_tls_requirement_unless_certificate_names_differ():
    subject = policies(names(HERE))
    other = Transaction(reverse_path=None, forward_paths=(Address("bob", "b.test"),), content=b"")
    assert await subject.build_requirement(transaction(), ROUTE, "opportunistic") == await subject.build_requirement(
        other, ROUTE, "opportunistic"
    )
    subject = policies(names({f"TLSA _25._tcp.{MX}": found(Tlsa(2, 1, 1, bytes(32)))}))
    requirements = [await subject.build_requirement(each, ROUTE, "opportunistic") for each in (transaction(), other)]
    assert [requirement.names for requirement in requirements] == [("a.test",), ("b.test",)]


async def test_tls_session_is_reported_once_per_domain():
    counted: list[str] = []
    subject = policies(names({}), on_session=lambda domain, session: counted.append(domain))
    session = TlsSession(applied_policy=AppliedPolicy("sts"), mx_host=MX)
    for domain in ("a.test", "b.test", "a.test"):
        subject.report_sessions(domain, [session])
    assert counted == ["a.test", "b.test"]
