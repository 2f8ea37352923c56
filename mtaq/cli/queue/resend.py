"""``mtaq resend``: send a delivered or failed message again, if its content was retained."""

from __future__ import annotations

import argparse
import asyncio
import json
import shlex
import sys

from mtaq.admin.resend import ResendResult, resend_messages
from mtaq.broker.port import Broker
from mtaq.cli.commands import COMMANDS
from mtaq.cli.helpers import add_command
from mtaq.cli.parser import Subparsers
from mtaq.cli.queue.helpers import run_with_broker
from mtaq.cli.shared_history import refresh_history
from mtaq.config import Settings
from mtaq.runtime import exits
from mtaq.runtime.logs import history_directory
from mtaq.telemetry.lookup import find_traces
from mtaq.telemetry.query import Query, Term

#: Maximum number of recipients to look up per transaction.
MAX_TRACES = 1000


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``resend`` command."""
    parser = add_command(subparsers, "resend", _run_resend, COMMANDS["resend"].summary)
    parser.add_argument(
        "ids",
        metavar="ID",
        nargs="+",
        help=("a message ID: the ID from the 250 reply, a dot and the recipient's number"),
    )
    parser.add_argument("--dry-run", action="store_true", help="show what would be sent, without sending")


def _is_pending(settings: Settings, id: str) -> bool:
    """Return whether the history shows the message as still queued or deferred."""
    traces = find_traces(history_directory(settings), Query((Term("id", id.lower()),)), limit=MAX_TRACES).traces
    return any(trace.outcome in ("deferred", "waiting") for trace in traces if trace.message_id == id)


def _run_resend(args: argparse.Namespace) -> int:
    async def operation(settings: Settings, broker: Broker) -> list[ResendResult]:
        await asyncio.to_thread(refresh_history, settings)
        pending_ids = [id for id in args.ids if _is_pending(settings, id)]
        return await resend_messages(broker, settings, args.ids, unfinished=pending_ids, dry_run=args.dry_run)

    results = run_with_broker(
        args, operation, audit_command="" if args.dry_run else f"mtaq resend {shlex.join(args.ids)}"
    )
    if args.json:
        print(
            json.dumps(
                [{"id": result.id, "new-id": result.new_id, "note": result.note} for result in results], indent=2
            )
        )
    else:
        action = "would be sent" if args.dry_run else "will be sent"
        for result in results:
            if result.new_id:
                note = f" ({result.note})" if result.note else ""
                new_id_suffix = f" as {result.new_id}" if result.new_id != result.id and not args.dry_run else ""
                print(f"{result.id} {action} again{new_id_suffix}{note}")
            else:
                print(f"mtaq resend: {result.id} was not sent: {result.note}", file=sys.stderr)
    return exits.OK if all(result.new_id for result in results) else exits.FAILURE
