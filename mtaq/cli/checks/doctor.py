"""``mtaq doctor``: diagnose this installation and suggest fixes.

It changes nothing, and only contacts configured services: the broker, the DNS resolvers, our own ports, the
smarthosts and their token endpoints. The exit status is 1 if a check reports an error; warnings do not affect it.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import textwrap
from collections.abc import AsyncIterator

from mtaq.cli.helpers import add_command, read_database_if_available
from mtaq.cli.parser import Subparsers
from mtaq.cli.settings import load_or_exit
from mtaq.cli.terminal import sanitize_text
from mtaq.config import Settings
from mtaq.diagnostics.broker import check_broker
from mtaq.diagnostics.certificates import check_certificates
from mtaq.diagnostics.cluster import check_peers
from mtaq.diagnostics.finding import ERROR, Finding
from mtaq.diagnostics.host import check_clock, check_disk_space, check_processes
from mtaq.diagnostics.outbound import check_outbound
from mtaq.diagnostics.resolver import check_resolver
from mtaq.diagnostics.routes import ROUTE_RULE_TYPES, check_routes
from mtaq.diagnostics.smtp import check_ports
from mtaq.diagnostics.source_ips import SOURCE_RULE_TYPES, check_source_ips
from mtaq.runtime import exits
from mtaq.runtime.logs import history_directory
from mtaq.runtime.loop import run_in_loop

#: Applies to each check, so that one unresponsive service cannot hold up the report.
TIMEOUT_S = 30.0
#: Terminal labels, where they differ from the topic names in ``--json`` output.
_LABELS = {"names": "reverse dns", "way out": "outbound"}
_WIDTH = 110
_INDENT = 17


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the command."""
    add_command(
        subparsers, "doctor", _doctor, "diagnose this installation and suggest fixes; exits with 1 if a check fails"
    )


def _doctor(args: argparse.Namespace) -> int:
    report = run_in_loop(run_checks(load_or_exit(args)))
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
                _print_finding("" if index else _LABELS.get(topic, topic), finding)
    failed = any(finding.severity is ERROR for findings in report.values() for finding in findings)
    return exits.FAILURE if failed else exits.OK


async def run_checks(settings: Settings) -> dict[str, list[Finding]]:
    """Run all checks concurrently, and return their findings by topic, in display order."""
    checks = {
        "instance": check_processes(settings),
        "broker": check_broker(settings),
        "cluster": check_peers(settings),
        "dns": check_resolver(settings),
        "names": _check_reverse_dns(settings),
        "ports": check_ports(settings),
        "way out": _check_delivery(settings),
        "certificates": check_certificates(settings),
        "disk": check_disk_space(settings),
        "clock": check_clock(settings),
    }
    return dict(zip(checks, await asyncio.gather(*map(_collect_findings, checks.values())), strict=True))


async def _check_reverse_dns(settings: Settings) -> AsyncIterator[Finding]:
    rules = await asyncio.to_thread(
        lambda: read_database_if_available(settings, lambda database: database.read(SOURCE_RULE_TYPES)[1])
    )
    async for finding in check_source_ips(settings, rules or {}):
        yield finding


async def _check_delivery(settings: Settings) -> AsyncIterator[Finding]:
    rules = await asyncio.to_thread(
        lambda: read_database_if_available(settings, lambda database: database.read(ROUTE_RULE_TYPES)[1])
    )
    for check in (check_outbound(settings, history_directory(settings)), check_routes(settings, rules or {})):
        async for finding in check:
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


def _print_finding(label: str, finding: Finding) -> None:
    prefix = f"{finding.severity.symbol} {label:<{_INDENT - 3}} "
    print(textwrap.fill(sanitize_text(finding.text), _WIDTH, initial_indent=prefix, subsequent_indent=" " * _INDENT))
    if finding.fix:
        print(f"{' ' * _INDENT}→ {sanitize_text(finding.fix)}")
