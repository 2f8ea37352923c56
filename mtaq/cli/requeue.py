"""``mtaq requeue``: return dead letters to their original queue."""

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
    """Register the ``requeue`` command."""
    parser = add_verb(
        subparsers,
        "requeue",
        _requeue,
        "move dead letters back to the outbox, or to the script that rejected them",
    )
    parser.add_argument("--from", dest="source", metavar="QUEUE", help="the queue to read; default: rabbitmq-dead")
    add_selection(parser)
    parser.add_argument("--dry-run", action="store_true", help="count the messages without moving them")


def add_selection(parser: argparse.ArgumentParser) -> None:
    """Add the ``--limit`` and ``--match`` options that ``Selection`` reads."""
    parser.add_argument("--limit", metavar="N", type=argument(parse_limit), help="process at most N messages")
    parser.add_argument(
        "--match", dest="matches", metavar="NAME=VALUE", action="append", default=[], type=argument(parse_match),
        help="only messages with this property or queue header, e.g. reason; NAME=*TEXT* matches a substring; may "
             "be repeated",
    )  # fmt: skip


class Selection:
    """Selects messages according to ``--match`` and ``--limit``.

    Attributes:
        count: The number of messages selected so far.
    """

    def __init__(self, args: argparse.Namespace) -> None:
        self.count = 0
        self._matches: list[Matches] = args.matches
        self._limit: int | None = args.limit

    def __str__(self) -> str:
        """Return the options as text for the audit log."""
        some = " --match …" if self._matches else ""
        return some if self._limit is None else f"{some} --limit {self._limit}"

    def takes(self, waiting: Waiting) -> bool:
        """Return whether *message* is selected, and if so count it toward the limit."""
        if self.count == self._limit:
            return False
        mail = WaitingMail(waiting)
        if not all(matches(mail) for matches in self._matches):
            return False
        self.count += 1
        return True


def parse_limit(text: str) -> int:
    """Parse the value of ``--limit``.

    Raises:
        ValueError: *text* is not a positive integer.
    """
    if not text.isdecimal() or int(text) < 1:
        raise ValueError(f"{text!r} is not a valid limit; expected 1 or more")
    return int(text)


def parse_match(text: str) -> Matches:
    """Parse a ``NAME=VALUE`` condition into a predicate.

    Raises:
        ValueError: *text* does not have that form.
    """
    name, sign, value = text.partition("=")
    if not sign or not name:
        raise ValueError(f"{text!r} is not a valid condition; expected name=value")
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
        print(f"mtaq: the destination queue rejected {moved.refused} messages; they were not moved", file=sys.stderr)
    return exits.TEMPORARY if moved.refused else exits.OK
