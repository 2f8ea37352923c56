"""``mtaq queue`` and ``mtaq inject``: inspect queued messages and submit messages manually."""

from __future__ import annotations

import argparse
import json
import sys
from typing import Any

from mtaq.admin.inject import Injection, inject_message, prepare_injection
from mtaq.admin.peek import preview_message, redact_properties
from mtaq.broker.port import Broker
from mtaq.cli import exits, queue_file, queue_move
from mtaq.cli.message_file import read_message
from mtaq.cli.parser import Subparsers
from mtaq.cli.queues import on_queues
from mtaq.cli.requeue import parse_limit
from mtaq.cli.state import add_verb, argument, print_rows
from mtaq.cli.terminal import plain
from mtaq.cli.verbs import VERBS
from mtaq.config import Settings
from mtaq.deliver.requeue import WaitingMail
from mtaq.model.errors import BadMessage
from mtaq.model.masking import mask_invalid_json, mask_properties
from mtaq.model.parcel import Depth, Waiting

#: Lines of body text shown without --content.
_SHOWN_LINES = 8


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register ``queue``, its subcommands, and ``inject``."""
    parser = subparsers.add_parser("queue", help=VERBS["queue"].words)
    verbs = parser.add_subparsers(metavar="COMMAND", required=True)
    add_verb(verbs, "list", list_queues, "show the number of messages in each queue")
    peeking = add_verb(verbs, "peek", _peek, "show the oldest messages in a queue without removing them")
    peeking.add_argument("queue", metavar="QUEUE")
    peeking.add_argument(
        "--limit", metavar="N", type=argument(parse_limit), default=10, help=("number of messages; default: 10")
    )
    peeking.add_argument("--delayed", action="store_true", help="show delayed messages instead, longest delay first")
    peeking.add_argument("--content", action="store_true", help="show the whole content; credentials stay masked")
    queue_move.add_parsers(verbs)
    queue_file.add_parsers(verbs)
    injecting = add_verb(subparsers, "inject", _inject, "submit JSON messages to the outbox")
    injecting.add_argument("files", nargs="+", metavar="FILE", help="one JSON message per file; - reads standard input")


def list_queues(args: argparse.Namespace) -> int:
    """Print the number of messages in each queue and its delay queues."""
    rows = on_queues(args, _depths)
    if args.json:
        print(json.dumps(rows, indent=2))
    else:
        print_rows([{name: _text(value) for name, value in row.items()} for row in rows], as_json=False, nothing="")
    return exits.OK


async def _depths(settings: Settings, broker: Broker) -> list[dict[str, Any]]:
    """Return a row for each configured queue."""
    from mtaq.broker.setup import topology

    found = await broker.depths([spec.name for spec in topology(settings)])
    return [{"queue": name, **_row(depth)} for name, depth in sorted(found.items())]


def _row(depth: Depth | None) -> dict[str, Any]:
    if depth is None:
        return {"ready": None, "waiting": None, "consumers": None, "rungs": {}}
    return {
        "ready": depth.ready,
        "waiting": sum(depth.delayed.values()),
        "consumers": depth.consumers,
        "rungs": {str(rung): count for rung, count in depth.delayed.items()},
    }


def _text(value: object) -> str:
    if isinstance(value, dict):
        return ", ".join(f"{rung}: {count}" for rung, count in value.items())
    return "missing" if value is None else str(value)


def _peek(args: argparse.Namespace) -> int:
    is_for_people = sys.stdout.isatty() and not args.json

    async def work(settings: Settings, broker: Broker) -> list[str]:
        shown: list[str] = []

        def look(waiting: Waiting) -> None:
            if is_for_people:
                shown.append(describe(waiting, whole=args.content) + "\n")
            else:
                found = _shown(waiting, whole=args.content)
                shown.append(json.dumps(found, indent=None if args.json else 2, ensure_ascii=False))

        await broker.scan(args.queue, look, delayed=args.delayed, most=args.limit)
        return shown

    for shown in on_queues(args, work):
        print(shown)
    return exits.OK


def describe(waiting: Waiting, *, whole: bool) -> str:
    """Format a queued message for the terminal. The body is truncated unless *full* is true."""
    found = preview_message(waiting)
    lines = [plain(found.subject) or "(no subject)"]
    lines += [f"  {name:9} {plain(value)}" for name, value in found.facts.items()]
    shown = [f"  | {plain(line)}" for line in found.text.splitlines() if line.strip()]
    if not whole and len(shown) > _SHOWN_LINES:
        shown[_SHOWN_LINES:] = [f"  | ({len(shown) - _SHOWN_LINES} more lines: --content)"]
    return "\n".join(lines + shown)


def _shown(waiting: Waiting, *, whole: bool) -> dict[str, Any]:
    properties: Any = mask_properties(WaitingMail(waiting).properties)
    if not whole:
        properties = redact_properties(properties)
    if not properties:
        properties = {"unreadable": mask_invalid_json(waiting.body[:1000].decode(errors="replace"))}
    return {
        "queue": waiting.queue,
        "type": waiting.type,
        "id": waiting.publish_id,
        "headers": dict(waiting.headers),
        "message": properties,
    }


def _inject(args: argparse.Namespace) -> int:
    bodies = [read_message(file, "inject") for file in args.files]

    async def work(settings: Settings, broker: Broker) -> list[str]:
        from mtaq.broker.setup import topology

        injections = [_prepare_file(file, body, settings) for file, body in zip(args.files, bodies, strict=True)]
        await broker.declare(topology(settings))
        for injection in injections:
            await inject_message(broker, settings, injection)
        return [injection.message_id for injection in injections]

    try:
        ids = on_queues(args, work)
    except BadMessage as error:
        print(f"mtaq inject: {error}", file=sys.stderr)
        return exits.DATA
    if args.json:
        print(
            json.dumps([{"file": file, "message-id": id} for file, id in zip(args.files, ids, strict=True)], indent=2)
        )
    else:
        for file, id in zip(args.files, ids, strict=True):
            print(f"{file} is in the outbox as {id}")
    return exits.OK


def _prepare_file(file: str, body: bytes, settings: Settings) -> Injection:
    try:
        return prepare_injection(body, settings)
    except BadMessage as error:
        raise BadMessage(f"{file}: {error}") from error
