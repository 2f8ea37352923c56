"""DANE and MTA-STS, with a signed zone behind Unbound, an HTTPS policy server and MX hosts with TLS."""

from __future__ import annotations

import contextlib
import functools
import itertools
import re
import ssl
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
import trustme

from mtaq.deliver.tls.dane import Tlsa
from mtaq.deliver.tls.mta_sts_policies import StsPolicyCache
from mtaq.deliver.tls.mta_sts_store import PolicyStore
from mtaq.deliver.tls.policy import TlsPolicies
from mtaq.deliver.tls.session import TlsSession
from mtaq.net.tls import client_context
from mtaq.protocols.dns.resolver import Resolver, ResolverOptions
from mtaq.rules.scopes import Scope
from mtaq.rules.types.tls import TlsLevel
from mtaq.telemetry.events import EventLog
from tests.support.certificates import Issued, issue
from tests.support.delivery import (
    START,
    Clock,
    DeliveryHarness,
    Lines,
    network_context,
    options,
    outbox_json,
    set_rules,
)
from tests.support.fake_mx import FakeMx, Script
from tests.support.policy_server import PolicyServer, policy
from tests.support.ports import free_port
from tests.support.unbound import PROGRAM, Unbound

pytestmark = [
    pytest.mark.peers,
    pytest.mark.skipif(PROGRAM is None, reason="install unbound (Debian package) to run this"),
    pytest.mark.compiled,
]

PORT = free_port()
WEB_CA = trustme.CA()
ROOT = issue("root", authority=True)
FORGED = "bogus.signed.test"


@dataclass
class Host:
    """An MX host, with its certificate and TLSA records."""

    name: str
    certificate: Issued | trustme.LeafCert
    records: tuple[Tlsa, ...] = ()
    numbers = itertools.count(1)
    ip: str = field(default_factory=lambda: f"127.0.83.{next(Host.numbers)}")

    @functools.cached_property
    def context(self) -> ssl.SSLContext:
        """The server's TLS context. It records SNI names in ``names``."""
        self.names: list[str | None] = []
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.sni_callback = lambda session, name, _: self.names.append(name)
        if isinstance(self.certificate, trustme.LeafCert):
            self.certificate.configure_cert(context)
        else:
            configure(context, self.certificate.pem)
        return context

    def zone(self) -> str:
        """Return the host's zone file records."""
        lines = [
            f"{self.name}. IN A {self.ip}",
            *(f"_{PORT}._tcp.{self.name}. IN TLSA {each}" for each in self.records),
        ]
        return "\n".join(lines) + "\n"


def configure(context: ssl.SSLContext, pem: bytes) -> None:
    """Load a key and certificate chain from memory."""
    with trustme.Blob(pem).tempfile() as path:
        context.load_cert_chain(path)


def make_host(name: str, *parameters: tuple[int, int, int], wrong: bool = False, **options: Any) -> Host:
    """Return a host with a certificate issued by ``ROOT``. With *wrong*, its TLSA records do not match."""
    certificate = issue(name, ROOT, **{"dns": [name], **options})
    certificate_by_usage = {3: certificate, 2: ROOT}
    records = [
        certificate_by_usage[fields[0]].tlsa(*fields) if fields[0] in certificate_by_usage else Tlsa(*fields, bytes(32))
        for fields in parameters
    ]
    if wrong:
        records = [record._replace(data=bytes(len(record.data))) for record in records]
    return Host(name, certificate, tuple(records))


