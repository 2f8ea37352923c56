"""``mtaq resend``: send a delivered or failed message again, if its content was retained."""

from __future__ import annotations

import argparse
import asyncio
import json
import shlex
import sys
from pathlib import Path

from mtaq.admin.resend import ResendResult, resend_messages
from mtaq.admin.resend_search import Copy
from mtaq.broker.port import Broker
from mtaq.cli.helpers import add_command
from mtaq.cli.parser import Subparsers
from mtaq.cli.queue.helpers import run_with_broker
from mtaq.cli.shared_history import refresh_history
from mtaq.cli.terminal import sanitize_text
from mtaq.config import Settings
from mtaq.runtime import exits
from mtaq.runtime.logs import history_directory
from mtaq.storage.history.files import HistorySearch
from mtaq.storage.history.lookup import find_traces
from mtaq.telemetry.events import Record
from mtaq.telemetry.query import Query, Term
from mtaq.telemetry.status_text import format_recipient

#: Maximum number of recipients to look up per transaction.
MAX_TRACES = 1000


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``resend`` command."""
    parser = add_command(subparsers, "resend", _run_resend)
    parser.add_argument(
        "ids",
        metavar="ID",
        nargs="+",
        help="a copy ID, or a message ID: the ID from the 250 reply, a dot and the recipient's number",
    )
    parser.add_argument("--dry-run", action="store_true", help="show what would be sent, without sending")


def _find_copies(directory: Path, id: str) -> list[Copy]:
    """Return the copies in the history that have *id* as their copy ID or message ID."""
    traces = find_traces(directory, Query((Term("id", id.lower()),)), limit=MAX_TRACES).traces
    copies = [
        Copy.from_status(trace.copy_id, trace.message_id, trace.recipient, trace.status)
        for trace in traces
        if id in (trace.copy_id, trace.message_id)
    ]
    for copy in copies if len(copies) > 1 else ():
        copy.is_replaced = copy.state == "failed" and _is_replaced(directory, copy)
    return copies


def _is_replaced(directory: Path, copy: Copy) -> bool:
    """Return whether an operator or a script sent a copy again, and that mail was delivered or is still queued."""

    def is_resend(event: Record) -> bool:
        return event.get("parent_copy_id") == copy.id and event.get("forward_path") == copy.recipient

    resend_ids = {event["copy_id"] for event in HistorySearch(directory).find([copy.id], matches=is_resend)}
    resends = (resend for id in resend_ids for resend in _find_copies(directory, id) if resend.id == id)
    return any(resend.state != "failed" or _is_replaced(directory, resend) for resend in resends)


def _run_resend(args: argparse.Namespace) -> int:
    async def operation(settings: Settings, broker: Broker) -> list[ResendResult]:
        await asyncio.to_thread(refresh_history, settings)
        directory = history_directory(settings)
        copies = {(copy.id, copy.recipient): copy for id in args.ids for copy in _find_copies(directory, id)}
        return await resend_messages(broker, settings, args.ids, copies.values(), dry_run=args.dry_run)

    results = run_with_broker(
        args, operation, audit_command="" if args.dry_run else f"mtaq resend {shlex.join(args.ids)}"
    )
    if args.json:
        print(json.dumps([_format_json(result) for result in results], indent=2))
    else:
        for result in results:
            is_error = not result.new_id and not result.is_skipped
            print(sanitize_text(_format_line(result, args.dry_run)), file=sys.stderr if is_error else sys.stdout)
        if stopped_count := sum(result.is_stopped for result in results):
            print(f"skipped {stopped_count} stopped {'copy' if stopped_count == 1 else 'copies'}")
    resent_ids = {id for result in results if result.new_id for id in (result.id, result.copy_id)}
    is_complete = all(result.new_id or (result.is_skipped and result.id in resent_ids) for result in results)
    return exits.OK if is_complete else exits.FAILURE


def _format_json(result: ResendResult) -> dict[str, object]:
    return {
        "id": result.id,
        "new-id": result.new_id,
        "note": result.note,
        "copy-id": result.copy_id,
        "recipient": result.recipient,
        "skipped": result.is_skipped,
    }


def _format_line(result: ResendResult, dry_run: bool) -> str:
    to_recipient = format_recipient(result.recipient)
    if result.is_skipped:
        return f"skipped copy {result.copy_id}{to_recipient}: {result.note}"
    if not result.new_id:
        return f"mtaq resend: {result.id} was not sent{to_recipient}: {result.note}"
    new_id = f" as {result.new_id}" if result.new_id != result.id and not dry_run else ""
    note = f" ({result.note})" if result.note else ""
    return f"{result.id} {'would' if dry_run else 'will'} be sent again{new_id}{to_recipient}{note}"
