"""``mtaq queue`` and ``mtaq inject``: inspect queued messages and submit messages manually."""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
from collections.abc import Iterator
from typing import Any

from mtaq.admin.inject import prepare_injection
from mtaq.admin.peek import preview_message, read_stored_bodies, redact_properties
from mtaq.broker.port import Broker
from mtaq.broker.requeue import QueuedMail
from mtaq.cli.commands import COMMANDS
from mtaq.cli.helpers import add_command, make_argument_type, print_rows
from mtaq.cli.message_file import read_messages
from mtaq.cli.parser import Subparsers
from mtaq.cli.queue import export, move
from mtaq.cli.queue.helpers import find_custom_queues, run_with_broker
from mtaq.cli.queue.requeue import parse_limit
from mtaq.cli.terminal import print_error, sanitize_text
from mtaq.config import Settings
from mtaq.model.errors import BadMessage
from mtaq.model.masking import mask_invalid_json, mask_properties
from mtaq.model.queue_message import QueueDepth, ScannedMessage
from mtaq.model.times import humanize_duration
from mtaq.runtime import exits
from mtaq.templating.mailboxes import fold_addresses

#: Lines of body text shown without --content.
_PREVIEW_LINES = 8


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register ``queue``, its subcommands, and ``inject``."""
    parser = subparsers.add_parser("queue", help=COMMANDS["queue"].summary)
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    add_command(commands, "list", list_queues, "show the number of messages in each queue")
    peek_parser = add_command(commands, "peek", _peek, "show the oldest messages in a queue without removing them")
    peek_parser.add_argument("queue", metavar="QUEUE")
    peek_parser.add_argument(
        "--limit",
        metavar="N",
        type=make_argument_type(parse_limit),
        default=10,
        help="number of messages; default: 10",
    )
    peek_parser.add_argument(
        "--delayed", action="store_true", help="show delayed messages instead, longest delay first"
    )
    peek_parser.add_argument(
        "--content",
        action="store_true",
        help="show the full content, with credentials masked; JSON has only the key of stored content",
    )
    move.add_parsers(commands)
    export.add_parsers(commands)
    inject_parser = add_command(subparsers, "inject", _run_inject)
    inject_parser.add_argument(
        "files", nargs="+", metavar="FILE", help="a JSON or JSON Lines file of messages, or - for standard input"
    )


def list_queues(args: argparse.Namespace) -> int:
    """Print the number of messages in each queue and its delay queues."""
    rows = run_with_broker(args, _fetch_depths)
    if args.json:
        print(json.dumps(rows, indent=2))
    else:
        print_rows([_format_depth_row(row) for row in rows], as_json=False, empty_text="")
    return exits.OK


async def _fetch_depths(settings: Settings, broker: Broker) -> list[dict[str, Any]]:
    """Return a row for each configured queue, and for each queue that a script has added."""
    from mtaq.broker.setup import inspect_script_queues, required_queues

    depths = dict(await broker.depths([spec.name for spec in required_queues(settings)]))
    depths |= await inspect_script_queues(settings, broker)
    depths |= await find_custom_queues(settings, broker)
    return [{"queue": name, **_build_depth_row(depth)} for name, depth in sorted(depths.items())]


def _build_depth_row(depth: QueueDepth | None) -> dict[str, Any]:
    if depth is None:
        return {"ready": None, "waiting": None, "consumers": None, "unacked": None, "rungs": {}}
    return {
        "ready": depth.ready,
        "waiting": sum(depth.delayed.values()),
        "consumers": depth.consumers,
        "unacked": depth.unacked,
        "rungs": {str(delay_level): count for delay_level, count in depth.delayed.items()},
    }


def _format_depth_row(row: dict[str, Any]) -> dict[str, str]:
    unknown = "missing" if row["ready"] is None else "-"
    cells = {name: unknown if value is None else str(value) for name, value in row.items() if name != "rungs"}
    # Mail at level n waits up to 2^n seconds there, and less than that at all lower levels together.
    due = (f"{count} within {humanize_duration(2 ** (int(level) + 1))}" for level, count in row["rungs"].items())
    return cells | {"due": ", ".join(due)}


def _peek(args: argparse.Namespace) -> int:
    human_readable = sys.stdout.isatty() and not args.json

    async def operation(settings: Settings, broker: Broker) -> list[str]:
        messages: list[ScannedMessage] = []
        await broker.scan(args.queue, messages.append, delayed=args.delayed, limit=args.limit)
        if not human_readable:
            documents = (_message_to_json(message, full=args.content) for message in messages)
            return [json.dumps(data, indent=None if args.json else 2, ensure_ascii=False) for data in documents]
        bodies = await read_stored_bodies(messages, settings.storage)
        return [format_message(*pair, full=args.content) + "\n" for pair in zip(messages, bodies, strict=True)]

    for output in run_with_broker(args, operation):
        print(output)
    return exits.OK


def format_message(message: ScannedMessage, stored_body: bytes = b"", *, full: bool) -> str:
    """Format a queued message for the terminal. The body is truncated unless *full* is true."""
    preview = preview_message(message, stored_body)
    lines = [sanitize_text(preview.subject) or "(no subject)"]
    lines += [f"  {name:9} {sanitize_text(value)}" for name, value in preview.facts.items()]
    body_lines = [f"  | {sanitize_text(line)}" for line in preview.text.splitlines() if line.strip()]
    if not full and len(body_lines) > _PREVIEW_LINES:
        body_lines[_PREVIEW_LINES:] = [f"  | ({len(body_lines) - _PREVIEW_LINES} more lines: --content)"]
    return "\n".join(lines + body_lines)


def _message_to_json(message: ScannedMessage, *, full: bool) -> dict[str, Any]:
    properties: Any = mask_properties(QueuedMail(message).properties)
    if not full:
        properties = redact_properties(properties)
    if not properties:
        properties = {"unreadable": mask_invalid_json(message.body[:1000].decode(errors="replace"))}
    return {
        "queue": message.queue,
        "type": message.type,
        "id": message.publish_id,
        "headers": dict(message.headers),
        "message": properties,
    }


def _run_inject(args: argparse.Namespace) -> int:
    files, bodies = zip(*(item for file in args.files for item in read_messages(file, "inject")), strict=True)

    async def operation(settings: Settings, broker: Broker) -> list[str]:
        from mtaq.admin.submission import inject_and_archive, resolve_bcc
        from mtaq.broker.setup import required_queues

        injections = []
        for file, body in zip(files, bodies, strict=True):
            with _naming_file(file):
                injections.append(prepare_injection(body, settings))
        recipients = fold_addresses(injection.recipient for injection in injections)
        for index, file in enumerate(files):
            with _naming_file(file):
                injections[index] = resolve_bcc(injections[index], recipients)
        await broker.declare(required_queues(settings))
        for injection in injections:
            await inject_and_archive(broker, settings, injection)
        return [injection.message_id for injection in injections]

    try:
        ids = run_with_broker(args, operation)
    except BadMessage as error:
        return print_error("inject", error, exits.DATA)
    if args.json:
        print(json.dumps([{"file": file, "message-id": id} for file, id in zip(files, ids, strict=True)], indent=2))
    else:
        for file, id in zip(files, ids, strict=True):
            print(f"{file} is in the outbox as {id}")
    return exits.OK


@contextlib.contextmanager
def _naming_file(file: str) -> Iterator[None]:
    try:
        yield
    except BadMessage as error:
        raise BadMessage(f"{file}: {error}") from error
