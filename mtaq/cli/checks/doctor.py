"""``mtaq doctor``: diagnose this installation and suggest fixes.

It reports the health assessment and probes the configured services: the broker, the DNS resolvers, our own ports, the
smarthosts and their token endpoints. The exit status is 1 if a check reports an error; warnings do not affect it.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
from collections.abc import AsyncIterator
from dataclasses import replace

from mtaq.admin.diagnostics.broker import check_broker
from mtaq.admin.diagnostics.certificates import check_certificates, read_certificates
from mtaq.admin.diagnostics.cluster import check_peers
from mtaq.admin.diagnostics.docker import check_published_port
from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.admin.diagnostics.health.assessment import assess, describe_disk
from mtaq.admin.diagnostics.health.observation import Observation, observe
from mtaq.admin.diagnostics.host import check_clock, check_instance
from mtaq.admin.diagnostics.outbound import check_outbound
from mtaq.admin.diagnostics.postgresql import check_connection_limit
from mtaq.admin.diagnostics.resolver import check_resolver
from mtaq.admin.diagnostics.routes import ROUTE_RULE_TYPES, check_routes
from mtaq.admin.diagnostics.smtp import check_ports
from mtaq.admin.diagnostics.source_ips import SOURCE_RULE_TYPES, check_source_ips
from mtaq.admin.diagnostics.trial import check_trial_settings
from mtaq.cli.checks.output import print_finding
from mtaq.cli.helpers import add_command, read_database_if_available
from mtaq.cli.parser import Subparsers
from mtaq.cli.settings import load_or_exit
from mtaq.config import Settings
from mtaq.runtime import exits
from mtaq.runtime.loop import run_in_loop

#: Applies to each check, so that one unresponsive service cannot hold up the report.
TIMEOUT_S = 30.0
#: Terminal labels, where they differ from the topic names in ``--json`` output.
_CHECK_LABELS = {"names": "reverse dns", "way out": "outbound"}
#: The topic for each rule or check of the health assessment; the default is "mail flow".
_HEALTH_TOPICS = {
    "stopped": "instance", "worker": "instance", "worker.died": "instance", "away broker": "broker", "queues": "broker",
    "inbox": "broker", "outbox": "broker", "dead": "broker", "unread": "broker", "stuck": "way out",
    "destination": "way out", "failed": "way out", "route": "way out", "token": "way out", "backoff": "way out",
    "disk": "disk", "source-ip": "way out",
}  # fmt: skip


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the command and its arguments."""
    add_command(subparsers, "doctor", _run_doctor)


def _run_doctor(args: argparse.Namespace) -> int:
    report = run_in_loop(run_checks(load_or_exit(args, print_warnings=False)))
    if args.json:
        rows = [
            {"topic": topic, "mark": finding.severity, "text": finding.text, "cure": finding.fix}
            for topic, findings in report.items()
            for finding in findings
        ]
        print(json.dumps(rows, indent=2, ensure_ascii=False))
    else:
        for topic, findings in report.items():
            for index, finding in enumerate(findings):
                print_finding("" if index else _CHECK_LABELS.get(topic, topic), finding)
    has_errors = any(finding.severity is ERROR for findings in report.values() for finding in findings)
    return exits.FAILURE if has_errors else exits.OK


async def run_checks(settings: Settings) -> dict[str, list[Finding]]:
    """Run the health assessment and then all checks concurrently. Return the findings by topic, in display order."""
    # First and alone: on a busy host, the other checks' imports would use up its short timeouts.
    observation = await observe(settings)
    checks = {
        "setup": _check_setup(settings),
        "instance": check_instance(settings),
        "broker": check_broker(settings),
        "cluster": _check_cluster(settings),
        "dns": check_resolver(settings),
        "names": _check_reverse_dns(settings),
        "ports": check_ports(settings),
        "way out": _check_delivery(settings, observation),
        "certificates": check_certificates(settings),
        "clock": check_clock(settings),
    }
    findings = dict(zip(checks, await asyncio.gather(*map(_collect_findings, checks.values())), strict=True))
    return _add_health_findings(findings, observation)


def _add_health_findings(findings: dict[str, list[Finding]], observation: Observation) -> dict[str, list[Finding]]:
    """Merge the problems from the health assessment into the findings, by topic and without duplicates."""
    problems = assess(observation)
    triggered_rules = {problem.rule for problem in problems}
    findings["disk"] = [
        Finding(OK, describe_disk(disk)) for disk in observation.disks if f"disk {disk.key}" not in triggered_rules
    ]
    findings["mail flow"] = [] if problems else [Finding(OK, "no problems found")]
    if "away broker" in triggered_rules:
        findings["broker"] = []
    certificate_rules = {
        f"{check} {certificate.path}"
        for certificate in read_certificates(observation.settings)
        for check in ("end", "chain")
    }
    for problem in problems:
        if problem.rule in certificate_rules:  # the certificate check reports the same
            continue
        finding = problem.to_finding()
        if problem.check == "stopped":  # doctor is also run before the first start
            finding = replace(finding, severity=WARNING)
        findings[_HEALTH_TOPICS.get(problem.rule) or _HEALTH_TOPICS.get(problem.check, "mail flow")].append(finding)
    return findings


async def _check_setup(settings: Settings) -> AsyncIterator[Finding]:
    if open_relay := check_published_port(settings, os.environ):
        yield open_relay
    async for finding in check_trial_settings(settings):
        yield finding
    for warning in settings.warnings:
        yield Finding(WARNING, warning)


async def _check_cluster(settings: Settings) -> AsyncIterator[Finding]:
    async for finding in check_peers(settings):
        yield finding
    async for finding in check_connection_limit(settings):
        yield finding


async def _check_reverse_dns(settings: Settings) -> AsyncIterator[Finding]:
    rules = await asyncio.to_thread(
        lambda: read_database_if_available(settings, lambda database: database.read(SOURCE_RULE_TYPES)[1])
    )
    async for finding in check_source_ips(settings, rules or {}):
        yield finding


async def _check_delivery(settings: Settings, observation: Observation) -> AsyncIterator[Finding]:
    rules = await asyncio.to_thread(
        lambda: read_database_if_available(settings, lambda database: database.read(ROUTE_RULE_TYPES)[1])
    )
    async for finding in check_routes(settings, rules or {}):
        yield finding
    async for finding in check_outbound(settings, observation.mail):
        yield finding


async def _collect_findings(check: AsyncIterator[Finding]) -> list[Finding]:
    findings: list[Finding] = []
    try:
        async with asyncio.timeout(TIMEOUT_S):
            async for finding in check:
                findings.append(finding)
    except TimeoutError:
        findings.append(Finding(ERROR, f"the check timed out after {TIMEOUT_S:g} s"))
    except Exception as error:  # one crashing check must not hide the others
        findings.append(Finding(ERROR, f"the check failed: {type(error).__name__}: {error}"))
    return findings
