"""Let CLI commands sync the message history with the other hosts, even if no relay is running on this one."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path

from mtaq.cli.run import create_directories, raise_descriptor_limit
from mtaq.config import Settings
from mtaq.model.errors import ConfigError
from mtaq.runtime import exits
from mtaq.storage.history.shared import SYNC_INTERVAL_S, HistorySync
from mtaq.storage.postgresql.database import DatabaseUnavailable
from mtaq.storage.stores import open_stores


class SharedHistory:
    """A command's access to the shared history; does nothing on a single host.

    Failures are reported on standard error, once, and the command continues with the local files. Calls block, and
    must not be made from a running event loop.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._runner = asyncio.Runner()
        self._stores = open_stores(settings)
        self._sync: HistorySync | None = None
        self._has_warned = False

    def __enter__(self) -> SharedHistory:
        return self

    def __exit__(self, *exception: object) -> None:
        if self._sync is not None:
            self._runner.run(self._stores.close())
        self._runner.close()

    @property
    def is_database_down(self) -> bool:
        """Whether the last call could not reach the database."""
        return self._sync is not None and not self._sync.is_database_available

    def refresh(self) -> None:
        """Bring the local history up to date."""
        self._run(HistorySync.sync, "other hosts' history may be incomplete")

    def keep_fresh(self) -> None:
        """Like ``refresh``, but do nothing if a console on this host is already keeping the history up to date."""
        if self._sync is None or not self._sync.is_fresh(1.2 * SYNC_INTERVAL_S):
            self.refresh()

    def flush(self) -> None:
        """Upload this command's history events to the cluster's database."""
        self._run(HistorySync.flush, "other hosts will see this in their history later")

    def _run(self, operation: Callable[[HistorySync], Coroutine[None, None, None]], warning_text: str) -> None:
        directory = Path(self._settings.process.data_directory)
        try:
            if self._sync is None:
                self._sync = self._stores.open_history_sync()
                if self._sync is None:
                    return
                raise_descriptor_limit()  # a search may open the files of all hosts at once
            if not directory.exists():
                create_directories(self._settings)
            if self.is_database_down:
                self._runner.run(asyncio.sleep(SYNC_INTERVAL_S))  # it reconnects only while the loop is running
            with _act_as_owner(directory):
                self._runner.run(operation(self._sync))
        except (DatabaseUnavailable, ConfigError, OSError) as error:
            if not self._has_warned:
                reason = exits.format_os_error(error) if isinstance(error, OSError) else error
                print(f"mtaq: warning: {warning_text}: {reason}", file=sys.stderr)
            self._has_warned = True
        else:
            self._has_warned = False


def refresh_history(settings: Settings) -> None:
    """Bring the local history up to date; see ``SharedHistory``."""
    with SharedHistory(settings) as history:
        history.refresh()


@contextlib.contextmanager
def _act_as_owner(directory: Path) -> Iterator[None]:
    """If running as root, act as the owner of *directory*, so that the relay can write the files that are created."""
    directory_stat, original_gid = directory.stat(), os.getegid()
    if os.geteuid() != 0 or directory_stat.st_uid == 0:
        yield
        return
    os.setegid(directory_stat.st_gid)
    os.seteuid(directory_stat.st_uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(original_gid)
