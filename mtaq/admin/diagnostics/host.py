"""Check the local host: directories, running processes and the clock."""

from __future__ import annotations

import ctypes
from collections.abc import AsyncIterator
from pathlib import Path

from mtaq.admin.diagnostics.directories import find_directory_problems
from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.config import Settings
from mtaq.model.times import utc_now
from mtaq.runtime.ipc.run_directory import find_supervisors

#: adjtimex(2) returns this when the clock is not synchronised.
_CLOCK_UNSYNCHRONIZED = 5


async def check_instance(settings: Settings) -> AsyncIterator[Finding]:
    """Check the directories, and list the running supervisors."""
    directory = Path(settings.process.run_directory)
    for problem in find_directory_problems(settings):
        yield Finding(ERROR, problem, "mtaq config show run-directory")
    try:
        running_commands = [f"`mtaq {supervisor.command}`" for supervisor in find_supervisors(directory)]
    except PermissionError:
        yield Finding(WARNING, f"{directory} belongs to another user", "sudo mtaq doctor")
        return
    if running_commands:
        yield Finding(OK, f"{' and '.join(running_commands)} {'is' if len(running_commands) == 1 else 'are'} running")


async def check_clock(settings: Settings) -> AsyncIterator[Finding]:
    """Check that the clock is synchronised, which DKIM signatures and retry times depend on."""
    try:
        state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512))  # a zeroed struct makes it read-only
    except AttributeError:
        state = -1
    if state == _CLOCK_UNSYNCHRONIZED:
        text = f"the clock is not synchronised; it shows {utc_now():%Y-%m-%d %H:%M:%S} UTC"
        yield Finding(WARNING, text, "timedatectl set-ntp true   # or start chrony")
    elif state >= 0:
        yield Finding(OK, "the clock is synchronised")
    else:
        yield Finding(WARNING, "cannot tell whether the clock is synchronised", "date -u")
