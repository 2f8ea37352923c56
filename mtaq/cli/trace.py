"""``mtaq trace``: show the history of a message and a reply for the customer."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from mtaq.broker.port import Broker
from mtaq.cli import exits
from mtaq.cli.filter_words import add_filter_verb, query_of
from mtaq.cli.logs import history_folder
from mtaq.cli.parser import Subparsers
from mtaq.cli.queues import on_queues
from mtaq.cli.settings import load_or_exit
from mtaq.cli.state import read_state
from mtaq.cli.terminal import plain
from mtaq.cli.trace_logs import rotated, search
from mtaq.cli.trace_text import print_stories
from mtaq.config import Settings
from mtaq.deliver.parking import UNTIL_HEADER
from mtaq.deliver.requeue import WaitingMail
from mtaq.model.parcel import Waiting
from mtaq.model.times import utc_now
from mtaq.smtp.grammar import parse_mailbox
from mtaq.state.suppression_store import SuppressionStore
from mtaq.state.values import plain_text
from mtaq.telemetry.events import Record
from mtaq.telemetry.history import WRITE_EVERY_S
from mtaq.telemetry.lookup import find_stories, needles, newest_messages
from mtaq.telemetry.query import Query
from mtaq.telemetry.story import Story, tell

MOST_STORIES = 20


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``trace`` command."""
    parser = add_filter_verb(
        subparsers, "trace", _trace, "show the full history of a message; exit status 1 if it is not found"
    )
    parser.add_argument("words", metavar="ADDRESS|ID", nargs="*", help="an address, a message ID or other search terms")
    parser.add_argument("--queues", action="store_true", help="also scan the outbox, delay and dead-letter queues")
    parser.add_argument(
        "--log", dest="logs", metavar="FILE", action="append", default=[], help=("also search this log file")
    )


def _trace(args: argparse.Namespace) -> int:
    query = query_of("trace", args.words, now=utc_now())
    settings = load_or_exit(args)
    if not query.terms:
        print("mtaq trace: expected an address or a message ID", file=sys.stderr)
        return exits.USAGE
    folder = history_folder(settings)
    found = find_stories(folder, query, most=MOST_STORIES)
    if not found.stories:  # a very recent event may not have been written yet
        time.sleep(1.2 * WRITE_EVERY_S)
        found = find_stories(folder, query, most=MOST_STORIES)
    stories, lines = list(found.stories), [{"file": str(folder), **record} for record in found.records]
    paths: list[Path] = []
    if args.logs or not stories:
        paths = [path for log in [*log_files(settings), *map(Path, args.logs)] for path in rotated(log)]
        logged = _in_logs(paths, query)
        lines = logged + lines
        stories = stories or tell(logged)[-MOST_STORIES:]
    waits = on_queues(args, lambda settings, broker: _waits(settings, broker, query)) if args.queues else []
    recipients = sorted({*(story.recipient for story in stories), *(wait["recipient"] for wait in waits)} - {""})
    suppressed = [name for name in recipients if _is_suppressed(settings, name)]
    if args.json:
        told = [_as_json(story) for story in stories]
        answer = {"stories": told, "lines": lines, "waits": waits, "suppressed": suppressed}
        print(json.dumps(answer, indent=2, ensure_ascii=False, default=datetime.isoformat))
    else:
        notes = [f"{each['message-id']} for {each['recipient']} is waiting in {_where(each)}" for each in waits]
        print_stories(stories, [*notes, *(f"{name} is on the suppression list" for name in suppressed)])
        if found.is_cut:
            print("mtaq: there may be older matches; narrow the search with a term such as since:2d", file=sys.stderr)
        if not stories and not waits:
            looked = ", ".join(map(str, [folder, *paths]))
            print(plain(f"mtaq: no messages found for {' '.join(args.words)} (searched {looked})"), file=sys.stderr)
    return exits.OK if stories or waits else exits.FAILURE


def _as_json(story: Story) -> dict[str, Any]:
    steps = [step._asdict() | {"changed": [each._asdict() for each in step.changed]} for step in story.steps]
    return story._asdict() | {"steps": steps}


def log_files(settings: Settings) -> list[Path]:
    """Return the paths of the configured log files."""
    return [Path(target) for target in settings.log.application_log if target.startswith("/")]


def _in_logs(paths: Sequence[Path], query: Query) -> list[Record]:
    """Return all log records of the newest messages that match *query*."""
    hits = search(paths, needles(query), query.matches)
    _, ids = newest_messages([line.record for line in hits.lines], MOST_STORIES)
    found = search(paths, ids) if ids else hits
    for problem in dict.fromkeys([*hits.problems, *found.problems]):
        print(f"mtaq: {problem}", file=sys.stderr)
    refused = [line for line in hits.lines if not line.record.get("message_id")]
    return [{"file": line.file, **line.record} for line in [*refused, *(found.lines if ids else ())]]


async def _waits(settings: Settings, broker: Broker, query: Query) -> list[dict[str, Any]]:
    """Find matching messages in the outbox, its delay queues and the dead-letter queue."""
    outbox, dead = settings.queues.rabbitmq_outbox, settings.queues.rabbitmq_dead
    found: list[dict[str, Any]] = []
    texts = [text.encode() for text in needles(query)]

    def look(waiting: Waiting) -> None:
        raw = waiting.body.lower() + waiting.correlation_id.lower().encode()
        if not any(text in raw for text in texts):
            return
        mail = WaitingMail(waiting)
        known = {"message_id": mail.id, "forward_path": mail.recipient, "reverse_path": mail.properties.get("envelope")}
        if query.matches({"at": utc_now(), **known}):
            found.append(_waiting(mail))

    await broker.scan(outbox, look, delayed=True)
    await broker.scan(outbox, look)
    await broker.scan(dead, look)
    return found


def _waiting(mail: WaitingMail) -> dict[str, Any]:
    again = mail.properties.get("nextattempt")
    until = mail.headers.get(UNTIL_HEADER) or (again.get("time") if isinstance(again, dict) else None)
    return {
        "queue": mail.waiting.queue,
        "message-id": mail.id,
        "recipient": mail.recipient,
        "cause": mail.cause,
        "until": until,
        "attempts": len(mail.properties.get("results") or ()),
        "reason": mail.headers.get("reason"),
    }


def _where(wait: dict[str, Any]) -> str:
    return f"{wait['queue']}: {wait['reason'] or wait['cause']}" + (f" until {wait['until']}" if wait["until"] else "")


def _is_suppressed(settings: Settings, recipient: str) -> bool:
    """Return whether any suppression matches *recipient*, regardless of sender and tag."""
    try:
        address = plain_text(parse_mailbox(recipient, strict=False, smtputf8=True))
    except ValueError:
        return False
    return read_state(settings, lambda database: bool(SuppressionStore(database).holding(address, utc_now())))
