"""``mtaq flush``: retry deferred messages immediately."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Sequence

from mtaq.broker.port import Broker
from mtaq.cli import exits
from mtaq.cli.parser import Subparsers
from mtaq.cli.queues import on_queues
from mtaq.cli.state import add_verb, argument, refuse
from mtaq.config import Settings
from mtaq.deliver.requeue import CAUSES, USUAL, Wanted
from mtaq.model.parcel import Scanned
from mtaq.state.values import parse_ip, parse_scope_domain, parse_site


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``flush`` command."""
    parser = add_verb(subparsers, "flush", _flush, "retry deferred messages now; throttles and pauses still apply")
    parser.add_argument(
        "site", nargs="?", metavar="SITE", type=argument(parse_site),
        help="a site name, one of its MX hosts, or an MX wildcard such as *.example.com",
    )  # fmt: skip
    parser.add_argument(
        "--domain", metavar="DOMAIN", type=argument(parse_scope_domain),
        help="only this recipient domain; *.example.com matches all subdomains",
    )  # fmt: skip
    parser.add_argument(
        "--source", metavar="IP", type=argument(parse_ip), help=("only messages assigned to this source IP")
    )
    parser.add_argument(
        "--id", dest="ids", metavar="ID", action="append", default=[], help="only this message ID; may be repeated"
    )
    parser.add_argument(
        "--cause", dest="causes", action="append", choices=CAUSES, default=[],
        help="only messages delayed for this reason; may be repeated; default: all except scheduled",
    )  # fmt: skip
    parser.add_argument("--all", action="store_true", help="retry all deferred messages")


def _flush(args: argparse.Namespace) -> int:
    wanted = _wanted(args)

    async def work(settings: Settings, broker: Broker) -> Scanned:
        from mtaq.admin.flush import flush_deferred

        return await flush_deferred(
            broker, settings, wanted, on_wait=lambda: print("waiting for another sweep to finish", file=sys.stderr)
        )

    began_s = time.monotonic()
    swept = on_queues(args, work, deed=_deed(args))
    if args.json:
        print(json.dumps({"looked-at": swept.seen, "flushed": swept.moved, "refused": swept.refused}))
    else:
        print(f"flushed {swept.moved} of {swept.seen} waiting messages in {time.monotonic() - began_s:.1f} s")
    if swept.refused:
        print(f"mtaq: the outbox rejected {swept.refused} messages; they remain deferred", file=sys.stderr)
    return exits.TEMPORARY if swept.refused else exits.OK


def _deed(args: argparse.Namespace) -> str:
    """Reconstruct the command line for the audit log."""
    named = {"--domain": [args.domain], "--source": [args.source], "--id": args.ids, "--cause": args.causes}
    options = [f"{name} {value}" for name, values in named.items() for value in values if value]
    return " ".join(["mtaq flush", *([args.site] if args.site else ()), *options, *(["--all"] if args.all else ())])


def _wanted(args: argparse.Namespace) -> Wanted:
    conditions: Sequence[object] = (args.site, args.domain, args.source, args.ids, args.causes)
    if args.all == any(conditions):
        refuse("flush", "specify what to flush, or use --all")
    return Wanted(
        site=args.site,
        domain=args.domain,
        source=args.source,
        causes=frozenset(args.causes) or USUAL,
        ids=frozenset(args.ids),
    )
