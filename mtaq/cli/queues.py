"""What the verbs about queues share: a connection to the broker, what its failures end with, whole queues."""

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

#: A scan of the delays leaves out what comes into the queue by itself within this time: the two lowest rungs.
_SOON_S, _SOON_RUNGS = 4.0, 2


def on_queues(args: argparse.Namespace, work: Callable[[Settings, Broker], Awaitable[T]], *, deed: str = "") -> T:
    """Do *work* on the broker of the settings; a failure ends the program with its status.

    Args:
        deed: What that does, as a command, to be noted with who did it; empty for what changes nothing.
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
    except BrokenPipeError:  # whoever reads what is printed has seen enough
        raise
    except OSError as error:
        print(f"mtaq: {exits.explain(error)}", file=sys.stderr)
        sys.exit(exits.of_os_error(error))


def as_user(settings: Settings) -> None:
    """Become the instance's user, so that no file comes to be that it cannot write."""
    if os.geteuid() == 0:
        make_folders(settings)
        become_user(settings.process.user)


async def _do(settings: Settings, work: Callable[[Settings, Broker], Awaitable[T]]) -> T:
    async with connection(settings) as broker:
        return await work(settings, broker)


async def waiting_in(broker: Broker, queue: str) -> int:
    """Return how many messages wait in *queue*, delayed ones included.

    Raises:
        UnconfirmedPublish: There is no such queue.
    """
    depth = (await broker.depths([queue]))[queue]
    if depth is None:
        raise UnconfirmedPublish(f"there is no queue {queue}")
    return depth.ready + sum(depth.delayed.values())


async def scan_all(broker: Broker, queue: str, choose: Choose, *, to: str | None = None) -> Scanned:
    """As ``Broker.scan``, for the delayed messages and then for the others: what is due meanwhile is not missed."""
    total = Scanned()
    depth = (await broker.depths([queue]))[queue]
    if depth is not None and depth.delayed:
        total = await broker.scan(queue, choose, to=to, delayed=True, again=AGAIN)
        if min(depth.delayed) < _SOON_RUNGS:
            await asyncio.sleep(_SOON_S)
    return total + await broker.scan(queue, choose, to=to, again=AGAIN)


class ProgressBar:
    """A bar on a terminal, and nothing elsewhere.

    Attributes:
        count: How many messages are done.
    """

    def __init__(self, words: str, total: int) -> None:
        """Begin; *total* is 0 when nobody knows it."""
        self.count = 0
        self._words = words
        self._total = total
        self._is_shown = sys.stderr.isatty()
        self._shown_at = 0.0

    def add(self, count: int) -> None:
        """So many more are done."""
        self.count += count
        if self._is_shown and time.monotonic() - self._shown_at > 0.2:
            self._show()

    def end(self) -> None:
        """Leave the last state on the screen."""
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
