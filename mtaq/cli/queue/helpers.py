"""Helpers for the queue commands: broker connection, error handling, full scans and progress bars."""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from mtaq.admin.history import has_recorded_events
from mtaq.broker.connect import connection
from mtaq.broker.port import Broker
from mtaq.cli.helpers import audit_operation, get_current_author
from mtaq.cli.run import become_user, create_directories, try_create_directories
from mtaq.cli.settings import load_or_exit
from mtaq.cli.shared_history import SharedHistory
from mtaq.cli.terminal import exit_with_error
from mtaq.config import Settings
from mtaq.model.errors import BrokerError, BrokerUnavailable, ConfigError, UnconfirmedPublish
from mtaq.model.queue_message import QueueDepth
from mtaq.runtime import exits
from mtaq.runtime.loop import run_in_loop

T = TypeVar("T")


async def find_custom_queues(settings: Settings, broker: Broker) -> dict[str, QueueDepth]:
    """Return the depths of the scripts' own queues, with a warning if some may be missing."""
    from mtaq.broker.setup import fetch_custom_depths  # slow to import

    try:
        registered_queues = await broker.list_queues()
    except BrokerError as error:
        print(f"mtaq: your scripts' own queues may be missing: {error}", file=sys.stderr)
        registered_queues = []
    return await fetch_custom_depths(settings, broker, registered_queues)


def run_with_broker(
    args: argparse.Namespace,
    operation: Callable[[Settings, Broker], Awaitable[T]],
    *,
    audit_command: str | Callable[[T], str] = "",
) -> T:
    """Run *operation* with a connection to the configured broker. On failure, exit with the matching status.

    Args:
        audit_command: The command to record in the audit log, or a function of the result that returns it; empty for
            read-only operations.
    """
    settings = load_or_exit(args)
    try:
        author = get_current_author() if audit_command else None
        switch_to_service_user(settings)
        result = run_in_loop(_connect_and_run(settings, operation))
        if author is not None:
            audit_operation(
                settings, author, audit_command if isinstance(audit_command, str) else audit_command(result)
            )
        return result
    except ConfigError as error:
        exit_with_error(error, exits.CONFIG)
    except BrokerError as error:
        exit_with_error(error, exits.UNAVAILABLE if isinstance(error, BrokerUnavailable) else exits.CANNOT_CREATE)
    except BrokenPipeError:  # handled by main()
        raise
    except OSError as error:
        exit_with_error(exits.format_os_error(error), exits.status_for_os_error(error))
    finally:
        if has_recorded_events():
            with SharedHistory(settings) as history:
                history.flush()


def switch_to_service_user(settings: Settings) -> None:
    """If running as root, switch to the service user so that the instance can write any files created."""
    if os.geteuid() == 0:
        create_directories(settings)
        become_user(settings.process.user)
    else:
        try_create_directories(settings)


async def _connect_and_run(settings: Settings, operation: Callable[[Settings, Broker], Awaitable[T]]) -> T:
    async with connection(settings) as broker:
        return await operation(settings, broker)


async def count_messages(broker: Broker, queue: str) -> int:
    """Return the number of messages in *queue*, including delayed ones.

    Raises:
        UnconfirmedPublish: The queue does not exist.
    """
    depth = (await broker.depths([queue]))[queue]
    if depth is None:
        raise UnconfirmedPublish(f"there is no queue {queue}")
    return depth.ready + sum(depth.delayed.values())


class ProgressBar:
    """A progress bar, drawn only if standard error is a terminal.

    Attributes:
        count: The number of messages processed.
    """

    def __init__(self, label: str, total: int) -> None:
        """Create a progress bar. *total* is 0 if unknown."""
        self.count = 0
        self._label = label
        self._total = total
        self._enabled = sys.stderr.isatty()
        self._drawn_at = 0.0

    def add(self, count: int) -> None:
        """Advance by *count* messages."""
        self.count += count
        if self._enabled and time.monotonic() - self._drawn_at > 0.2:
            self._draw_progress()

    def finish(self) -> None:
        """Draw the final state and end the line."""
        if self._enabled and self.count:
            self._draw_progress()
            print(file=sys.stderr)

    def _draw_progress(self) -> None:
        self._drawn_at = time.monotonic()
        bar = ""
        if self._total:
            fraction = min(self.count / self._total, 1.0)
            bar = f"[{'#' * int(30 * fraction):30}] {fraction:4.0%} "
        print(f"\r{bar}{self._label} {self.count}", end="", file=sys.stderr, flush=True)
