"""Helpers for the queue commands: broker connection, error handling, full scans and progress bars."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from mtaq.broker.connect import connection
from mtaq.broker.port import Broker, Choose
from mtaq.cli import exits
from mtaq.cli.loop import run_in_loop
from mtaq.cli.run import become_user, make_folders
from mtaq.cli.settings import load_or_exit
from mtaq.cli.state import author_here, note_deed
from mtaq.config import Settings
from mtaq.deliver.requeue import AGAIN
from mtaq.model.errors import BrokerError, BrokerUnavailable, ConfigError, UnconfirmedPublish
from mtaq.model.parcel import Scanned

T = TypeVar("T")

#: Scans skip the two shortest delay queues, whose messages reach the main queue within this time.
_SOON_S, _SOON_RUNGS = 4.0, 2


def on_queues(args: argparse.Namespace, work: Callable[[Settings, Broker], Awaitable[T]], *, deed: str = "") -> T:
    """Run *work* with a connection to the configured broker. On failure, exit with the matching status.

    Args:
        audit_command: The command to record in the audit log; empty for read-only operations.
    """
    settings = load_or_exit(args)
    try:
        author = author_here() if deed else None
        as_user(settings)
        done = run_in_loop(_do(settings, work))
        if author is not None:
            note_deed(settings, author, deed)
        return done
    except ConfigError as error:
        print(f"mtaq: {error}", file=sys.stderr)
        sys.exit(exits.CONFIG)
    except BrokerError as error:
        print(f"mtaq: {error}", file=sys.stderr)
        sys.exit(exits.UNAVAILABLE if isinstance(error, BrokerUnavailable) else exits.CANNOT_CREATE)
    except BrokenPipeError:  # handled by main()
        raise
    except OSError as error:
        print(f"mtaq: {exits.explain(error)}", file=sys.stderr)
        sys.exit(exits.of_os_error(error))


def as_user(settings: Settings) -> None:
    """If running as root, switch to the service user so that the instance can write any files created."""
    if os.geteuid() == 0:
        make_folders(settings)
        become_user(settings.process.user)


async def _do(settings: Settings, work: Callable[[Settings, Broker], Awaitable[T]]) -> T:
    async with connection(settings) as broker:
        return await work(settings, broker)


async def waiting_in(broker: Broker, queue: str) -> int:
    """Return the number of messages in *queue*, including delayed ones.

    Raises:
        UnconfirmedPublish: The queue does not exist.
    """
    depth = (await broker.depths([queue]))[queue]
    if depth is None:
        raise UnconfirmedPublish(f"there is no queue {queue}")
    return depth.ready + sum(depth.delayed.values())


async def scan_all(broker: Broker, queue: str, choose: Choose, *, to: str | None = None) -> Scanned:
    """Scan delayed messages first and ready ones second, so that none is missed by becoming due in between."""
    total = Scanned()
    depth = (await broker.depths([queue]))[queue]
    if depth is not None and depth.delayed:
        total = await broker.scan(queue, choose, to=to, delayed=True, again=AGAIN)
        if min(depth.delayed) < _SOON_RUNGS:
            await asyncio.sleep(_SOON_S)
    return total + await broker.scan(queue, choose, to=to, again=AGAIN)


class ProgressBar:
    """A progress bar, drawn only if standard error is a terminal.

    Attributes:
        count: The number of messages processed.
    """

    def __init__(self, words: str, total: int) -> None:
        """Create a progress bar. *total* is 0 if unknown."""
        self.count = 0
        self._words = words
        self._total = total
        self._is_shown = sys.stderr.isatty()
        self._shown_at = 0.0

    def add(self, count: int) -> None:
        """Advance by *count* messages."""
        self.count += count
        if self._is_shown and time.monotonic() - self._shown_at > 0.2:
            self._show()

    def end(self) -> None:
        """Draw the final state and end the line."""
        if self._is_shown and self.count:
            self._show()
            print(file=sys.stderr)

    def _show(self) -> None:
        self._shown_at = time.monotonic()
        bar = ""
        if self._total:
            share = min(self.count / self._total, 1.0)
            bar = f"[{'#' * int(30 * share):30}] {share:4.0%} "
        print(f"\r{bar}{self._words} {self.count}", end="", file=sys.stderr, flush=True)
