"""Check the DNS records of a sending domain, and suggest corrections. Requires the ``check-domain`` extra.

checkdmarc validates record syntax. It blocks, so it runs in threads, using the same DNS servers as our resolver.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

import checkdmarc.dmarc
import checkdmarc.mta_sts
import checkdmarc.smtp_tls_reporting
import checkdmarc.spf

from mtaq.admin.diagnostics.dkim_record import check_dkim_record
from mtaq.admin.diagnostics.dkim_signing import check_signing_key
from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.admin.diagnostics.resolver import DNS_TIMEOUT_S
from mtaq.admin.diagnostics.source_ips import check_ptr
from mtaq.admin.diagnostics.spf import check_spf_coverage
from mtaq.admin.diagnostics.txt_records import decode_txt, format_txt
from mtaq.config import Settings
from mtaq.deliver.alignment import find_alignment
from mtaq.model.dns import DnsAnswer, DnsLookup, DnsQuery, DnsStatus
from mtaq.protocols.dns.blocking import create_blocking_resolver
from mtaq.protocols.mailauth.lookup import run_dns_steps
from mtaq.protocols.smtp.grammar import parse_domain, to_a_label_domain
from mtaq.rules.patterns import covering_domains
from mtaq.rules.types.dkim import DkimKey


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainChecks:
    """All checks for one domain.

    Attributes:
        domain: In ASCII form (A-labels).
        sources: Source IP -> EHLO name.
        keys: All stored DKIM keys. Those that apply to the domain are tested.
        selectors: Additional DKIM selectors to look up.
    """

    settings: Settings
    domain: str
    sources: Mapping[str, str]
    keys: Sequence[DkimKey]
    selectors: Sequence[str]
    lookup: DnsLookup
    now: datetime

    async def run(self) -> list[tuple[str, Finding]]:
        """Run the checks concurrently, and return (topic, finding) pairs in display order."""
        keys = {key.id.removesuffix(f"._domainkey.{self.domain}"): key for key in self.keys if self._key_applies(key)}
        selectors = dict.fromkeys([*keys, *map(str.lower, self.selectors)])
        dkim_checks = {f"DKIM {selector}": self._check_dkim(selector, keys.get(selector)) for selector in selectors}
        checks = {
            "MX": self._check_mx(),
            "SPF": self._check_spf(),
            **(dkim_checks or {"DKIM": _report_no_keys()}),
            "DMARC": self._check_dmarc(),
            "MTA-STS": self._check_mta_sts(),
            "TLS-RPT": self._check_tls_rpt(),
            **{f"PTR {ip}": self._check_ptr(ip) for ip in self.sources},
        }
        if (address := self.settings.feedback.feedback_address) is not None:
            feedback_checks = replace(self, domain=address.partition("@")[2])
            checks |= {
                "Feedback MX": feedback_checks._check_feedback_mx(),
                "Feedback SPF": feedback_checks._check_spf(),
                "Alignment": self._check_alignment(feedback_checks.domain),
            }
        results = await asyncio.gather(*checks.values())
        return [(topic, finding) for topic, findings in zip(checks, results, strict=True) for finding in findings]

    def _key_applies(self, key: DkimKey) -> bool:
        if key.is_expired(self.now):
            return False
        domain = parse_domain(self.domain)  # keys use the Unicode form
        return key.domain == domain or not set(key.signs).isdisjoint(covering_domains(domain))

    async def _check_mx(self) -> list[Finding]:
        answer = await self.lookup(DnsQuery(self.domain, "MX"))
        hosts = [name for _, name in sorted(answer.records)]
        if answer.status is DnsStatus.FAILED:
            return _report_lookup_failure(answer)
        if hosts == [""]:
            return [Finding(ERROR, "the domain has a null MX, so it cannot receive replies or bounces")]
        if hosts:
            return [Finding(OK, ", ".join(hosts))]
        if answer.status is DnsStatus.NO_NAME:
            return [Finding(ERROR, "the domain does not exist")]
        hostname = next(iter(self.sources.values()), self.settings.reception.smtp_hostname)
        records = (f"{self.domain}. MX 10 {hostname}.",) if hostname else ()
        return [
            Finding(WARNING, "no MX record; replies and bounces fall back to the A or AAAA record", records=records)
        ]

    async def _check_feedback_mx(self) -> list[Finding]:
        """Check that bounces to the domain reach mtaq. Receivers reject mail whose return path has no MX host."""
        answer = await self.lookup(DnsQuery(self.domain, "MX"))
        if answer.status is DnsStatus.FAILED:
            return _report_lookup_failure(answer)
        hosts = [name for _, name in sorted(answer.records) if name]
        own_names = list(filter(None, (self.settings.reception.smtp_hostname, *self.sources.values())))
        records = tuple(f"{self.domain}. MX 10 {name}." for name in own_names[:1])
        if not hosts:
            return [Finding(ERROR, f"{self.domain} has no MX host, so bounces cannot reach mtaq", records=records)]
        if {name.lower() for name in own_names}.isdisjoint(host.lower() for host in hosts):
            return [Finding(WARNING, f"{self.domain}: check that {', '.join(hosts)} is mtaq, or passes mail to it")]
        return [Finding(OK, f"{self.domain}: {', '.join(hosts)}")]

    async def _check_alignment(self, feedback_domain: str) -> list[Finding]:
        """Report whether the domain's mail can have a return path in *feedback_domain* and still pass DMARC."""
        author_patterns = covering_domains(parse_domain(self.domain))
        signing_domains = [
            to_a_label_domain(key.domain)
            for key in self.keys
            if not (key.is_expired(self.now) or set(key.signs).isdisjoint(author_patterns))
            and (key.starts_at is None or key.starts_at <= self.now)
        ]
        steps = find_alignment(
            self.domain, sender_domain=self.domain, new_domain=feedback_domain, signing_domains=signing_domains
        )
        alignment = await run_dns_steps(steps, self.lookup)
        if alignment == "lost":
            text = (
                f"neither {feedback_domain} nor a stored DKIM key is aligned for DMARC, so mail keeps its own return "
                f"path and mtaq misses its late bounces; add a key with `mtaq dkim generate {self.domain} SELECTOR`"
            )
            return [Finding(WARNING, text)]
        if alignment == "unknown":
            return [Finding(WARNING, "DNS lookup failed; until DMARC alignment is known, mail keeps its return path")]
        reasons = {"dkim": "a DKIM key is aligned for DMARC", "spf": f"{feedback_domain} is aligned for DMARC"}
        return [Finding(OK, f"{reasons.get(alignment, 'no DMARC policy applies')}, so return paths can be signed")]

    async def _check_spf(self) -> list[Finding]:
        answer = await self.lookup(DnsQuery(self.domain, "TXT"))
        if answer.status is DnsStatus.FAILED:
            return _report_lookup_failure(answer)
        records = [text for text in decode_txt(answer) if text.lower().partition(" ")[0] == "v=spf1"]
        findings = _report_to_findings(await self._run_checkdmarc(checkdmarc.spf.check_spf)) if records else []
        smarthost = self.settings.deliver.smarthost
        return findings + await check_spf_coverage(self.domain, records, self.sources, smarthost, self.lookup)

    async def _check_dkim(self, selector: str, key: DkimKey | None) -> list[Finding]:
        answer = await self.lookup(DnsQuery(key.id if key else f"{selector}._domainkey.{self.domain}", "TXT"))
        if key is None:
            return [check_dkim_record(answer, None).finding]
        return [await asyncio.to_thread(check_signing_key, answer, key, self.now)]

    async def _check_dmarc(self) -> list[Finding]:
        report = await self._run_checkdmarc(checkdmarc.dmarc.check_dmarc)
        if report.get("record") is not None or report.get("valid"):
            return _report_to_findings(report)
        name = f"_dmarc.{self.domain}"
        answer = await self.lookup(DnsQuery(name, "TXT"))
        if answer.status is DnsStatus.FAILED:
            return _report_lookup_failure(answer)
        record = format_txt(name, f"v=DMARC1; p=none; rua=mailto:dmarc-reports@{self.domain}")
        return [Finding(ERROR, str(report.get("error", "no record")), records=(record,))]

    async def _check_mta_sts(self) -> list[Finding]:
        name = f"_mta-sts.{self.domain}"
        answer = await self.lookup(DnsQuery(name, "TXT"))
        if answer.status is DnsStatus.FAILED:
            return _report_lookup_failure(answer)
        if answer.status is DnsStatus.RECORDS:
            return _report_to_findings(await self._run_checkdmarc(checkdmarc.mta_sts.check_mta_sts))
        text = f"no policy; publish the record and serve https://mta-sts.{self.domain}/.well-known/mta-sts.txt"
        return [Finding(WARNING, text, records=(format_txt(name, f"v=STSv1; id={self.now:%Y%m%d%H%M%S}"),))]

    async def _check_tls_rpt(self) -> list[Finding]:
        report = await self._run_checkdmarc(checkdmarc.smtp_tls_reporting.check_smtp_tls_reporting)
        if report.get("valid"):
            return _report_to_findings(report)
        record = format_txt(f"_smtp._tls.{self.domain}", f"v=TLSRPTv1; rua=mailto:tls-reports@{self.domain}")
        return [Finding(WARNING, str(report.get("error", "no record")), records=(record,))]

    async def _check_ptr(self, ip: str) -> list[Finding]:
        return [(await check_ptr(ip, self.sources[ip], self.lookup)).finding]

    async def _run_checkdmarc(self, check: Callable[..., Mapping[str, Any]]) -> Mapping[str, Any]:
        options = self.settings.dns
        resolver = create_blocking_resolver([(server.host, server.port) for server in options.dns_nameserver])
        timeout_s = min(options.dns_timeout, DNS_TIMEOUT_S)
        return await asyncio.to_thread(check, self.domain, resolver=resolver, timeout=timeout_s, retries=0)


async def _report_no_keys() -> list[Finding]:
    text = "no signing key for this domain; add one with `mtaq dkim generate DOMAIN SELECTOR`, or pass --selector"
    return [Finding(WARNING, text)]


def _report_lookup_failure(answer: DnsAnswer) -> list[Finding]:
    return [Finding(WARNING, f"DNS lookup failed: {answer.reason}")]


def _report_to_findings(report: Mapping[str, Any]) -> list[Finding]:
    """Convert a checkdmarc report, including its warnings, to findings."""
    warnings = [Finding(WARNING, str(warning)) for warning in report.get("warnings") or ()]
    if not report.get("valid"):
        return [Finding(ERROR, str(report.get("error", "invalid record"))), *warnings]
    return [Finding(OK, str(report.get("record") or "valid")), *warnings]