EE = make_host("ee.signed.test", (3, 1, 1))
TA = make_host("ta.signed.test", (2, 0, 1))
EXPIRED = make_host("old.signed.test", (3, 1, 1), dns=["another.test"], expired=True)
WRONG = make_host("wrong.signed.test", (3, 1, 1), wrong=True)
NAMED = make_host("named.signed.test", (2, 1, 1), dns=["mail.signed.test"])
UNUSABLE = make_host("useless.signed.test", (1, 1, 1))
PLAIN = make_host("plain.signed.test")
BOGUS = make_host(FORGED, (3, 1, 1))
REAL = make_host("real.signed.test", (3, 1, 1))
OUTSIDE = make_host("outside.insecure.test")
UNSIGNED = make_host("unproved.insecure.test", (3, 1, 1), wrong=True)
TRUSTED = Host("trusted.insecure.test", WEB_CA.issue_cert("trusted.insecure.test"))
UNTRUSTED = Host("strange.insecure.test", trustme.CA().issue_cert("strange.insecure.test"))
BOTH = Host("both.signed.test", WEB_CA.issue_cert("both.signed.test"), (WRONG.records[0],))
ALIAS = OUTSIDE.certificate.tlsa(3) if isinstance(OUTSIDE.certificate, Issued) else None

HOSTS = (EE, TA, EXPIRED, WRONG, NAMED, UNUSABLE, PLAIN, BOGUS, REAL, OUTSIDE, UNSIGNED, TRUSTED, UNTRUSTED, BOTH)
DOMAINS = {
    "many.signed.test": [(5, FORGED), (10, WRONG.name), (20, EE.name)],
    "mail.signed.test": [(10, NAMED.name)],
    "neighbour.signed.test": [(10, NAMED.name)],
    "alias.signed.test": [(10, "cname.signed.test")],
    "out.signed.test": [(10, "out-cname.signed.test")],
    "a.insecure.test": [(10, TRUSTED.name)],
    "b.insecure.test": [(10, TRUSTED.name)],
    "two.insecure.test": [(10, UNTRUSTED.name), (20, TRUSTED.name)],
    "lone.insecure.test": [(10, EE.name)],
    "proved.signed.test": [(10, TRUSTED.name)],
} | {f"at.{host.name}": [(10, host.name)] for host in HOSTS}


def zone(origin: str) -> str:
    """Return the zone file records for *origin*."""
    lines = [host.zone() for host in HOSTS if host.name.endswith(origin)]
    for domain, hosts in DOMAINS.items():
        if domain.endswith(origin):
            lines += [f"{domain}. IN MX {preference} {host}.\n" for preference, host in hosts]
            lines.append(f'_mta-sts.{domain}. IN TXT "v=STSv1; id=1"\n')
    if origin == "signed.test":
        lines.append(f"cname.signed.test. IN CNAME {REAL.name}.\nout-cname.signed.test. IN CNAME {OUTSIDE.name}.\n")
        lines.append(f"_{PORT}._tcp.out-cname.signed.test. IN TLSA {ALIAS}\n")
    return "".join(lines)


@pytest.fixture(scope="module")
def unbound(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Unbound]:
    """A validating resolver. One host's TLSA record is altered after signing."""
    directory = tmp_path_factory.mktemp("unbound")
    resolver = Unbound(directory, signed=zone("signed.test"), insecure=zone("insecure.test"))
    file: Path = directory / "signed.test"
    forged, count = re.subn(rf"(?m)^(_{PORT}\._tcp\.bogus \d+ IN TLSA 3 1 1 )\S{{4}}", r"\g<1>ffff", file.read_text())
    assert count == 1
    file.write_text(forged)
    with resolver as running:
        yield running


@dataclass
class Sender:
    """A delivery service, and the TLS sessions that it recorded for TLS reporting."""

    harness: DeliveryHarness
    web: PolicyServer
    sessions: list[tuple[str, TlsSession]]

    async def send(self, domain: str, queue: str = "success", **properties: Any) -> dict[str, Any]:
        """Deliver a message to *domain*, and return the last attempt published to *queue*."""
        await self.harness.deliver(outbox_json(f"bob@{domain}", **properties))
        assert self.harness.queues.stored[queue], dict(self.harness.queues.stored)
        result: dict[str, Any] = self.harness.queues.stored[queue][-1].json["results"][-1]
        return result

    def failures(self, domain: str) -> list[tuple[str, str | None]]:
        """Return the policy type and failure reason of each TLS session for *domain*."""
        return [(session.applied_policy.type, session.failure) for name, session in self.sessions if name == domain]


