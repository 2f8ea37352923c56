"""``mtaq queue export`` and ``import``: the messages of a queue as lines of JSON, with all their properties.

An export takes nothing away, and holds one message at a time. An import leaves out what the queue has already, known by
``id`` and body, so it can be repeated after a crash. A body is a text in its line, not an object: delivery knows a
message by its octets, which no other form keeps.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import contextlib
import hashlib
import json
import os
import stat
import sys
import uuid
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any, BinaryIO, NamedTuple

from mtaq.admin.dead_letters import NON_MAIL_TYPES
from mtaq.broker.port import Broker
from mtaq.cli import exits
from mtaq.cli.parser import Subparsers
from mtaq.cli.queues import ProgressBar, on_queues, scan_all, waiting_in
from mtaq.cli.state import add_verb
from mtaq.config import Settings
from mtaq.model.errors import BadMessage, UnconfirmedPublish
from mtaq.model.parcel import Parcel, Waiting
from mtaq.model.times import format_time, parse_time, utc_now

_PUBLISH_TIMEOUT_S = 60.0
#: Published at once: lines of so many bytes together, and at least one.
_BATCH_BYTES = 1 << 20
#: Longest line.
_MOST_BYTES = 1 << 30


def add_parsers(verbs: Subparsers[argparse.ArgumentParser]) -> None:
    """Add both verbs."""
    exporting = add_verb(verbs, "export", _export, "write all messages of a queue as JSON lines; they stay there")
    exporting.add_argument("queue", metavar="QUEUE")
    importing = add_verb(verbs, "import", _import, "put exported messages from standard input into a queue, each once")
    importing.add_argument("queue", metavar="QUEUE")


def to_line(waiting: Waiting, origin: str, now: datetime) -> bytes:
    """Return *waiting* as a line. Without an id it gets one, by which a second import knows it."""
    line: dict[str, Any] = {
        "from": origin,
        "id": waiting.publish_id or str(uuid.uuid4()),
        "correlation-id": waiting.correlation_id,
        "type": waiting.type,
        "priority": waiting.priority,
        "headers": dict(waiting.headers),
    }
    if waiting.others:
        line["amqp"] = base64.b64encode(waiting.others).decode()
    if waiting.delay_s > 0:
        line["due"] = format_time(now + timedelta(seconds=waiting.delay_s + 1))  # whole seconds, and never early
    try:
        line["body"] = waiting.body.decode()
    except UnicodeDecodeError:
        line["body-base64"] = base64.b64encode(waiting.body).decode()
    return json.dumps(line).encode() + b"\n"


class ExportedMessage(NamedTuple):
    """A line that was read.

    Attributes:
        origin: Which queue it comes from.
        parcel: What is published.
        due: When it may be consumed; ``None`` for at once.
    """

    origin: str
    parcel: Parcel
    due: datetime | None


def read_line(text: bytes) -> ExportedMessage:
    """
    Read what ``to_line`` wrote.

    Raises:
        BadMessage: It is something else, or cut off.
    """
    try:
        line = json.loads(text)
        body = base64.b64decode(line["body-base64"]) if "body-base64" in line else line["body"].encode()
        headers, priority = line.get("headers", {}), line.get("priority", 0)
        texts = [line.get(name, "") for name in ("from", "id", "correlation-id", "type")]
        if not all(isinstance(value, str | int) for value in headers.values()):
            raise ValueError("headers: texts, numbers and booleans are expected")
        if not all(isinstance(value, str) for value in texts) or not 0 <= int(priority) <= 255:
            raise ValueError("texts are expected, and a priority from 0 to 255")
        due = parse_time(line["due"]) if "due" in line else None
        others = base64.b64decode(line.get("amqp", ""), validate=True)
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        problem = f"{type(error).__name__}: {error}"  # its repr() has the whole line
        raise BadMessage(f"not a whole line of mtaq queue export ({problem[:200]})") from error
    origin, publish_id, correlation_id, kind = texts
    parcel = Parcel(
        body=body, type=kind, correlation_id=correlation_id, publish_id=publish_id or None, priority=int(priority),
        headers=headers, others=others,
    )  # fmt: skip
    return ExportedMessage(origin, parcel, due)


def _origin(broker: Broker, queue: str) -> str:
    return f"{os.uname().nodename} {broker.node} {queue}"


def _export(args: argparse.Namespace) -> int:
    out = sys.stdout.buffer

    async def work(_: Settings, broker: Broker) -> int:
        origin = _origin(broker, args.queue)
        progress = ProgressBar("exported", await waiting_in(broker, args.queue))
        failure: OSError | None = None

        def write(waiting: Waiting) -> None:
            nonlocal failure
            if failure is not None:
                return
            try:
                out.write(to_line(waiting, origin, utc_now()))  # a slow reader slows down the scan: nothing piles up
            except OSError as error:
                failure = error
                scanning.cancel()
            progress.add(1)

        scanning = asyncio.ensure_future(scan_all(broker, args.queue, write))
        try:
            await scanning
        except asyncio.CancelledError:
            if failure is None:
                raise
        finally:
            progress.end()
        if failure is not None:
            raise failure
        out.flush()
        with contextlib.suppress(OSError):  # of a pipe or a terminal
            os.fsync(out.fileno())  # the queue may be purged next
        return progress.count

    count = on_queues(args, work)
    print(json.dumps({"exported": count}) if args.json else f"exported {count} messages", file=sys.stderr)
    return exits.OK


def _import(args: argparse.Namespace) -> int:
    progress = ProgressBar("imported", 0)
    known = 0

    async def work(settings: Settings, broker: Broker) -> str | None:
        nonlocal known
        there: set[bytes] = set()
        origin, is_pipe = _origin(broker, args.queue), stat.S_ISFIFO(os.fstat(sys.stdin.fileno()).st_mode)
        number, first = 0, True
        while texts := await asyncio.to_thread(_some_lines, sys.stdin.buffer):
            lines, mistake = [], None
            for text in texts:
                number += 1
                if not text.strip():  # editors leave one at the end
                    continue
                try:
                    line = read_line(text)
                    if args.queue == settings.queues.rabbitmq_outbox and line.parcel.type in NON_MAIL_TYPES:
                        raise BadMessage("a result or a report, which the outbox would send as mail")
                except BadMessage as error:
                    mistake = f"line {number}: {error}"
                    break
                lines.append(line)
            if is_pipe and any(line.origin == origin for line in lines):
                return "this is an export of the same queue, which holds its messages: save it in a file first"
            if first:
                first = False
                await scan_all(broker, args.queue, lambda waiting: there.add(_key(waiting.publish_id, waiting.body)))
            fresh = []
            for line in lines:
                key = _key(line.parcel.publish_id or "", line.parcel.body)
                if line.parcel.publish_id is None or key not in there:
                    there.add(key)
                    fresh.append(line)
            known += len(lines) - len(fresh)
            await _publish(broker, args.queue, fresh)
            progress.add(len(fresh))
            if mistake is not None:
                return mistake
        return None

    try:
        mistake = on_queues(args, work, deed=f"mtaq queue import {args.queue}")
    except BaseException:
        progress.end()
        print(
            f"mtaq: stopped after {progress.count} messages; import the same again, and only the rest is added",
            file=sys.stderr,
        )
        raise
    progress.end()
    if args.json:
        print(json.dumps({"imported": progress.count, "there-already": known}))
    else:
        print(f"imported {progress.count} messages" + (f"; {known} were there already" if known else ""))
    if mistake is None:
        return exits.OK
    print(f"mtaq queue import: {mistake}", file=sys.stderr)
    return exits.DATA


def _some_lines(file: BinaryIO) -> list[bytes]:
    lines: list[bytes] = []
    size_bytes = 0
    while size_bytes < _BATCH_BYTES and (line := file.readline(_MOST_BYTES)):
        size_bytes += len(line)
        lines.append(line)
    return lines


def _key(publish_id: str, body: bytes) -> bytes:
    return hashlib.blake2b(publish_id.encode(errors="replace") + b"\0" + body, digest_size=16).digest()


async def _publish(broker: Broker, queue: str, lines: Sequence[ExportedMessage]) -> None:
    """Publish all, and wait until all are safe."""
    now = utc_now()

    async def publish(line: ExportedMessage) -> None:
        delay_s = 0.0 if line.due is None else max(0.0, (line.due - now).total_seconds())
        try:
            await broker.publish(queue, line.parcel, timeout_s=_PUBLISH_TIMEOUT_S, delay_s=delay_s)
        except UnconfirmedPublish:
            if not delay_s:
                raise
            # Of a queue without delays. Delivery looks at the time in the JSON as well.
            await broker.publish(queue, line.parcel, timeout_s=_PUBLISH_TIMEOUT_S)

    results = await asyncio.gather(*(publish(line) for line in lines), return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
