"""``mtaq queue move`` and ``purge``: move or delete queued messages, including delayed ones."""

from __future__ import annotations

import argparse
import json
import shlex
import sys

from mtaq.admin.dead_letters import NON_MAIL_TYPES
from mtaq.admin.history import record_events
from mtaq.admin.scan import scan_all
from mtaq.broker.port import REMOVE, Broker, Removal
from mtaq.broker.setup import get_script_queue_names
from mtaq.cli.helpers import add_command, exit_with_usage_error, get_current_author
from mtaq.cli.parser import Subparsers
from mtaq.cli.queue.helpers import ProgressBar, count_messages, run_with_broker
from mtaq.cli.queue.requeue import Selection, add_selection_arguments
from mtaq.config import Settings
from mtaq.deliver.delays.requeue import QueuedMail
from mtaq.model.queue_message import (
    REDELIVERED_HEADER,
    RESULT_TYPE,
    QueueMessage,
    ScanCounts,
    ScannedMessage,
    copy_for_republish,
    is_outbox_subqueue,
)
from mtaq.model.times import utc_now
from mtaq.runtime import exits
from mtaq.telemetry.event_types import MESSAGE_PURGED
from mtaq.telemetry.events import Record
from mtaq.telemetry.history_fields import describe_envelope


def add_parsers(commands: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``move`` and ``purge`` subcommands."""
    move_parser = add_command(
        commands, "move", _move, "move messages to another queue; delayed messages become due immediately"
    )
    move_parser.add_argument("queue", metavar="QUEUE", help="the source queue")
    move_parser.add_argument("to", metavar="QUEUE", help="the destination queue, which must exist")
    add_selection_arguments(move_parser)
    move_parser.add_argument("--dry-run", action="store_true", help="count the messages without moving them")
    purge_parser = add_command(
        commands, "purge", _run_purge, "permanently delete messages from a queue, after confirmation"
    )
    purge_parser.add_argument("queue", metavar="QUEUE")
    add_selection_arguments(purge_parser)
    purge_parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def _move(args: argparse.Namespace) -> int:
    if args.queue == args.to or is_outbox_subqueue(args.to, args.queue) or is_outbox_subqueue(args.queue, args.to):
        exit_with_usage_error("queue move", f"{args.queue} and {args.to} are the same queue")
    selection = Selection(args)

    async def operation(settings: Settings, broker: Broker) -> ScanCounts:
        await count_messages(broker, args.to)  # fail early if the queue does not exist
        progress = ProgressBar("scanned", await count_messages(broker, args.queue))

        def copy_if_selected(message: ScannedMessage) -> QueueMessage | None:
            progress.add(1)
            if args.to == settings.queues.rabbitmq_outbox and message.type in NON_MAIL_TYPES:
                return None
            return _copy_as_redelivered(message) if selection.select(message) and not args.dry_run else None

        try:
            return await scan_all(broker, args.queue, copy_if_selected, target_queue=args.to)
        finally:
            progress.finish()

    audit_command = "" if args.dry_run else f"mtaq queue move {shlex.join([args.queue, args.to])}{selection}"
    result = run_with_broker(args, operation, audit_command=audit_command)
    count = selection.count if args.dry_run else result.moved
    if args.json:
        print(
            json.dumps({"looked-at": result.seen, "moved": count, "refused": result.rejected, "dry-run": args.dry_run})
        )
    else:
        action = "would move" if args.dry_run else "moved"
        print(f"{action} {count} of {result.seen} messages from {args.queue} to {args.to}")
    if result.rejected:
        print(f"mtaq: {args.to} rejected {result.rejected} messages; they were not moved", file=sys.stderr)
    return exits.TEMPORARY if result.rejected else exits.OK


def _copy_as_redelivered(message: ScannedMessage) -> QueueMessage:
    """Copy *message* and mark it as redelivered, since a crash during the move could duplicate it."""
    return copy_for_republish(message, {**message.headers, REDELIVERED_HEADER: True})


def _run_purge(args: argparse.Namespace) -> int:
    if not args.yes:
        if not sys.stdin.isatty():
            exit_with_usage_error("queue purge", "cannot ask for confirmation without a terminal; use --yes")
        count = run_with_broker(args, lambda _, broker: _count_selected(args, broker))
        print(f"Delete {count} messages from {args.queue} permanently? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            print("nothing was deleted", file=sys.stderr)
            return exits.FAILURE
    selection = Selection(args)

    user = get_current_author().name

    async def operation(settings: Settings, broker: Broker) -> ScanCounts:
        progress = ProgressBar("scanned", await count_messages(broker, args.queue))
        queues = settings.queues
        # Deleting a result or an archived copy does not affect the message itself.
        is_mail_queue = args.queue in (queues.rabbitmq_outbox, queues.rabbitmq_dead, *get_script_queue_names(settings))
        purged_records: list[Record] = []

        def remove_if_selected(message: ScannedMessage) -> Removal | None:
            progress.add(1)
            if not selection.select(message):
                return None
            if is_mail_queue and message.type != RESULT_TYPE:
                mail = QueuedMail(message)
                log_fields = {"message_id": mail.id or None, "queue": args.queue, "user": user}
                purged_records.append(describe_envelope(mail.properties) | log_fields)
            return REMOVE

        try:
            result = await scan_all(broker, args.queue, remove_if_selected)
        finally:
            progress.finish()
        record_events(settings, MESSAGE_PURGED, purged_records, at=utc_now())
        return result

    command = f"mtaq queue purge {shlex.quote(args.queue)}{selection}"
    result = run_with_broker(args, operation, audit_command=lambda counts: f"{counts.moved:,} deleted: {command}")
    if args.json:
        print(json.dumps({"looked-at": result.seen, "deleted": result.moved}))
    else:
        print(f"deleted {result.moved} of {result.seen} messages from {args.queue}")
    return exits.OK


async def _count_selected(args: argparse.Namespace, broker: Broker) -> int:
    """Return how many messages would be deleted."""
    total = await count_messages(broker, args.queue)
    if not args.matches:
        return total if args.limit is None else min(total, args.limit)
    selection = Selection(args)

    def visit(message: ScannedMessage) -> None:
        selection.select(message)

    await scan_all(broker, args.queue, visit)
    return selection.count
