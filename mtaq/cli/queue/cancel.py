"""``mtaq cancel``: cancel queued messages by ID or by search."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING

from mtaq.broker.port import Broker
from mtaq.cli.helpers import exit_with_usage_error, get_current_author
from mtaq.cli.parser import Subparsers
from mtaq.cli.queue.helpers import run_with_broker
from mtaq.cli.shared_history import refresh_history
from mtaq.cli.terminal import print_error, sanitize_text
from mtaq.cli.trace.search_terms import add_search_command, parse_query_or_exit
from mtaq.config import Settings
from mtaq.model.times import utc_now
from mtaq.runtime import exits
from mtaq.runtime.logs import history_directory
from mtaq.storage.history.files import HistorySearch
from mtaq.storage.history.pending import PendingMessage, fold_pending, read_history
from mtaq.storage.stores import open_stores
from mtaq.telemetry.event_order import order_events
from mtaq.telemetry.events import Record
from mtaq.telemetry.message_trace import get_transaction_id
from mtaq.telemetry.query import split_recipients

if TYPE_CHECKING:
    from mtaq.admin.cancel import CancelMode, CancelReport, CancelRequest
    from mtaq.rules.audit_log import Author

_MAX_ID_SEARCH_EVENTS = 100_000


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``cancel`` command."""
    parser = add_search_command(subparsers, "cancel", _cancel)
    parser.add_argument(
        "words", metavar="TERM", nargs="*", help="search terms in the syntax of `mtaq trace`, such as tag:spring"
    )
    parser.add_argument(
        "--id",
        dest="ids",
        metavar="ID",
        action="append",
        default=[],
        help="the ID of a message to cancel; may be repeated",
    )
    parser.add_argument("--bounce", action="store_true", help="send a bounce for each message")
    parser.add_argument("--dry-run", action="store_true", help="count the messages without cancelling them")
    parser.add_argument("--yes", action="store_true", help="cancel the matching messages without confirmation")


def _cancel(args: argparse.Namespace) -> int:
    from mtaq.admin.cancel import CancelRequest  # slow to import
    from mtaq.rules.database import StateUnavailable

    query = parse_query_or_exit("cancel", args.words, now=utc_now())
    if bool(query.terms) == bool(args.ids):
        exit_with_usage_error("cancel", "specify either search terms or --id")
    request = CancelRequest(ids=args.ids, query=query if query.terms else None, bounce=args.bounce)
    has_only_id_terms = all(term.kind == "id" and not term.negated for term in query.terms)
    needs_confirmation = not (args.yes or args.dry_run or has_only_id_terms)
    if needs_confirmation and not sys.stdin.isatty():
        exit_with_usage_error("cancel", "cannot ask for confirmation without a terminal; use --yes or --dry-run")
    author = get_current_author()
    try:
        if needs_confirmation:
            preview = _run_cancellation(args, request, author, "preview")
            if not (preview.messages or preview.may_match_more):
                return _print_report(preview, as_json=args.json, dry_run=False)
            for caution in preview.cautions:
                print(caution, file=sys.stderr)
            print(f"Cancel {len(preview.messages)} messages permanently? [y/N] ", end="", file=sys.stderr, flush=True)
            if sys.stdin.readline().strip().lower() not in ("y", "yes"):
                print("nothing was cancelled", file=sys.stderr)
                return exits.FAILURE
            request = request._replace(cutoff=preview.cutoff)
        report = _run_cancellation(args, request, author, "count" if args.dry_run else "cancel")
    except StateUnavailable as error:
        return print_error("cancel", f"the database is unavailable; try again: {error}", exits.UNAVAILABLE)
    return _print_report(report, as_json=args.json, dry_run=args.dry_run)


def _run_cancellation(
    args: argparse.Namespace, request: CancelRequest, author: Author, mode: CancelMode
) -> CancelReport:
    from mtaq.admin.cancel import cancel_messages

    async def operation(settings: Settings, broker: Broker) -> CancelReport:
        async def find_pending() -> list[PendingMessage]:
            return await asyncio.to_thread(_find_pending, settings, request)

        return await cancel_messages(broker, settings, request, find_pending, author=author, mode=mode)

    return run_with_broker(args, operation)


def _find_pending(settings: Settings, request: CancelRequest) -> list[PendingMessage]:
    directory, query = history_directory(settings), request.query
    inbox, outbox = settings.queues.rabbitmq_inbox, settings.queues.rabbitmq_outbox

    def summarize_events(events: Iterable[Record]) -> list[Record]:
        has_other_hosts = open_stores(settings).history_delay_s > 0
        return fold_pending(order_events(events) if has_other_hosts else events, utc_now(), inbox, outbox)

    refresh_history(settings)
    if query is None:
        transaction_ids = [get_transaction_id(id) for id in request.ids]
        events = HistorySearch(directory).find(transaction_ids, shares=("mail",), limit=_MAX_ID_SEARCH_EVENTS)
        ids = set(request.ids)
        for event in events:
            if event.get("event") == "message.accepted" and (id := event.get("message_id")) in request.ids:
                ids.update(f"{id}.{recipient_number}" for recipient_number, _ in enumerate(split_recipients(event), 1))
        records = [message for message in summarize_events(events) if message.get("message_id") in ids]
    else:
        records = list(filter(query.matches, summarize_events(read_history(directory))))
    return [PendingMessage.from_record(record) for record in records]


def _print_report(report: CancelReport, *, as_json: bool, dry_run: bool) -> int:
    """Print *report* and return the exit status."""
    cancelled_count, deleted_count, consumed_count = (
        report.count("cancelled"),
        report.count("deleted"),
        report.count("consumed"),
    )
    if as_json:
        messages = [
            {"id": id, "recipient": recipient, "result": result, "copy-id": copy_id}
            for id, recipient, result, copy_id in report.messages
        ]
        counts = {"cancelled": cancelled_count, "deleted": deleted_count}
        print(json.dumps({**counts, "dry-run": dry_run, "may-match-more": report.may_match_more, "messages": messages}))
    else:
        print(
            f"{'would cancel' if dry_run else 'cancelled'} {cancelled_count} "
            f"message{'' if cancelled_count == 1 else 's'}"
        )
        if deleted_count:
            print(f"{'would delete' if dry_run else 'deleted'} {deleted_count} dead letters or held messages")
        if consumed_count:
            print(f"a script has consumed {consumed_count} more; they are cancelled unless an attempt has begun")
        if unconfirmed_count := report.count("unconfirmed"):
            print(f"{unconfirmed_count} more are in no queue; they are cancelled unless an attempt has begun")
    problems = [
        f"{queued_message.id} is not queued"
        for queued_message in report.messages
        if queued_message.result == "not_queued"
    ]
    for problem in [*problems, *report.cautions, *report.warnings]:
        print(sanitize_text(f"mtaq cancel: {problem}"), file=sys.stderr)
    if report.warnings:
        return exits.TEMPORARY
    return exits.FAILURE if problems or len(report.messages) == report.count("unconfirmed") else exits.OK
