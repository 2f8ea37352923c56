"""``mtaq resend``: send a delivered or failed message again, if its content was retained."""

from __future__ import annotations

import argparse
import json
import sys

from mtaq.admin.resend import ResendResult, resend_messages
from mtaq.broker.port import Broker
from mtaq.cli import exits
from mtaq.cli.logs import history_folder
from mtaq.cli.parser import Subparsers
from mtaq.cli.queues import on_queues
from mtaq.cli.state import add_verb
from mtaq.cli.verbs import VERBS
from mtaq.config import Settings
from mtaq.telemetry.lookup import find_stories
from mtaq.telemetry.query import Query, Term

#: Maximum number of recipients to look up per transaction.
MOST_STORIES = 1000


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``resend`` command."""
    parser = add_verb(subparsers, "resend", _resend, VERBS["resend"].words)
    parser.add_argument(
        "ids", metavar="ID", nargs="+", help=("the ID from the 250 reply, followed by the recipient number")
    )
    parser.add_argument("--dry-run", action="store_true", help="show what would be sent, without sending")


def _is_on_its_way(settings: Settings, id: str) -> bool:
    """Return whether the history shows the message as still queued or deferred."""
    found = find_stories(history_folder(settings), Query((Term("id", id.lower()),)), most=MOST_STORIES).stories
    return any(story.outcome in ("deferred", "waiting") for story in found if story.message_id == id)


def _resend(args: argparse.Namespace) -> int:
    async def work(settings: Settings, broker: Broker) -> list[ResendResult]:
        unfinished = [id for id in args.ids if _is_on_its_way(settings, id)]
        return await resend_messages(broker, settings, args.ids, unfinished=unfinished, dry_run=args.dry_run)

    done = on_queues(args, work, deed="" if args.dry_run else f"mtaq resend {' '.join(args.ids)}")
    if args.json:
        print(json.dumps([{"id": each.id, "new-id": each.new_id, "note": each.note} for each in done], indent=2))
    else:
        verb = "would be sent" if args.dry_run else "will be sent"
        for each in done:
            if each.new_id:
                note = f" ({each.note})" if each.note else ""
                name = f" as {each.new_id}" if each.new_id != each.id and not args.dry_run else ""
                print(f"{each.id} {verb} again{name}{note}")
            else:
                print(f"mtaq resend: {each.id} was not sent: {each.note}", file=sys.stderr)
    return exits.OK if all(each.new_id for each in done) else exits.FAILURE
