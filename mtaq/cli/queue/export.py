"""``mtaq queue export`` and ``mtaq queue import``; the file format is defined in ``mtaq.admin.queue_export``.

An export removes nothing. An import skips messages that are already queued, so it can be repeated after a crash.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import shlex
import stat
import sys
from typing import BinaryIO

from mtaq.admin.dead_letters import NON_MAIL_TYPES
from mtaq.admin.queue_export import (
    ExportedMessage,
    compute_fingerprint,
    format_export_line,
    parse_export_line,
    publish_exported,
    read_stored_content,
    restore_stored_content,
)
from mtaq.admin.scan import scan_all
from mtaq.broker.port import Broker
from mtaq.cli.helpers import add_command
from mtaq.cli.parser import Subparsers
from mtaq.cli.queue.helpers import ProgressBar, count_messages, run_with_broker
from mtaq.cli.terminal import print_error
from mtaq.config import Settings
from mtaq.model.errors import BadMessage, StoreError
from mtaq.model.queue_message import ScannedMessage
from mtaq.model.script_decision import is_held
from mtaq.model.times import utc_now
from mtaq.runtime import exits
from mtaq.storage.content.store import MessageStore, open_message_store

#: Approximate size of each published batch, which has at least one line.
_BATCH_BYTES = 1 << 20
_MAX_LINE_BYTES = 1 << 30


def add_parsers(commands: Subparsers[argparse.ArgumentParser]) -> None:
    """Register the ``export`` and ``import`` subcommands."""
    export_parser = add_command(
        commands, "export", _export, "write all messages in a queue as JSON Lines, without removing them"
    )
    export_parser.add_argument("queue", metavar="QUEUE")
    export_parser.add_argument("--no-store", action="store_true", help="leave out content that is in the message store")
    import_parser = add_command(
        commands, "import", _import, "import exported messages from standard input, skipping duplicates"
    )
    import_parser.add_argument("queue", metavar="QUEUE")
    import_parser.add_argument("--no-store", action="store_true", help="do not restore or check stored content")


def _describe_origin(broker: Broker, queue: str) -> str:
    return f"{os.uname().nodename} {broker.node} {queue}"


class _StoredContentCopier:
    """Copies content to or from the message store. A message that fails is reported and doesn't stop the others."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.failures = 0
        self._enabled = not args.no_store
        self._store: MessageStore | None = None

    def open(self, settings: Settings) -> None:
        self._store = open_message_store(settings.storage) if self._enabled else None

    def read(self, message: ScannedMessage) -> dict[str, bytes]:
        try:
            return read_stored_content(message, self._store) if self._enabled else {}
        except StoreError as error:
            self._report_failure(
                f"message {message.correlation_id or message.publish_id} exported without content: {error}"
            )
            return {}

    def restore(self, messages_by_line_number: dict[int, ExportedMessage]) -> list[ExportedMessage]:
        """Write the exported content back to the message store, and return the messages that are ready to publish."""
        restored_messages = []
        for line_number, message in messages_by_line_number.items():
            try:
                if self._enabled:
                    restore_stored_content(message, self._store)
                restored_messages.append(message)
            except StoreError as error:
                self._report_failure(f"line {line_number} skipped: {error} (--no-store imports it anyway)")
        return restored_messages

    def _report_failure(self, problem: str) -> None:
        self.failures += 1
        print(f"mtaq: {problem}", file=sys.stderr)


