"""``mtaq requeue``: return dead letters to their original queue."""

from __future__ import annotations

import argparse
import json
import shlex
import sys
from typing import Any, NamedTuple

from mtaq.admin.dead_letters import requeue_dead
from mtaq.broker.port import Broker
from mtaq.broker.requeue import QueuedMail
from mtaq.cli.helpers import add_command, exit_with_usage_error, make_argument_type
from mtaq.cli.parser import Subparsers
from mtaq.cli.queue.helpers import run_with_broker
from mtaq.config import Settings
from mtaq.model.errors import BadMessage
from mtaq.model.queue_message import ScanCounts, ScannedMessage
from mtaq.runtime import exits


class MatchCondition(NamedTuple):
    """A ``--match`` condition."""

    name: str
    value: str

    def __call__(self, mail: QueuedMail) -> bool:
        """Return whether the named header or property, or one of its list elements, matches the value."""
        actual_value: Any = mail.properties
        for name in self.name.split("."):
            actual_value = actual_value.get(name) if isinstance(actual_value, dict) else None
        if actual_value is None:  # second, because an x-mq header can create a property named "connection.user"
            actual_value = mail.properties.get(self.name)
        actual_value = mail.headers.get(self.name, actual_value)
        if self.name == "copy-id":  # the property may be missing, or name the parent
            actual_value = mail.copy_id
        candidates = [actual_value, *actual_value] if isinstance(actual_value, list) else [actual_value]
        texts = [candidate if isinstance(candidate, str) else json.dumps(candidate) for candidate in candidates]
        is_substring = len(self.value) > 1 and self.value.startswith("*") and self.value.endswith("*")
        return any(self.value[1:-1] in text for text in texts) if is_substring else self.value in texts

    def __str__(self) -> str:
        """Return the option as text for the audit log, hiding values that may be secret."""
        is_secret = self.name.startswith(("smarthost", "dkim", "mime", "key", "data"))
        return f"--match {shlex.quote(f'{self.name}={_HIDDEN_PLACEHOLDER if is_secret else self.value}')}"


_HIDDEN_PLACEHOLDER = "(hidden)"


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``requeue`` command."""
    parser = add_command(subparsers, "requeue", _requeue)
    parser.add_argument("--from", dest="source", metavar="QUEUE", help="the queue to read; default: rabbitmq-dead")
    add_selection_arguments(parser)
    parser.add_argument("--dry-run", action="store_true", help="count the messages without moving them")


def add_selection_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the ``--limit`` and ``--match`` options that ``Selection`` reads."""
    parser.add_argument("--limit", metavar="N", type=make_argument_type(parse_limit), help="process at most N messages")
    parser.add_argument(
        "--match", dest="matches", metavar="NAME=VALUE", action="append", default=[],
        type=make_argument_type(parse_match),
        help="only messages in which the JSON property or AMQP header NAME has this value (or, for a list, contains "
             "it), e.g. tags=spring or connection.user=ann; NAME=*TEXT* matches a substring; may be repeated",
    )  # fmt: skip


class Selection:
    """Selects messages according to ``--match`` and ``--limit``.

    Attributes:
        count: The number of messages selected so far.
    """

    def __init__(self, args: argparse.Namespace) -> None:
        self.count = 0
        self._predicates: list[MatchCondition] = args.matches
        self._limit: int | None = args.limit

    def __str__(self) -> str:
        """Return the options as text for the audit log."""
        match_text = "".join(f" {condition}" for condition in self._predicates)
        return match_text if self._limit is None else f"{match_text} --limit {self._limit}"

    def select(self, message: ScannedMessage) -> bool:
        """Return whether *message* is selected, and if so count it toward the limit."""
        if self.count == self._limit:
            return False
        mail = QueuedMail(message)
        if not all(matches(mail) for matches in self._predicates):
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


def parse_match(text: str) -> MatchCondition:
    """Parse a ``NAME=VALUE`` condition.

    Raises:
        ValueError: *text* does not have that form.
    """
    name, separator, value = text.partition("=")
    if not separator or not name:
        raise ValueError(f"{text!r} is not a valid condition; expected name=value")
    return MatchCondition(name, value)


def _requeue(args: argparse.Namespace) -> int:
    selection = Selection(args)

    async def operation(settings: Settings, broker: Broker) -> ScanCounts:
        queues = settings.queues
        source = args.source or queues.rabbitmq_dead
        return await requeue_dead(broker, source, queues.rabbitmq_outbox, selection.select, dry_run=args.dry_run)

    try:
        command = f"mtaq requeue --from {shlex.quote(args.source)}" if args.source else "mtaq requeue"
        result = run_with_broker(args, operation, audit_command="" if args.dry_run else f"{command}{selection}")
    except BadMessage as error:
        exit_with_usage_error("requeue", error)
    count = selection.count if args.dry_run else result.moved
    if args.json:
        print(
            json.dumps(
                {"looked-at": result.seen, "requeued": count, "refused": result.rejected, "dry-run": args.dry_run}
            )
        )
    else:
        print(f"{'would requeue' if args.dry_run else 'requeued'} {count} of {result.seen} messages")
    if result.seen > count + result.rejected and not args.matches and args.limit is None:
        hint = "to send one, use `mtaq resend ID` or, for held mail, `mtaq release ID`"
        print(f"mtaq: delivery results, reports and held mail are not requeued; {hint}", file=sys.stderr)
    if result.rejected:
        print(f"mtaq: the destination queue rejected {result.rejected} messages; they were not moved", file=sys.stderr)
    return exits.TEMPORARY if result.rejected else exits.OK
