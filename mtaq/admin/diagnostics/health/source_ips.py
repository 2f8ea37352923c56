"""Check for source IPs whose host is down."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby

from mtaq.admin.diagnostics.finding import ERROR, WARNING
from mtaq.admin.diagnostics.health.observation import Observation
from mtaq.admin.diagnostics.health.problem import Problem
from mtaq.rules.types.pool import Pool
from mtaq.rules.types.source import Source
from mtaq.storage.postgresql.ip_owners import IpSet

MAX_LISTED_IPS = 5


def check_owners(observation: Observation) -> Iterator[Problem]:
    """Report unavailable source IPs, grouped by host.

    Only IPs that are configured or have mail waiting are reported, because containers leave many unused IPs behind.
    """
    proxied_ips = {rule.ip for rule in observation.rules.get("sources", ()) if isinstance(rule, Source) and rule.proxy}
    unavailable_ips = [entry for entry in observation.unavailable_ips if entry.ip not in proxied_ips]
    unavailable_set = IpSet(entry.ip for entry in unavailable_ips)
    configured_ips = (
        set(map(unavailable_set.find, _list_configured_ips(observation))) if unavailable_set.entries else set()
    )
    relevant_entries = [entry for entry in unavailable_ips if entry.has_waiting_mail or entry.ip in configured_ips]
    for owner, group in groupby(relevant_entries, key=lambda entry: entry.owner):
        entries = sorted(group, key=lambda entry: not entry.has_waiting_mail)
        first_entry, ips = entries[0], ", ".join(entry.ip for entry in entries[:MAX_LISTED_IPS])
        if len(entries) > MAX_LISTED_IPS:
            ips += f" and {len(entries) - MAX_LISTED_IPS} more"
        cause = first_entry.problem or f"is down or no longer has {'it' if len(entries) == 1 else 'them'}"
        effect = (
            "Mail is waiting" if first_entry.has_waiting_mail else "Pools use their other IPs, and other mail waits"
        )
        fix = (
            f"See the log on {owner}."
            if first_entry.problem
            else f"Start delivery on {owner}, or move the IP to another host. "
            f"If it is gone for good, run `mtaq source forget {first_entry.ip.partition('/')[0]}`."
        )
        yield Problem(
            rule=f"source-ip {owner}", severity=ERROR if first_entry.has_waiting_mail else WARNING,
            title=f"No host can send from {ips}", text=f"The host {owner} {cause}. {effect}.", fix=fix,
        )  # fmt: skip


def _list_configured_ips(observation: Observation) -> Iterator[str]:
    yield from observation.settings.deliver.smtp_default_ips
    yield from (rule.ip for rule in observation.rules.get("sources", ()) if isinstance(rule, Source))
    for rule in observation.rules.get("pools", ()):
        if isinstance(rule, Pool):
            yield from (member.ip for member in rule.members)
