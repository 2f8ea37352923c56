"""Restart ``mtaq script`` in place, which is the only way to end a hung thread and release its locks."""

from __future__ import annotations

import atexit
import contextlib
import gc
import io
import json
import logging
import os
import sys
import threading
from concurrent.futures import Executor
from dataclasses import asdict, dataclass, field
from typing import NoReturn

_STATE_VARIABLE = "_MTAQ_SCRIPT_RESTART"
_CLEANUP_TIMEOUT_S = 5.0
_BACKGROUND_TIMEOUT_S = 30.0

_log = logging.getLogger("mtaq.client")


@dataclass(kw_only=True)
class RestartState:
    """What a process passes on to the one that replaces it.

    Attributes:
        hung_messages: The timeout's description for each message that the broker took back from a hung call, by key.
        hung_transactions: A key for the mail of each recent timeout.
        retry_pause_s: How long new mail has the workers to itself.
    """

    hung_messages: dict[str, str] = field(default_factory=dict)
    hung_transactions: list[str] = field(default_factory=list)
    retry_pause_s: float = 0.0


class Restarter:
    """Remembers how the process was started. Create it before the script can change the directory or the environment.

    Attributes:
        inherited_state: The state of the process that this one has replaced, if any.
    """

    def __init__(self) -> None:
        self.has_restarted = _STATE_VARIABLE in os.environ
        self.inherited_state = RestartState(**json.loads(os.environ.pop(_STATE_VARIABLE, "{}")))
        self._environment = dict(os.environ)
        self._directory = os.curdir
        with contextlib.suppress(OSError):  # it has been deleted
            self._directory = os.getcwd()

    def restart(self, state: RestartState) -> NoReturn:
        """Run the same command again under the same process ID, so that no service manager is needed."""
        gc.unfreeze()  # so that the script's objects can be found
        for step, timeout_s in ((_finish_background_work, _BACKGROUND_TIMEOUT_S), (_clean_up, _CLEANUP_TIMEOUT_S)):
            thread = threading.Thread(target=step, daemon=True)  # it may need a lock that a hung thread holds
            thread.start()
            thread.join(timeout_s)
            if thread.is_alive():
                _log.warning("the script's background threads or exit handlers did not finish in %g s", timeout_s)
        with contextlib.suppress(OSError):  # the user may have no access to it
            os.chdir(self._directory)
        environment = self._environment | {_STATE_VARIABLE: json.dumps(asdict(state))}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)  # noqa: S606 - our own command


def _finish_background_work() -> None:
    """Wait for the threads that an exit would wait for, except those of ``asyncio.to_thread``, whose calls are over."""
    for executor in gc.get_objects():
        if issubclass(type(executor), Executor) and getattr(executor, "_thread_name_prefix", "") != "asyncio":
            executor.shutdown()
    for thread in threading.enumerate():
        if not thread.daemon and thread is not threading.main_thread():
            thread.join()


def _clean_up() -> None:
    """Save what an exit would: the script's buffers may hold mail that has been acknowledged."""
    _flush_files()
    atexit._run_exitfuncs()
    _flush_files()


def _flush_files() -> None:
    for file in gc.get_objects():
        if type(file) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with contextlib.suppress(OSError, ValueError):
                file.flush()
