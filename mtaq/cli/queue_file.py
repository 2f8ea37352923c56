"""``mtaq queue export`` and ``mtaq queue import``; ``mtaq.admin.queue_export`` has the format.

An export removes nothing. An import skips messages that are already queued, so it can be repeated after a crash.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import stat
import sys
from typing import BinaryIO

from mtaq.admin.dead_letters import NON_MAIL_TYPES
from mtaq.admin.queue_export import (
    ExportedMessage,
    fingerprint,
    publish_exported,
    read_line,
    read_stored_content,
    restore_stored_content,
    to_line,
)
from mtaq.broker.port import Broker
from mtaq.cli import exits
from mtaq.cli.parser import Subparsers
from mtaq.cli.queues import ProgressBar, on_queues, scan_all, waiting_in
from mtaq.cli.state import add_verb
from mtaq.config import Settings
from mtaq.model.errors import BadMessage, StoreError
from mtaq.model.parcel import Waiting
from mtaq.model.times import utc_now
from mtaq.store.content import MessageStore, store_for

#: Approximate size of each published batch, which has at least one line.
_BATCH_BYTES = 1 << 20
_MOST_BYTES = 1 << 30


def add_parsers(verbs: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``export`` and ``import`` subcommands."""
    exporting = add_verb(verbs, "export", _export, "write all messages in a queue as JSON Lines, without removing them")
    exporting.add_argument("queue", metavar="QUEUE")
    exporting.add_argument("--no-store", action="store_true", help="leave out content that is in the message store")
    importing = add_verb(verbs, "import", _import, "import exported messages from standard input, skipping duplicates")
    importing.add_argument("queue", metavar="QUEUE")
    importing.add_argument("--no-store", action="store_true", help="do not restore or check stored content")


def _origin(broker: Broker, queue: str) -> str:
    return f"{os.uname().nodename} {broker.node} {queue}"


class _StoredContent:
    """Copies stored content for one command. A message that fails is reported and doesn't stop the others."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.failures = 0
        self._enabled = not args.no_store
        self._store: MessageStore | None = None

    def open(self, settings: Settings) -> None:
        self._store = store_for(settings.storage) if self._enabled else None

    def read(self, waiting: Waiting) -> dict[str, bytes]:
        try:
            return read_stored_content(waiting, self._store) if self._enabled else {}
        except StoreError as error:
            self._report(f"message {waiting.correlation_id or waiting.publish_id} exported without content: {error}")
            return {}

    def restore(self, lines: dict[int, ExportedMessage]) -> list[ExportedMessage]:
        """Restore the content of messages, given by line number; return those that can be published."""
        restored = []
        for number, line in lines.items():
            try:
                if self._enabled:
                    restore_stored_content(line, self._store)
                restored.append(line)
            except StoreError as error:
                self._report(f"line {number} skipped: {error} (--no-store imports it anyway)")
        return restored

    def _report(self, problem: str) -> None:
        self.failures += 1
        print(f"mtaq: {problem}", file=sys.stderr)


def _export(args: argparse.Namespace) -> int:
    out = sys.stdout.buffer
    content = _StoredContent(args)

    async def work(settings: Settings, broker: Broker) -> int:
        content.open(settings)
        origin = _origin(broker, args.queue)
        progress = ProgressBar("exported", await waiting_in(broker, args.queue))
        failure: OSError | None = None

        def write(waiting: Waiting) -> None:
            nonlocal failure
            if failure is not None:
                return
            try:
                # Blocking on the store and the reader slows down the scan, so nothing piles up in memory.
                out.write(to_line(waiting, origin, utc_now(), content.read(waiting)))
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
        with contextlib.suppress(OSError):  # pipes and terminals cannot be synced
            os.fsync(out.fileno())  # the queue may be purged next
        return progress.count

    count = on_queues(args, work)
    print(json.dumps({"exported": count}) if args.json else f"exported {count} messages", file=sys.stderr)
    return exits.DATA if content.failures else exits.OK


def _import(args: argparse.Namespace) -> int:
    progress = ProgressBar("imported", 0)
    content = _StoredContent(args)
    known = 0

    async def work(settings: Settings, broker: Broker) -> str | None:
        nonlocal known
        content.open(settings)
        there: set[bytes] = set()
        origin, is_pipe = _origin(broker, args.queue), stat.S_ISFIFO(os.fstat(sys.stdin.fileno()).st_mode)
        number, first = 0, True
        while texts := await asyncio.to_thread(_some_lines, sys.stdin.buffer):
            numbered, mistake = {}, None
            for text in texts:
                number += 1
                if not text.strip():  # editors may add a trailing blank line
                    continue
                try:
                    line = read_line(text)
                    if args.queue == settings.queues.rabbitmq_outbox and line.parcel.type in NON_MAIL_TYPES:
                        raise BadMessage(
                            "results and reports cannot be imported into the outbox, which would send them as mail"
                        )
                except BadMessage as error:
                    mistake = f"line {number}: {error}"
                    break
                numbered[number] = line
            if is_pipe and any(line.origin == origin for line in numbered.values()):
                return "cannot pipe an export into the same queue; save it to a file first"
            if first:
                first = False
                await scan_all(
                    broker, args.queue, lambda waiting: there.add(fingerprint(waiting.publish_id, waiting.body))
                )
            lines = await asyncio.to_thread(content.restore, numbered)
            fresh = []
            for line in lines:
                key = fingerprint(line.parcel.publish_id or "", line.parcel.body)
                if line.parcel.publish_id is None or key not in there:
                    there.add(key)
                    fresh.append(line)
            known += len(lines) - len(fresh)
            await publish_exported(broker, args.queue, fresh)
            progress.add(len(fresh))
            if mistake is not None:
                return mistake
        return None

    try:
        mistake = on_queues(args, work, deed=f"mtaq queue import {args.queue}")
    except BaseException:
        progress.end()
        print(
            f"mtaq: stopped after {progress.count} messages; repeat the import to add the rest",
            file=sys.stderr,
        )
        raise
    progress.end()
    if args.json:
        print(json.dumps({"imported": progress.count, "there-already": known}))
    else:
        print(f"imported {progress.count} messages" + (f"; {known} were already in the queue" if known else ""))
    if mistake is None:
        return exits.DATA if content.failures else exits.OK
    print(f"mtaq queue import: {mistake}", file=sys.stderr)
    return exits.DATA


def _some_lines(file: BinaryIO) -> list[bytes]:
    lines: list[bytes] = []
    size_bytes = 0
    while size_bytes < _BATCH_BYTES and (line := file.readline(_MOST_BYTES)):
        size_bytes += len(line)
        lines.append(line)
    return lines
