"""``mtaq check-domain``: check the DNS records of a sending domain, and print the records to publish.

It changes nothing. The exit status is 1 if a check reports an error.
"""

from __future__ import annotations

import argparse
import json
import platform
import warnings
from collections.abc import Mapping, Sequence

from mtaq.admin.diagnostics.finding import ERROR, Finding
from mtaq.admin.diagnostics.source_ips import SOURCE_RULE_TYPES, list_source_ips
from mtaq.cli.helpers import make_argument_type, read_database
from mtaq.cli.parser import Subparsers, add_plain_command
from mtaq.cli.settings import add_settings_arguments, load_or_exit
from mtaq.cli.terminal import print_error, sanitize_text
from mtaq.model.extras import describe_missing_extra
from mtaq.model.times import utc_now
from mtaq.protocols.dns.resolver import create_resolver
from mtaq.protocols.smtp.grammar import parse_domain, to_a_label_domain
from mtaq.rules.values import parse_ip
from mtaq.runtime import exits
from mtaq.runtime.loop import run_in_loop


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the command and its arguments."""
    parser = add_plain_command(subparsers, "check-domain", _check_domain)
    parser.add_argument("domain", metavar="DOMAIN", type=make_argument_type(_parse_domain), help="the sending domain")
    parser.add_argument(
        "--ip",
        action="append",
        metavar="IP",
        type=make_argument_type(parse_ip),
        help="source IP to check; may be repeated; default: all configured source IPs, including pools",
    )
    parser.add_argument(
        "--selector",
        action="append",
        metavar="NAME",
        help="DKIM selector to check in addition to the stored keys; may be repeated",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")
    add_settings_arguments(parser)


def _parse_domain(text: str) -> str:
    return to_a_label_domain(parse_domain(text.rstrip(".")))


def _check_domain(args: argparse.Namespace) -> int:
    settings = load_or_exit(args)
    try:
        # Importing dnspython's DNSSEC support and pyspf issues warnings that only their maintainers can act on.
        with warnings.catch_warnings(action="ignore"):
            from mtaq.admin.diagnostics.domain import DomainChecks
    except ImportError:
        return print_error("check-domain", describe_missing_extra("check-domain"), exits.UNAVAILABLE)
    rules = read_database(settings, lambda database: database.read([*SOURCE_RULE_TYPES, "dkim_keys"])[1])
    ehlo_names = list_source_ips(settings, rules, args.ip or ())
    smarthost = settings.deliver.smarthost
    ips = args.ip or (() if smarthost else ehlo_names)  # receivers see the smarthost's IPs, not ours

    async def run_checks() -> tuple[dict[str, str], list[tuple[str, Finding]]]:
        resolver = create_resolver(settings)
        hostnames_by_ip = {ip: ehlo_names[ip] or await resolver.reverse(ip) or platform.node() for ip in ips}
        checks = DomainChecks(
            settings=settings,
            domain=args.domain,
            sources=hostnames_by_ip,
            keys=rules["dkim_keys"],
            selectors=args.selector or (),
            lookup=resolver.lookup,
            now=utc_now(),
        )
        return hostnames_by_ip, await checks.run()

    hostnames_by_ip, findings = run_in_loop(run_checks())
    if args.json:
        _print_json(args.domain, hostnames_by_ip, findings)
    else:
        origin = ", ".join(f"{ip} ({name})" for ip, name in hostnames_by_ip.items()) or smarthost or "an unknown IP"
        print(f"{args.domain}, sent from {sanitize_text(origin)}\n")
        _print_findings(findings)
    return exits.FAILURE if any(finding.severity is ERROR for _, finding in findings) else exits.OK


def _print_json(domain: str, hostnames_by_ip: Mapping[str, str], findings: Sequence[tuple[str, Finding]]) -> None:
    report = {
        "domain": domain,
        "sources": [{"ip": ip, "name": name} for ip, name in hostnames_by_ip.items()],
        "findings": [
            {"topic": topic, "verdict": finding.severity, "text": finding.text, "publish": finding.records}
            for topic, finding in findings
        ],
    }
    print(json.dumps(report, indent=2, ensure_ascii=False))


def _print_findings(findings: Sequence[tuple[str, Finding]]) -> None:
    width = max(len(topic) for topic, _ in findings)
    for topic, finding in findings:
        print(f"  {finding.severity.symbol} {topic:<{width}}  {sanitize_text(finding.text)}")
    if records := [record for _, finding in findings for record in finding.records]:
        print("\nTo publish:\n")
        for record in records:
            print(f"  {sanitize_text(record)}")