@contextlib.asynccontextmanager
async def sender(unbound: Unbound, directory: Path, *, trust_ad: bool = True, **changes: Any) -> AsyncIterator[Sender]:
    """Run a delivery service that uses Unbound and fetches all policies from one web server."""
    clock, lines = Clock(), Lines()
    names = Resolver(ResolverOptions(nameservers=(unbound.address,), hosts=Path("/nonexistent"), trust_ad=trust_ad))
    sessions: list[tuple[str, TlsSession]] = []
    verified = client_context(verified=True)
    WEB_CA.configure_trust(verified)
    domains = [f"mta-sts.{domain}" for domain in DOMAINS]
    async with PolicyServer(WEB_CA, *domains, response=b"HTTP/1.1 404 No\r\n\r\n") as web:
        sts = StsPolicyCache(
            lookup=names.lookup,
            fetch=web.fetcher(),
            store=PolicyStore(directory / "mta-sts"),
            clock=clock,
            events=EventLog(lines, node="test", clock=clock),
        )
        tls = TlsPolicies(
            ("dane", "mta-sts"),
            resolver=names,
            trusts_dnssec=trust_ad,
            sts=sts,
            on_session=lambda domain, session: sessions.append((domain, session)),
            clock=clock,
        )
        harness = DeliveryHarness(
            options=options(delivery_port=PORT, **changes),
            resolver=names,
            tls=tls,
            clock=clock,
            network=network_context(verified_tls=verified),
        )
        async with harness:
            yield Sender(harness, web, sessions)


@contextlib.asynccontextmanager
async def running(host: Host, script: Script | None = None) -> AsyncIterator[FakeMx]:
    """Run *host*, with TLS unless *script* says otherwise."""
    async with FakeMx(script or Script(tls=host.context), ip=host.ip, port=PORT) as mx:
        yield mx


@pytest.fixture
async def mail(unbound: Unbound, tmp_path: Path) -> AsyncIterator[Sender]:
    """A delivery service with default settings and a trusted resolver."""
    async with sender(unbound, tmp_path) as started:
        yield started


# DANE


@pytest.mark.parametrize("host", [EE, TA, EXPIRED], ids=lambda host: host.name)
async def test_dane_verifies_host_matching_its_tlsa_record(mail: Sender, host: Host) -> None:
    """DANE-EE ignores the certificate's name and expiry, and DANE-TA matches its issuer."""
    async with running(host) as mx:
        result = await mail.send(f"at.{host.name}")
        assert (result["tls-policy"], result["certificate"]["verified"], mx.mail[0].secure) == ("dane", True, True)
        assert host.names == [host.name]
        assert mail.failures(f"at.{host.name}") == [("tlsa", None)]


async def test_dane_mismatch_defers_mail_without_plaintext_fallback(mail: Sender) -> None:
    async with running(WRONG) as mx:
        result = await mail.send(f"at.{WRONG.name}", "retry")
        assert (result["state"], result["result"], result["status"]) == ("starttls", "error", "4.7.5")
        assert (result["tls-policy"], result["certificate"]["verified"], result["category"]) == ("dane", False, "tls")
        assert mx.mail == []
        assert len(mx.dialogs) == 1
        assert mail.failures(f"at.{WRONG.name}") == [("tlsa", "validation-failure")]


async def test_dane_only_rule_defers_mail_to_host_without_tlsa_records(mail: Sender) -> None:
    entry = TlsLevel(created_at=START, scope=Scope(), level="dane-only")
    set_rules(mail.harness.control, "tls_levels", entry)
    async with running(EE) as dane_host, running(TRUSTED) as trusted:
        result = await mail.send(f"at.{EE.name}")
        assert (result["tls-policy"], result["certificate"]["verified"], len(dane_host.mail)) == ("dane", True, 1)
        result = await mail.send("a.insecure.test", "retry")
        assert (result["state"], result["status"], result["tls-policy"]) == ("starttls", "4.7.5", "dane")
        assert trusted.dialogs == []