def _export(args: argparse.Namespace) -> int:
    stdout = sys.stdout.buffer
    content_copier = _StoredContentCopier(args)
    held_count = 0

    async def operation(settings: Settings, broker: Broker) -> int:
        content_copier.open(settings)
        origin = _describe_origin(broker, args.queue)
        progress = ProgressBar("exported", await count_messages(broker, args.queue))
        failure: OSError | None = None

        def write(message: ScannedMessage) -> None:
            nonlocal failure, held_count
            if failure is not None:
                return
            try:
                # Blocking on the store and the reader slows down the scan, so nothing piles up in memory.
                stdout.write(format_export_line(message, origin, utc_now(), content_copier.read(message)))
            except OSError as error:
                failure = error
                scan_task.cancel()
            progress.add(1)
            held_count += args.queue == settings.queues.rabbitmq_dead and is_held(message.body)

        scan_task = asyncio.ensure_future(scan_all(broker, args.queue, write))
        try:
            await scan_task
        except asyncio.CancelledError:
            if failure is None:
                raise
        finally:
            progress.finish()
        if failure is not None:
            raise failure
        stdout.flush()
        with contextlib.suppress(OSError):  # pipes and terminals cannot be synced
            os.fsync(stdout.fileno())  # the queue may be purged next
        return progress.count

    count = run_with_broker(args, operation)
    counts, summary = {"exported": count}, f"exported {count} messages"
    if held_count:  # with the total as its limit, a purge would delete dead letters that were never exported
        counts["held"] = held_count
        summary = f"exported {count - held_count} dead letters, and {held_count} held messages that a purge won't count"
    print(json.dumps(counts) if args.json else summary, file=sys.stderr)
    return exits.DATA if content_copier.failures else exits.OK


def _import(args: argparse.Namespace) -> int:
    progress = ProgressBar("imported", 0)
    content_copier = _StoredContentCopier(args)
    duplicate_count = 0

    async def operation(settings: Settings, broker: Broker) -> str | None:
        nonlocal duplicate_count
        content_copier.open(settings)
        fingerprints: set[bytes] = set()
        origin, is_pipe = _describe_origin(broker, args.queue), stat.S_ISFIFO(os.fstat(sys.stdin.fileno()).st_mode)
        line_number, is_first_batch = 0, True
        while raw_lines := await asyncio.to_thread(_read_batch, sys.stdin.buffer):
            messages_by_line_number, error_message = {}, None
            for text in raw_lines:
                line_number += 1
                if not text.strip():  # editors may add a trailing blank line
                    continue
                try:
                    line = parse_export_line(text)
                    if args.queue == settings.queues.rabbitmq_outbox and line.queue_message.type in NON_MAIL_TYPES:
                        raise BadMessage(
                            "results and reports cannot be imported into the outbox, which would send them as mail"
                        )
                except BadMessage as error:
                    error_message = f"line {line_number}: {error}"
                    break
                messages_by_line_number[line_number] = line
            if is_pipe and any(line.origin == origin for line in messages_by_line_number.values()):
                return "cannot pipe an export into the same queue; save it to a file, and import that with `< FILE`"
            if is_first_batch:
                is_first_batch = False
                await scan_all(
                    broker,
                    args.queue,
                    lambda message: fingerprints.add(compute_fingerprint(message.publish_id, message.body)),
                )
            lines = await asyncio.to_thread(content_copier.restore, messages_by_line_number)
            new_messages = []
            for line in lines:
                fingerprint = compute_fingerprint(line.queue_message.publish_id or "", line.queue_message.body)
                if line.queue_message.publish_id is None or fingerprint not in fingerprints:
                    fingerprints.add(fingerprint)
                    new_messages.append(line)
            duplicate_count += len(lines) - len(new_messages)
            await publish_exported(broker, args.queue, new_messages)
            progress.add(len(new_messages))
            if error_message is not None:
                return error_message
        return None

    try:
        error_message = run_with_broker(args, operation, audit_command=f"mtaq queue import {shlex.quote(args.queue)}")
    except BaseException:
        progress.finish()
        print(
            f"mtaq: stopped after {progress.count} messages; repeat the import to add the rest",
            file=sys.stderr,
        )
        raise
    progress.finish()
    if args.json:
        print(json.dumps({"imported": progress.count, "there-already": duplicate_count}))
    else:
        print(
            f"imported {progress.count} messages"
            + (f"; {duplicate_count} were already in the queue" if duplicate_count else "")
        )
    if error_message is None:
        return exits.DATA if content_copier.failures else exits.OK
    return print_error("queue import", error_message, exits.DATA)


def _read_batch(file: BinaryIO) -> list[bytes]:
    lines: list[bytes] = []
    size_bytes = 0
    while size_bytes < _BATCH_BYTES and (line := file.readline(_MAX_LINE_BYTES)):
        size_bytes += len(line)
        lines.append(line)
    return lines
