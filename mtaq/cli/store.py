"""``mtaq store``: manage the message store (``storage-address``), which holds large messages.

The exit status is 66 if the content is not found and 69 if the store is unavailable.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable
from typing import TypeVar

from mtaq.broker.connect import connection
from mtaq.cli import exits
from mtaq.cli.loop import run_in_loop
from mtaq.cli.parser import Subparsers
from mtaq.cli.queues import as_user
from mtaq.cli.settings import load_or_exit
from mtaq.cli.state import add_verb
from mtaq.config import Settings
from mtaq.deliver.store_sweep import SweepResult, sweep
from mtaq.model.errors import BrokerError, ConfigError, ContentLost, StoreError
from mtaq.model.stored_key import new_name, parse_key
from mtaq.model.times import utc_now
from mtaq.store.content import MessageStore, store_for

T = TypeVar("T")
_TEST = b"mtaq store check\r\n"


def add_parser(subparsers: Subparsers[argparse.ArgumentParser]) -> None:
    """Register ``store`` and its subcommands."""
    words = "check, clean up and read the message store"
    verbs = subparsers.add_parser("store", help=words, description=words).add_subparsers(
        required=True, metavar="COMMAND", title="commands"
    )
    add_verb(verbs, "check", _check, "write, read and delete a test object, and count the stored objects")
    add_verb(verbs, "sweep", _sweep, "delete old content that no queued message refers to (also runs daily)")
    getting = add_verb(verbs, "get", _get, "write the content stored under a key to standard output")
    getting.add_argument("key", metavar="KEY", help="the message's key property, as shown by `mtaq queue peek`")


def _check(args: argparse.Namespace) -> int:
    def work(_: Settings, store: MessageStore) -> tuple[int, int, str]:
        objects, name = store.objects, new_name(store.read_id())
        store.write(name, _TEST)
        is_right = objects.read(name, 0, len(_TEST)) == _TEST
        objects.delete([name])
        if not is_right:
            raise ContentLost("the message store returned different data than was written")
        sizes = [each.size_bytes for each in objects.listed() if "~" not in each.name]
        return len(sizes), sum(sizes), store.read_id()

    count, size_bytes, store_id = _on_store(args, work)
    summary = f"OK: {count} objects, {size_bytes} bytes; store ID {store_id}"
    _say(args, {"contents": count, "size-bytes": size_bytes, "id": store_id}, summary)
    return exits.OK


def _sweep(args: argparse.Namespace) -> int:
    def work(settings: Settings, store: MessageStore) -> SweepResult:
        async def with_queues() -> SweepResult:
            async with connection(settings) as broker:
                return await sweep(store, broker, settings, now=utc_now())

        return run_in_loop(with_queues())

    result = _on_store(args, work)
    summary = f"deleted {result.deleted} objects, {result.size_bytes} bytes"
    if result.pending:
        summary += f"; {result.pending} more will be deleted if they stay unreferenced for storage-ttl"
    _say(args, {"deleted": result.deleted, "size-bytes": result.size_bytes, "pending": result.pending}, summary)
    return exits.OK


def _get(args: argparse.Namespace) -> int:
    def work(_: Settings, store: MessageStore) -> None:
        for block in store.blocks(parse_key(args.key)._replace(header_bytes=0)):
            sys.stdout.buffer.write(block)

    _on_store(args, work)
    return exits.OK


def _say(args: argparse.Namespace, found: dict[str, int | str], words: str) -> None:
    print(json.dumps(found) if args.json else words)


def _on_store(args: argparse.Namespace, work: Callable[[Settings, MessageStore], T]) -> T:
    """Run *work* on the configured message store. On failure, exit with the matching status."""
    settings = load_or_exit(args)
    status = exits.UNAVAILABLE
    try:
        as_user(settings)
        store = store_for(settings.storage)
        if store is None:
            raise ConfigError("no message store is configured", key="storage-address")
        return work(settings, store)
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