@pytest.mark.parametrize("script", [Script(), Script(break_tls=True)], ids=["no STARTTLS", "broken"])
async def test_dane_defers_mail_when_starttls_is_stripped_or_broken(mail: Sender, script: Script) -> None:
    async with running(EE, script) as mx:
        result = await mail.send(f"at.{EE.name}", "retry")
        assert (result["state"], mx.mail) == ("starttls", [])


async def test_host_without_tlsa_records_gets_opportunistic_tls(mail: Sender) -> None:
    domain = f"at.{PLAIN.name}"
    async with running(PLAIN) as mx:
        result = await mail.send(domain)
        assert (result["tls-policy"], result["certificate"]["verified"]) == ("opportunistic", False)
        mx.scripts = [Script()]
        assert mx.mail[0].secure
    assert mail.failures(domain) == [("no-policy-found", None)]


async def test_dane_is_not_applied_when_tlsa_or_mx_records_are_unsigned(mail: Sender) -> None:
    async with running(UNSIGNED), running(EE, Script(tls=WRONG.context)):
        assert (await mail.send(f"at.{UNSIGNED.name}"))["tls-policy"] == "opportunistic"
        assert (await mail.send("lone.insecure.test"))["tls-policy"] == "opportunistic"


async def test_dane_is_disabled_without_dns_trust_ad(unbound: Unbound, tmp_path: Path) -> None:
    async with sender(unbound, tmp_path, trust_ad=False) as mail, running(WRONG):
        assert (await mail.send(f"at.{WRONG.name}"))["tls-policy"] == "opportunistic"


async def test_bogus_tlsa_signature_defers_mail_without_connecting(mail: Sender) -> None:
    async with running(BOGUS) as mx:
        result = await mail.send(f"at.{BOGUS.name}", "retry")
        assert (result["state"], result["result"], result["code"]) == ("dns", "timeout", 451)
        assert mx.dialogs == []
        assert mail.failures(f"at.{BOGUS.name}") == [("tlsa", "dnssec-invalid")]


async def test_delivery_falls_back_to_next_mx_after_dane_failures(mail: Sender) -> None:
    async with running(BOGUS) as bogus, running(WRONG) as wrong, running(EE) as matching:
        result = await mail.send("many.signed.test")
        assert result["to"] == EE.ip
        assert (bogus.mail, wrong.mail, len(matching.mail)) == ([], [], 1)
        sessions = [("tlsa", "dnssec-invalid"), ("tlsa", "validation-failure"), ("tlsa", None)]
        assert mail.failures("many.signed.test") == sessions


async def test_dane_looks_up_tlsa_at_cname_target_only_if_target_is_signed(mail: Sender) -> None:
    """Otherwise it uses the original name (RFC 7672 §2.2.2)."""
    async with running(REAL), running(OUTSIDE):
        assert (await mail.send("alias.signed.test"))["tls-policy"] == "dane"
        assert REAL.names == [REAL.name]
        assert (await mail.send("out.signed.test"))["tls-policy"] == "dane"
        assert OUTSIDE.names == ["out-cname.signed.test"]


async def test_dane_ta_certificate_naming_recipient_domain_is_valid_only_for_that_domain(mail: Sender) -> None:
    """RFC 7672 §3.2.2. Another domain on the same host must not reuse the connection."""
    async with running(NAMED):
        assert (await mail.send("mail.signed.test"))["certificate"]["verified"] is True
        await mail.send("neighbour.signed.test", "retry")
        assert mail.failures("neighbour.signed.test") == [("tlsa", "certificate-host-mismatch")]


async def test_unusable_tlsa_records_require_tls_without_verification(mail: Sender) -> None:
    """RFC 7672 §2.2."""
    domain = f"at.{UNUSABLE.name}"
    async with running(UNUSABLE) as mx:
        result = await mail.send(domain)
        assert (result["tls-policy"], result["certificate"]["verified"]) == ("dane", False)
        assert mail.failures(domain) == [("tlsa", "tlsa-invalid")]
        mx.scripts = [Script()]
    async with running(UNUSABLE, Script()) as mx:
        mail.harness.queues.stored.clear()
        await mail.send(domain, "retry")
        assert mx.mail == []


