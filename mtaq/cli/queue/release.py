"""``mtaq release``: list, deliver or reject the mail that a script holds."""

from __future__ import annotations

import argparse
import json
import shlex
import sys

from mtaq.admin.held import HeldMail, find_unknown_ids, list_held, release_held
from mtaq.broker.port import Broker
from mtaq.cli.helpers import add_command, exit_with_usage_error, get_current_author
from mtaq.cli.parser import Subparsers
from mtaq.cli.queue.helpers import run_with_broker
from mtaq.cli.terminal import sanitize_text
from mtaq.config import Settings
from mtaq.runtime import exits


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``release`` command."""
    parser = add_command(subparsers, "release", _run_release)
    parser.add_argument(
        "ids", metavar="ID", nargs="*", help="a copy ID, a message ID, or the transaction ID for all recipients"
    )
    parser.add_argument("--list", action="store_true", help="list the held mail")
    parser.add_argument("--reject", metavar="REASON", help="fail the mail instead; a bounce quotes the reason")
    parser.add_argument("--dry-run", action="store_true", help="show what would happen, without doing it")


def _run_release(args: argparse.Namespace) -> int:
    if args.list == bool(args.ids) or (args.list and args.reject is not None):
        exit_with_usage_error("release", "give either IDs or --list")
    if args.list:
        return _list(args)
    user = get_current_author().name

    async def operation(settings: Settings, broker: Broker) -> list[HeldMail]:
        return await release_held(broker, settings, args.ids, rejection=args.reject, user=user, dry_run=args.dry_run)

    command = shlex.join(["mtaq", "release", *(() if args.reject is None else ("--reject", args.reject)), *args.ids])
    copies = run_with_broker(args, operation, audit_command="" if args.dry_run else command)
    if args.json:
        print(json.dumps(list(map(_format_json, copies)), indent=2))
    else:
        action = "released" if args.reject is None else "rejected"
        for held in copies:
            print(sanitize_text(f"{held.copy_id} to {held.recipient} {'would be' if args.dry_run else 'was'} {action}"))
    unknown_ids = find_unknown_ids(args.ids, copies)
    for id in unknown_ids:
        print(sanitize_text(f"mtaq release: no held mail has the ID {id}; see `mtaq release --list`"), file=sys.stderr)
    return exits.FAILURE if unknown_ids else exits.OK


def _list(args: argparse.Namespace) -> int:
    copies = run_with_broker(args, lambda settings, broker: list_held(broker, settings))
    if args.json:
        print(json.dumps(list(map(_format_json, copies)), indent=2))
        return exits.OK
    previous_id = None
    for held in sorted(copies, key=lambda held: held.transaction_id):
        if held.transaction_id != previous_id or not previous_id:
            print(sanitize_text(f"{held.transaction_id}  from {held.sender or '<>'}  {held.subject}".strip()))
        print(sanitize_text(f"  {held.copy_id}  to {held.recipient}  {held.reason}"))
        previous_id = held.transaction_id
    if not copies:
        print("No mail is held.")
    return exits.OK


def _format_json(held: HeldMail) -> dict[str, str]:
    return {name.replace("_", "-"): value for name, value in held._asdict().items()}
