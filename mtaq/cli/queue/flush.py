"""``mtaq flush``: retry deferred messages immediately."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Sequence

from mtaq.broker.port import Broker
from mtaq.broker.requeue import DEFAULT_DELAY_REASONS, DELAY_REASONS, RequeueFilter
from mtaq.cli.helpers import add_command, exit_with_usage_error, make_argument_type
from mtaq.cli.parser import Subparsers
from mtaq.cli.queue.helpers import run_with_broker
from mtaq.config import Settings
from mtaq.model.queue_message import ScanCounts
from mtaq.rules.values import parse_ip, parse_scope_domain, parse_site
from mtaq.runtime import exits


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``flush`` command."""
    parser = add_command(subparsers, "flush", _flush)
    parser.add_argument(
        "site", nargs="?", metavar="SITE", type=make_argument_type(parse_site),
        help="a site name, one of its MX hosts, or an MX wildcard such as *.example.com",
    )  # fmt: skip
    parser.add_argument(
        "--domain", metavar="DOMAIN", type=make_argument_type(parse_scope_domain),
        help="only this recipient domain; *.example.com matches all subdomains",
    )  # fmt: skip
    parser.add_argument(
        "--source", metavar="IP", type=make_argument_type(parse_ip), help=("only messages assigned to this source IP")
    )
    parser.add_argument(
        "--id", dest="ids", metavar="ID", action="append", default=[], help="only this message ID; may be repeated"
    )
    parser.add_argument(
        "--cause", dest="causes", action="append", choices=DELAY_REASONS, default=[],
        help="only messages delayed for this reason; may be repeated; default: all except scheduled",
    )  # fmt: skip
    parser.add_argument("--all", action="store_true", help="retry all deferred messages")


def _flush(args: argparse.Namespace) -> int:
    flush_filter = _build_filter(args)

    async def operation(settings: Settings, broker: Broker) -> ScanCounts:
        from mtaq.admin.flush import flush_deferred

        return await flush_deferred(
            broker,
            settings,
            flush_filter,
            on_wait=lambda: print("waiting for another sweep to finish", file=sys.stderr),
        )

    started_at = time.monotonic()
    result = run_with_broker(args, operation, audit_command=_format_audit_command(args))
    if args.json:
        print(json.dumps({"looked-at": result.seen, "flushed": result.moved, "refused": result.rejected}))
    else:
        print(f"flushed {result.moved} of {result.seen} waiting messages in {time.monotonic() - started_at:.1f} s")
    if result.rejected:
        print(f"mtaq: the outbox rejected {result.rejected} messages; they remain deferred", file=sys.stderr)
    return exits.TEMPORARY if result.rejected else exits.OK


def _format_audit_command(args: argparse.Namespace) -> str:
    """Reconstruct the command line for the audit log."""
    option_values = {"--domain": [args.domain], "--source": [args.source], "--id": args.ids, "--cause": args.causes}
    options = [f"{name} {value}" for name, values in option_values.items() for value in values if value]
    return " ".join(["mtaq flush", *([args.site] if args.site else ()), *options, *(["--all"] if args.all else ())])


def _build_filter(args: argparse.Namespace) -> RequeueFilter:
    conditions: Sequence[object] = (args.site, args.domain, args.source, args.ids, args.causes)
    if args.all and any(conditions):
        exit_with_usage_error("flush", "--all cannot be combined with a site, --domain, --source, --id or --cause")
    if not args.all and not any(conditions):
        exit_with_usage_error("flush", "specify what to flush, or use --all")
    return RequeueFilter(
        site=args.site,
        domain=args.domain,
        source=args.source,
        causes=frozenset(args.causes) or DEFAULT_DELAY_REASONS,
        ids=frozenset(args.ids),
    )