async def test_dane_satisfies_verified_security_without_trusted_ca(mail: Sender) -> None:
    async with running(EE), running(PLAIN):
        assert (await mail.send(f"at.{EE.name}", security="verified"))["certificate"]["verified"] is True
        await mail.send(f"at.{PLAIN.name}", "retry", security="verified")


async def test_optional_security_ignores_dane_and_sends_in_plaintext(mail: Sender) -> None:
    async with running(WRONG) as mx:
        assert (await mail.send(f"at.{WRONG.name}", security="optional"))["tls-policy"] == "none"
        assert not mx.mail[0].secure


# MTA-STS


async def test_mta_sts_enforce_verifies_host_listed_in_policy(mail: Sender) -> None:
    mail.web.serve(policy("enforce", "*.insecure.test"))
    async with running(TRUSTED) as mx:
        result = await mail.send("a.insecure.test")
        assert (result["tls-policy"], result["certificate"]["verified"]) == ("mta-sts", True)
        assert mx.mail[0].secure
        assert mail.failures("a.insecure.test") == [("sts", None)]


@pytest.mark.parametrize("script", [Script(), Script(break_tls=True), Script(tls=UNTRUSTED.context)])
async def test_mta_sts_enforce_defers_mail_without_valid_tls(mail: Sender, script: Script) -> None:
    mail.web.serve(policy("enforce", TRUSTED.name))
    async with running(TRUSTED, script) as mx:
        result = await mail.send("a.insecure.test", "retry")
        assert (result["state"], result["tls-policy"], mx.mail) == ("starttls", "mta-sts", [])


async def test_mta_sts_enforce_skips_mx_host_not_listed_in_policy(mail: Sender) -> None:
    mail.web.serve(policy("enforce", TRUSTED.name))
    async with running(UNTRUSTED) as untrusted, running(TRUSTED) as mx:
        assert (await mail.send("two.insecure.test"))["to"] == TRUSTED.ip
        assert (untrusted.dialogs, len(mx.mail)) == ([], 1)
        assert mail.failures("two.insecure.test") == [("sts", "validation-failure"), ("sts", None)]
        result = await mail.send(f"at.{UNTRUSTED.name}", "retry")
        assert (result["state"], result["status"], untrusted.dialogs) == ("starttls", "4.7.5", [])


async def test_unfetchable_mta_sts_policy_falls_back_to_opportunistic_tls(mail: Sender) -> None:
    async with running(UNTRUSTED):
        assert (await mail.send(f"at.{UNTRUSTED.name}"))["tls-policy"] == "opportunistic"


async def test_cached_mta_sts_policy_is_enforced_after_restart_without_refetch(
    unbound: Unbound, tmp_path: Path
) -> None:
    async with sender(unbound, tmp_path) as before, running(TRUSTED):
        before.web.serve(policy("enforce", TRUSTED.name))
        await before.send("a.insecure.test")
    async with sender(unbound, tmp_path) as after, running(TRUSTED, Script()) as mx:
        assert (await after.send("a.insecure.test", "retry"))["tls-policy"] == "mta-sts"
        assert (mx.mail, after.web.requests) == ([], [])


@pytest.mark.parametrize(
    ("script", "secure", "kind"),
    [
        (Script(tls=UNTRUSTED.context), True, "certificate-not-trusted"),
        (Script(), False, "starttls-not-supported"),
        (Script(break_tls=True), False, "validation-failure"),
    ],
)
async def test_mta_sts_testing_mode_records_tls_failure_but_delivers(
    mail: Sender, script: Script, secure: bool, kind: str
) -> None:
    mail.web.serve(policy("testing", TRUSTED.name))
    async with running(TRUSTED, script) as mx:
        result = await mail.send("a.insecure.test")
        assert (result["tls-policy"], mx.mail[0].secure) == ("mta-sts", secure)
        assert mail.failures("a.insecure.test") == [("sts", kind)]


