"""``mtaq queue move`` and ``purge``: move or delete queued messages, including delayed ones."""

from __future__ import annotations

import argparse
import json
import shlex
import sys

from mtaq.admin.dead_letters import NON_MAIL_TYPES
from mtaq.admin.purge import MAX_TRACED_PURGE, OlderThan, is_traced_queue, purge_queue
from mtaq.admin.scan import scan_all
from mtaq.broker.port import Broker
from mtaq.broker.requeue import QueuedMail
from mtaq.broker.setup import get_result_queue_names
from mtaq.cli.helpers import add_command, exit_with_usage_error, get_current_author
from mtaq.cli.parser import Subparsers
from mtaq.cli.queue.helpers import ProgressBar, count_messages, run_with_broker
from mtaq.cli.queue.requeue import Selection, add_selection_arguments
from mtaq.config import Settings
from mtaq.model.amqp_headers import REDELIVERED_HEADER, SCAN
from mtaq.model.queue_message import QueueMessage, ScanCounts, ScannedMessage, copy_for_republish, is_outbox_subqueue
from mtaq.model.times import utc_now
from mtaq.runtime import exits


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
    purge_parser.add_argument(
        "--older-than",
        metavar="AGE",
        help="only messages with no activity for this long, such as 30d, or since this UTC time",
    )
    purge_parser.add_argument("--dry-run", action="store_true", help="count the messages without deleting them")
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
    return copy_for_republish(message, SCAN.keep_headers(message.headers) | REDELIVERED_HEADER.write())


def _may_purge_unread(settings: Settings, queue: str, count: int, *, confirmed_count: int | None) -> bool:
    """Return whether the broker's own purge will do for a queue of *count* messages, rather than a scan."""
    if confirmed_count is not None and count > confirmed_count and queue not in get_result_queue_names(settings):
        return False  # the operator has not agreed to delete the new mail
    return not is_traced_queue(settings, queue) or count > MAX_TRACED_PURGE


def _run_purge(args: argparse.Namespace) -> int:
    needs_confirmation, started_at, user = not (args.yes or args.dry_run), utc_now(), get_current_author().name
    if needs_confirmation and not sys.stdin.isatty():
        exit_with_usage_error("queue purge", "cannot ask for confirmation without a terminal; use --yes or --dry-run")
    is_selective = bool(args.matches) or args.older_than is not None or args.limit is not None

    def purge(*, dry_run: bool) -> dict[str, int]:
        selection = Selection(args)
        try:
            is_old = None if args.older_than is None else OlderThan(args.older_than, started_at)
        except ValueError as error:
            exit_with_usage_error("queue purge", f"--older-than: {error}")

        async def operation(settings: Settings, broker: Broker) -> dict[str, int]:
            count = await count_messages(broker, args.queue)
            takes_all = not is_selective and args.queue != settings.queues.rabbitmq_dead  # which can have held mail
            if takes_all and dry_run:
                return {"looked-at": count, "deleted": count}
            if takes_all and _may_purge_unread(settings, args.queue, count, confirmed_count=args.limit):
                count = await broker.purge(args.queue)
                if is_traced_queue(settings, args.queue):
                    print("mtaq: too many messages to record the purge in their traces", file=sys.stderr)
                return {"looked-at": count, "deleted": count}
            progress = ProgressBar("scanned", count)

            def select(message: ScannedMessage) -> bool:
                progress.add(1)
                return (is_old is None or is_old(QueuedMail(message))) and selection.select(message)

            try:
                result = await purge_queue(broker, settings, args.queue, select, user=user, dry_run=dry_run)
            finally:
                progress.finish()
            return {"looked-at": result.seen, "deleted": selection.count if dry_run else result.moved}

        age = "" if is_old is None else f" --older-than {shlex.quote(args.older_than)}"
        command = f"mtaq queue purge {shlex.quote(args.queue)}{selection}{age}"
        counts = run_with_broker(
            args, operation, audit_command="" if dry_run else lambda counts: f"{counts['deleted']:,} deleted: {command}"
        )
        if is_old is not None and is_old.undated_count:
            print(f"mtaq: {is_old.undated_count} messages have no known age and will stay", file=sys.stderr)
        return counts

    if needs_confirmation:
        count = purge(dry_run=True)["deleted"]
        print(f"Delete {count} messages from {args.queue} permanently? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            print("nothing was deleted", file=sys.stderr)
            return exits.FAILURE
        args.limit = count  # more may have arrived since
    counts = purge(dry_run=args.dry_run)
    if args.json:
        print(json.dumps(counts | ({"dry-run": True} if args.dry_run else {})))
    else:
        action = "would delete" if args.dry_run else "deleted"
        print(f"{action} {counts['deleted']} of {counts['looked-at']} messages from {args.queue}")
    return exits.OK
