"""``mtaq store``: manage the message store (``storage-address``), which holds large messages.

The exit status is 66 if the content is not found and 69 if the store is unavailable.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable, Mapping
from typing import TypeVar

from mtaq.broker.connect import connection
from mtaq.cli.helpers import add_command
from mtaq.cli.parser import Subparsers
from mtaq.cli.queue.helpers import switch_to_service_user
from mtaq.cli.settings import load_or_exit
from mtaq.config import Settings
from mtaq.deliver.store_eviction import SweepResult
from mtaq.deliver.store_sweep import sweep_and_evict
from mtaq.model.errors import BrokerError, ConfigError, ContentLost, StoreError
from mtaq.model.stored_key import new_object_name, parse_key
from mtaq.model.times import utc_now
from mtaq.runtime import exits
from mtaq.runtime.loop import run_in_loop
from mtaq.storage.content.store import MessageStore, open_message_store

T = TypeVar("T")
_TEST_CONTENT = b"mtaq store check\r\n"


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register ``store`` and its subcommands."""
    summary = "check, clean up and read the message store"
    commands = subparsers.add_parser("store", help=summary, description=summary).add_subparsers(
        required=True, metavar="COMMAND", title="commands"
    )
    add_command(commands, "check", _check, "write, read and delete a test object, and count the stored objects")
    add_command(commands, "sweep", _sweep, "delete content that is no longer needed, and say why the rest is kept")
    get_parser = add_command(commands, "get", _print_content, "write the content stored under a key to standard output")
    get_parser.add_argument(
        "key", metavar="KEY", help="the message's key property, as shown by `mtaq queue peek QUEUE`"
    )


def _check(args: argparse.Namespace) -> int:
    def operation(_: Settings, store: MessageStore) -> tuple[int, int, str]:
        backend, name = store.backend, new_object_name(store.read_id())
        store.write(name, _TEST_CONTENT)
        content_matches = backend.read(name, 0, len(_TEST_CONTENT)) == _TEST_CONTENT
        backend.delete([name])
        if not content_matches:
            raise ContentLost("the message store returned different data than was written")
        sizes = [stored_object.size_bytes for stored_object in backend.list_objects() if "~" not in stored_object.name]
        return len(sizes), sum(sizes), store.read_id()

    count, size_bytes, store_id = _run_with_store(args, operation)
    summary = f"OK: {count} objects, {size_bytes} bytes; store ID {store_id}"
    _print_result(args, {"contents": count, "size-bytes": size_bytes, "id": store_id}, summary)
    return exits.OK


def _sweep(args: argparse.Namespace) -> int:
    def operation(settings: Settings, store: MessageStore) -> SweepResult:
        async def sweep_with_broker() -> SweepResult:
            async with connection(settings) as broker:
                return await sweep_and_evict(store, broker, settings, now=utc_now())

        return run_in_loop(sweep_with_broker())

    result = _run_with_store(args, operation)
    lines, kept = [f"deleted {result.deleted} objects, {result.size_bytes} bytes"], []
    for reason, size_bytes in result.kept_bytes.most_common():
        count, text, code = result.kept[reason], result.explain(reason), reason.name.lower().replace("_", "-")
        lines.append(f"kept {count} objects, {size_bytes} bytes: {text}")
        kept.append({"reason": code, "text": text, "contents": count, "size-bytes": size_bytes})
    data = {"deleted": result.deleted, "size-bytes": result.size_bytes, "pending": result.pending, "kept": kept}
    _print_result(args, data, "\n".join(lines))
    return exits.OK


def _print_content(args: argparse.Namespace) -> int:
    def operation(_: Settings, store: MessageStore) -> None:
        for block in store.iter_blocks(parse_key(args.key)._replace(header_bytes=0)):
            sys.stdout.buffer.write(block)

    _run_with_store(args, operation)
    return exits.OK


def _print_result(args: argparse.Namespace, data: Mapping[str, object], summary: str) -> None:
    print(json.dumps(data) if args.json else summary)


def _run_with_store(args: argparse.Namespace, operation: Callable[[Settings, MessageStore], T]) -> T:
    """Run *operation* on the configured message store. On failure, exit with the matching status."""
    settings = load_or_exit(args)
    status = exits.UNAVAILABLE
    try:
        switch_to_service_user(settings)
        store = open_message_store(settings.storage)
        if store is None:
            raise ConfigError("no message store is configured", key="storage-address")
        return operation(settings, store)
    except ConfigError as error:
        problem, status = str(error), exits.CONFIG
    except ContentLost as error:
        problem, status = str(error), exits.NO_INPUT
    except ValueError as error:
        problem, status = f"{args.key}: {error}", exits.USAGE
    except (BrokerError, StoreError) as error:
        problem = str(error)
    print(f"mtaq store: {problem}", file=sys.stderr)
    sys.exit(status)