async def test_mta_sts_testing_mode_delivers_to_host_not_listed_in_policy(mail: Sender) -> None:
    mail.web.serve(policy("testing", "other.test"))
    async with running(UNTRUSTED):
        await mail.send(f"at.{UNTRUSTED.name}")
        assert mail.failures(f"at.{UNTRUSTED.name}") == [("sts", "validation-failure")]


async def test_dane_takes_precedence_over_mta_sts(mail: Sender) -> None:
    """RFC 8461 §2."""
    mail.web.serve(policy("enforce", EE.name, BOTH.name))
    async with running(EE), running(BOTH) as mx:
        assert (await mail.send(f"at.{EE.name}"))["tls-policy"] == "dane"
        assert (await mail.send(f"at.{BOTH.name}", "retry"))["tls-policy"] == "dane"
        assert mx.mail == []


async def test_domains_on_same_mx_share_connection_only_with_equal_mta_sts_policy(mail: Sender) -> None:
    mail.web.serve(policy("enforce", TRUSTED.name))
    async with running(TRUSTED) as mx:
        await mail.send("a.insecure.test")
        await mail.send("b.insecure.test")
        assert len(mx.dialogs) == 1
        mail.web.serve("nothing")
        await mail.send(f"at.{TRUSTED.name}")
        assert len(mx.dialogs) == 2
        assert mail.failures("b.insecure.test") == [("sts", None)]


# TLS-Required and REQUIRETLS


async def test_tls_required_no_header_overrides_dane_and_mta_sts_but_not_security_property(mail: Sender) -> None:
    """The header is ``TLS-Required: No`` (RFC 8689 §5). Such sessions are not recorded for TLS reports."""
    mail.web.serve(policy("enforce", "other.test"))
    mime = "TLS-Required: No\r\nSubject: your certificate\r\n\r\nhas ended\r\n"
    async with running(WRONG) as wrong, running(TRUSTED, Script()) as mx:
        assert (await mail.send(f"at.{WRONG.name}", mime=mime))["tls-policy"] == "opportunistic"
        await mail.send("a.insecure.test", mime=mime)
        assert (len(wrong.mail), len(mx.mail), mail.sessions) == (1, 1, [])
        await mail.send("a.insecure.test", "retry", mime=mime, security="required")


async def test_requiretls_fails_mail_unless_mx_is_authenticated_and_verified(mail: Sender) -> None:
    """RFC 8689 §2."""
    ehlo = {"EHLO": b"250-mx\r\n250-STARTTLS\r\n250 REQUIRETLS\r\n"}
    script = Script(tls=TRUSTED.context, replies=ehlo)
    async with running(TRUSTED, script) as mx, running(EE, replace(script, tls=EE.context)), running(WRONG):
        result = await mail.send("a.insecure.test", "failure", requiretls=True)
        assert (result["code"], result["status"], mx.dialogs) == (550, "5.7.10", [])
        assert (await mail.send("proved.signed.test", requiretls=True))["tls-policy"] == "verified"
        assert (await mail.send(f"at.{EE.name}", requiretls=True))["tls-policy"] == "dane"
        assert mx.mail[0].commands[0].endswith(" REQUIRETLS")
        result = await mail.send(f"at.{WRONG.name}", "failure", requiretls=True)
        assert (result["state"], result["status"]) == ("starttls", "5.7.10")


async def test_requiretls_accepts_mx_host_listed_in_mta_sts_policy(mail: Sender) -> None:
    mail.web.serve(policy("testing", TRUSTED.name))
    script = Script(tls=TRUSTED.context, replies={"EHLO": b"250-mx\r\n250-STARTTLS\r\n250 REQUIRETLS\r\n"})
    async with running(TRUSTED, script), running(UNTRUSTED):
        assert (await mail.send("a.insecure.test", requiretls=True))["certificate"]["verified"] is True
        await mail.send(f"at.{UNTRUSTED.name}", "failure", requiretls=True)
