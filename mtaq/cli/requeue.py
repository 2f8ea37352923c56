"""``mtaq requeue``: messages that were moved aside go back to the queue that they came from."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable

from mtaq.admin.dead_letters import requeue_dead
from mtaq.broker.port import Broker
from mtaq.cli import exits
from mtaq.cli.parser import Subparsers
from mtaq.cli.queues import on_queues
from mtaq.cli.state import add_verb, argument, refuse
from mtaq.config import Settings
from mtaq.deliver.requeue import WaitingMail
from mtaq.model.errors import BadMessage
from mtaq.model.parcel import Scanned, Waiting

Matches = Callable[[WaitingMail], bool]


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Add the verb."""
    parser = add_verb(
        subparsers,
        "requeue",
        _requeue,
        "move dead letters back to the outbox, or to the script that refused them",
    )
    parser.add_argument("--from", dest="source", metavar="QUEUE", help="another queue; without it rabbitmq-dead")
    add_selection(parser)
    parser.add_argument("--dry-run", action="store_true", help="only count")


def add_selection(parser: argparse.ArgumentParser) -> None:
    """Add what ``Selection`` reads."""
    parser.add_argument("--limit", metavar="N", type=argument(parse_limit), help="no more than so many")
    parser.add_argument(
        "--match", dest="matches", metavar="NAME=VALUE", action="append", default=[], type=argument(parse_match),
        help="only messages with this property, or header like reason; NAME=*TEXT* for a part of it; may be repeated",
    )  # fmt: skip


class Selection:
    """Which messages ``--match`` and ``--limit`` mean.

    Attributes:
        count: How many were taken so far.
    """

    def __init__(self, args: argparse.Namespace) -> None:
        self.count = 0
        self._matches: list[Matches] = args.matches
        self._limit: int | None = args.limit

    def __str__(self) -> str:
        """Return what was asked for, for a note on who did it."""
        some = " --match …" if self._matches else ""
        return some if self._limit is None else f"{some} --limit {self._limit}"

    def takes(self, waiting: Waiting) -> bool:
        """Is *waiting* meant? It is counted then."""
        if self.count == self._limit:
            return False
        mail = WaitingMail(waiting)
        if not all(matches(mail) for matches in self._matches):
            return False
        self.count += 1
        return True


def parse_limit(text: str) -> int:
    """Read how many.

    Raises:
        ValueError: It is no number, or 0.
    """
    if not text.isdecimal() or int(text) < 1:
        raise ValueError(f"{text!r} is no number; expected 1 or more")
    return int(text)


def parse_match(text: str) -> Matches:
    """Read a condition.

    Raises:
        ValueError: It is none.
    """
    name, sign, value = text.partition("=")
    if not sign or not name:
        raise ValueError(f"{text!r} is no condition; expected name=value")
    is_part = len(value) > 1 and value.startswith("*") and value.endswith("*")

    def matches(mail: WaitingMail) -> bool:
        found = mail.headers.get(name, mail.properties.get(name))
        written = found if isinstance(found, str) else json.dumps(found)
        return value[1:-1] in written if is_part else written == value

    return matches


def _requeue(args: argparse.Namespace) -> int:
    selection = Selection(args)

    async def work(settings: Settings, broker: Broker) -> Scanned:
        queues = settings.queues
        source = args.source or queues.rabbitmq_dead
        return await requeue_dead(broker, source, queues.rabbitmq_outbox, selection.takes, dry_run=args.dry_run)

    try:
        what = f"mtaq requeue --from {args.source}" if args.source else "mtaq requeue"
        moved = on_queues(args, work, deed="" if args.dry_run else f"{what}{selection}")
    except BadMessage as error:
        refuse("requeue", error)
    done = selection.count if args.dry_run else moved.moved
    if args.json:
        print(
            json.dumps({"looked-at": moved.seen, "requeued": done, "refused": moved.refused, "dry-run": args.dry_run})
        )
    else:
        print(f"{'would requeue' if args.dry_run else 'requeued'} {done} of {moved.seen} messages")
    if moved.refused:
        print(f"mtaq: their queue refused {moved.refused} messages; they stay where they were", file=sys.stderr)
    return exits.TEMPORARY if moved.refused else exits.OK
