"""Restart ``mtaq script`` in place, which is the only way to end a hung thread and release its locks."""

from __future__ import annotations

import atexit
import contextlib
import gc
import io
import json
import os
import sys
import threading
from dataclasses import asdict, dataclass, field
from typing import NoReturn

_STATE_VARIABLE = "_MTAQ_SCRIPT_RESTART"
_CLEANUP_TIMEOUT_S = 5.0


@dataclass(kw_only=True)
class RestartState:
    """What a process passes on to the one that replaces it.

    Attributes:
        hung_messages: The timeout's description for each message that the broker took back from a hung call, by key.
        retry_pause_s: How long new mail has the workers to itself.
    """

    hung_messages: dict[str, str] = field(default_factory=dict)
    retry_pause_s: float = 0.0


class Restarter:
    """Remembers how the process was started. Create it before the script can change the directory or the environment.

    Attributes:
        inherited_state: The state of the process that this one has replaced, if any.
    """

    def __init__(self) -> None:
        self.inherited_state = RestartState(**json.loads(os.environ.pop(_STATE_VARIABLE, "{}")))
        self._environment = dict(os.environ)
        self._directory = os.curdir
        with contextlib.suppress(OSError):  # it has been deleted
            self._directory = os.getcwd()

    def restart(self, state: RestartState) -> NoReturn:
        """Run the same command again under the same process ID, so that no service manager is needed."""
        cleanup = threading.Thread(target=_clean_up, daemon=True)  # it may need a lock that a hung thread holds
        cleanup.start()
        cleanup.join(_CLEANUP_TIMEOUT_S)
        with contextlib.suppress(OSError):  # the user may have no access to it
            os.chdir(self._directory)
        environment = self._environment | {_STATE_VARIABLE: json.dumps(asdict(state))}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)  # noqa: S606 - our own command


def _clean_up() -> None:
    """Save what an exit would: the script's buffers may hold mail that has been acknowledged."""
    _flush_files()
    atexit._run_exitfuncs()
    _flush_files()


def _flush_files() -> None:
    gc.unfreeze()
    for file in gc.get_objects():
        if type(file) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with contextlib.suppress(OSError, ValueError):
                file.flush()
