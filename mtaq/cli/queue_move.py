"""``mtaq queue move`` and ``purge``: move or delete queued messages, including delayed ones."""

from __future__ import annotations

import argparse
import json
import sys

from mtaq.admin.dead_letters import NON_MAIL_TYPES
from mtaq.broker.port import REMOVE, Broker, Removal
from mtaq.cli import exits
from mtaq.cli.parser import Subparsers
from mtaq.cli.queues import ProgressBar, on_queues, scan_all, waiting_in
from mtaq.cli.requeue import Selection, add_selection
from mtaq.cli.state import add_verb, refuse
from mtaq.config import Settings
from mtaq.deliver.intake import REDELIVERED_HEADER
from mtaq.model.parcel import Parcel, Scanned, Waiting, copied, is_part_of


def add_parsers(verbs: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``move`` and ``purge`` subcommands."""
    moving = add_verb(verbs, "move", _move, "move messages to another queue; delayed messages become due immediately")
    moving.add_argument("queue", metavar="QUEUE", help="the source queue")
    moving.add_argument("to", metavar="QUEUE", help="the destination queue, which must exist")
    add_selection(moving)
    moving.add_argument("--dry-run", action="store_true", help="count the messages without moving them")
    purging = add_verb(verbs, "purge", _purge, "permanently delete messages from a queue, after confirmation")
    purging.add_argument("queue", metavar="QUEUE")
    add_selection(purging)
    purging.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def _move(args: argparse.Namespace) -> int:
    if args.queue == args.to or is_part_of(args.to, args.queue) or is_part_of(args.queue, args.to):
        refuse("queue move", f"{args.queue} and {args.to} are the same queue")
    selection = Selection(args)

    async def work(settings: Settings, broker: Broker) -> Scanned:
        await waiting_in(broker, args.to)  # fail early if the queue does not exist
        progress = ProgressBar("scanned", await waiting_in(broker, args.queue))

        def choose(waiting: Waiting) -> Parcel | None:
            progress.add(1)
            if args.to == settings.queues.rabbitmq_outbox and waiting.type in NON_MAIL_TYPES:
                return None
            return _as_it_is(waiting) if selection.takes(waiting) and not args.dry_run else None

        try:
            return await scan_all(broker, args.queue, choose, to=args.to)
        finally:
            progress.end()

    deed = "" if args.dry_run else f"mtaq queue move {args.queue} {args.to}{selection}"
    done = on_queues(args, work, deed=deed)
    count = selection.count if args.dry_run else done.moved
    if args.json:
        print(json.dumps({"looked-at": done.seen, "moved": count, "refused": done.refused, "dry-run": args.dry_run}))
    else:
        words = "would move" if args.dry_run else "moved"
        print(f"{words} {count} of {done.seen} messages from {args.queue} to {args.to}")
    if done.refused:
        print(f"mtaq: {args.to} rejected {done.refused} messages; they were not moved", file=sys.stderr)
    return exits.TEMPORARY if done.refused else exits.OK


def _as_it_is(waiting: Waiting) -> Parcel:
    """Copy *message* and mark it as redelivered, since a crash during the move could duplicate it."""
    return copied(waiting, {**waiting.headers, REDELIVERED_HEADER: True})


def _purge(args: argparse.Namespace) -> int:
    if not args.yes:
        if not sys.stdin.isatty():
            refuse("queue purge", "cannot ask for confirmation without a terminal; use --yes")
        count = on_queues(args, lambda _, broker: _count(args, broker))
        print(f"Delete {count} messages from {args.queue} permanently? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            print("nothing was deleted", file=sys.stderr)
            return exits.FAILURE
    selection = Selection(args)

    async def work(_: Settings, broker: Broker) -> Scanned:
        progress = ProgressBar("scanned", await waiting_in(broker, args.queue))

        def choose(waiting: Waiting) -> Removal | None:
            progress.add(1)
            return REMOVE if selection.takes(waiting) else None

        try:
            return await scan_all(broker, args.queue, choose)
        finally:
            progress.end()

    done = on_queues(args, work, deed=f"mtaq queue purge {args.queue}{selection}")
    if args.json:
        print(json.dumps({"looked-at": done.seen, "deleted": done.moved}))
    else:
        print(f"deleted {done.moved} of {done.seen} messages from {args.queue}")
    return exits.OK


async def _count(args: argparse.Namespace, broker: Broker) -> int:
    """Return how many messages would be deleted."""
    there = await waiting_in(broker, args.queue)
    if not args.matches:
        return there if args.limit is None else min(there, args.limit)
    selection = Selection(args)

    def look(waiting: Waiting) -> None:
        selection.takes(waiting)

    await scan_all(broker, args.queue, look)
    return selection.count
