"""List the source IPs of outbound mail, and check their reverse DNS (PTR records)."""

from __future__ import annotations

import asyncio
import ipaddress
import shlex
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Literal, NamedTuple

from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.admin.diagnostics.resolver import DNS_TIMEOUT_S
from mtaq.config import Settings
from mtaq.model.dns import DnsLookup
from mtaq.model.times import utc_now
from mtaq.net.addresses import is_private, list_host_ips
from mtaq.protocols.dns.resolver import create_resolver
from mtaq.protocols.mailauth.iprev import check_iprev
from mtaq.protocols.mailauth.lookup import run_dns_steps
from mtaq.rules.rule import Rule
from mtaq.rules.types.pool import Pool
from mtaq.rules.types.source import Source

#: The rule types that name source IPs.
SOURCE_RULE_TYPES = ("sources", "pools")

RulesByType = Mapping[str, Sequence[Rule]]
PtrState = Literal["right", "differs", "wrong", "private", "unknown"]
"""These values are part of the REST API."""


class PtrCheck(NamedTuple):
    """The result of a reverse DNS check. ``hostname`` is empty if no PTR record was found."""

    state: PtrState
    finding: Finding
    hostname: str = ""


def list_source_ips(settings: Settings, rules: RulesByType, observed_ips: Iterable[str] = ()) -> dict[str, str]:
    """Map each source IP to its EHLO name, which is empty if none is configured.

    Covers ``smtp-default-ips``, source rules, pools and any *observed_ips*. Falls back to this host's addresses.
    """
    now = utc_now()
    active_rules = [rule for name in SOURCE_RULE_TYPES for rule in rules.get(name, ()) if not rule.is_expired(now)]
    ehlo_names = {rule.ip: rule.ehlo_name for rule in active_rules if isinstance(rule, Source)}
    pool_ips = [member.ip for rule in active_rules if isinstance(rule, Pool) for member in rule.members]
    ips = [*settings.deliver.smtp_default_ips, *ehlo_names, *pool_ips, *observed_ips] or list_host_ips()
    return {ip: ehlo_names.get(ip) or settings.reception.smtp_hostname or "" for ip in ips}


async def check_source_ips(settings: Settings, rules: RulesByType) -> AsyncIterator[Finding]:
    """Check the reverse DNS of every source IP."""
    resolver = create_resolver(settings)
    checks = [
        check_public_ptr(ip, ehlo_name, resolver.bounded_lookup(timeout_s=DNS_TIMEOUT_S))
        for ip, ehlo_name in list_source_ips(settings, rules).items()
    ]
    for check in await asyncio.gather(*checks):
        finding = check.finding
        if finding.severity is ERROR and settings.deliver.smarthost is not None:
            finding = replace(finding, severity=WARNING, text=f"{finding.text} unless it goes through the smarthost")
        yield finding


async def check_public_ptr(ip: str, ehlo_name: str, lookup: DnsLookup) -> PtrCheck:
    """Like ``check_ptr``, but skip the lookup for a private IP, which receivers never see."""
    if is_private(ip):
        text = f"{ip} is a private address; receivers check the reverse DNS of your public IP instead"
        return PtrCheck("private", Finding(WARNING, text))
    return await check_ptr(ip, ehlo_name, lookup)


async def check_ptr(ip: str, ehlo_name: str, lookup: DnsLookup) -> PtrCheck:
    """Check that *ip* has forward-confirmed reverse DNS, and that it matches *ehlo_name* unless that is empty."""
    result = await run_dns_steps(check_iprev(ip), lookup)
    hostname = result.name or ""
    if result.result == "temperror":
        return PtrCheck(
            "unknown", Finding(WARNING, f"the reverse DNS lookup for {ip} failed", f"dig -x {ip}"), hostname
        )
    records = _list_expected_records(ip, ehlo_name) if ehlo_name else ()
    if result.result != "pass":
        text = f"no forward-confirmed reverse DNS for {ip}; large providers reject its mail"
        fix = (
            f"ask your hosting provider for a PTR record to {ehlo_name or 'your hostname'}, which must resolve to {ip}"
        )
        return PtrCheck("wrong", Finding(ERROR, text, fix, records), hostname)
    if ehlo_name and hostname.lower() != ehlo_name.lower():
        text = f"the reverse DNS of {ip} is {hostname}, but its EHLO name is {ehlo_name}"
        fix = f"mtaq source set {ip} {shlex.quote(hostname)}"
        return PtrCheck("differs", Finding(WARNING, text, fix, records), hostname)
    return PtrCheck("right", Finding(OK, f"the reverse DNS of {ip} is {hostname} (forward-confirmed)"), hostname)


def _list_expected_records(ip: str, hostname: str) -> tuple[str, ...]:
    address = ipaddress.ip_address(ip)
    return f"{address.reverse_pointer}. PTR {hostname}.", f"{hostname}. {'AAAA' if address.version == 6 else 'A'} {ip}"
