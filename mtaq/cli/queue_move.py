"""``mtaq queue move`` and ``purge``: all messages of a queue, or those that match, delayed ones too."""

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
    """Add both verbs."""
    moving = add_verb(verbs, "move", _move, "move the messages of a queue to another; what was delayed is due at once")
    moving.add_argument("queue", metavar="QUEUE", help="where they are")
    moving.add_argument("to", metavar="QUEUE", help="where they go; it must exist")
    add_selection(moving)
    moving.add_argument("--dry-run", action="store_true", help="only count")
    purging = add_verb(verbs, "purge", _purge, "delete the messages of a queue for good, after a question")
    purging.add_argument("queue", metavar="QUEUE")
    add_selection(purging)
    purging.add_argument("--yes", action="store_true", help="do not ask")


def _move(args: argparse.Namespace) -> int:
    if args.queue == args.to or is_part_of(args.to, args.queue) or is_part_of(args.queue, args.to):
        refuse("queue move", f"{args.queue} and {args.to} are one queue")
    selection = Selection(args)

    async def work(settings: Settings, broker: Broker) -> Scanned:
        await waiting_in(broker, args.to)  # a misspelt name shows before anything is begun
        progress = ProgressBar("looked at", await waiting_in(broker, args.queue))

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
        print(f"mtaq: {args.to} refused {done.refused} messages; they stay where they were", file=sys.stderr)
    return exits.TEMPORARY if done.refused else exits.OK


def _as_it_is(waiting: Waiting) -> Parcel:
    """Return *waiting* to be published elsewhere, marked as one of which there may be two after a crash."""
    return copied(waiting, {**waiting.headers, REDELIVERED_HEADER: True})


def _purge(args: argparse.Namespace) -> int:
    if not args.yes:
        if not sys.stdin.isatty():
            refuse("queue purge", "nobody can be asked here; --yes deletes without a question")
        count = on_queues(args, lambda _, broker: _count(args, broker))
        print(f"Delete {count} messages of {args.queue} for good? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            print("nothing was deleted", file=sys.stderr)
            return exits.FAILURE
    selection = Selection(args)

    async def work(_: Settings, broker: Broker) -> Scanned:
        progress = ProgressBar("looked at", await waiting_in(broker, args.queue))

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
        print(f"deleted {done.moved} of {done.seen} messages of {args.queue}")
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
