"""Check the local host: running processes, disk space and the clock."""

from __future__ import annotations

import ctypes
from collections.abc import AsyncIterator
from pathlib import Path

from mtaq.broker.address import EmbeddedAddress, parse_addresses
from mtaq.broker.disk_space import measure_disk_space
from mtaq.config import Settings
from mtaq.diagnostics.directories import find_directory_problems, nearest_existing_path
from mtaq.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.model.times import utc_now
from mtaq.net.control_socket import send_control_request
from mtaq.net.run_directory import RunningSupervisor, find_supervisors

#: adjtimex(2) returns this when the clock is not synchronised.
_TIME_ERROR = 5


async def check_processes(settings: Settings) -> AsyncIterator[Finding]:
    """Query the control socket of each supervisor."""
    directory = Path(settings.process.run_directory)
    for problem in find_directory_problems(settings):
        yield Finding(ERROR, problem, "mtaq config show run-directory")
    running = []
    try:
        for supervisor in find_supervisors(directory):
            running.append(f"`mtaq {supervisor.command}`")
            for process in await _find_unresponsive(supervisor):
                yield Finding(ERROR, f"{process} is not responding", "mtaq status")
    except PermissionError:
        yield Finding(WARNING, f"{directory} belongs to another user", "sudo mtaq doctor")
        return
    if running:
        yield Finding(OK, f"{' and '.join(running)} {'is' if len(running) == 1 else 'are'} running")
    else:
        yield Finding(WARNING, f"mtaq is not running (no control socket in {directory})", "mtaq run")


async def _find_unresponsive(supervisor: RunningSupervisor) -> list[str]:
    try:
        return list((await send_control_request(supervisor.socket, show="connections")).get("silent", ()))
    except PermissionError:
        raise
    except OSError:
        return [f"the supervisor {supervisor.name}"]


async def check_disk_space(settings: Settings) -> AsyncIterator[Finding]:
    """Check the free space available to the journal and the embedded queue."""
    directories = {"data-directory": Path(settings.process.data_directory)}
    address = parse_addresses(",".join(settings.queues.rabbitmq_address))
    if isinstance(address, EmbeddedAddress):
        directories["rabbitmq-address"] = address.path
    for key, directory in directories.items():
        existing = nearest_existing_path(directory)
        space = measure_disk_space(existing)
        text = f"{space.free_bytes / 1e9:.1f} GB free for {directory} ({key})"
        if space.is_low:
            text += f"; new mail is rejected below {space.reserve_bytes / 1e9:.1f} GB"
            yield Finding(ERROR, text, f"du -xh {existing} | sort -h | tail")
        else:
            yield Finding(OK, text)


async def check_clock(settings: Settings) -> AsyncIterator[Finding]:
    """Check that the clock is synchronised, which DKIM signatures and retry times depend on."""
    try:
        state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512))  # a zeroed struct makes it read-only
    except AttributeError:
        state = -1
    if state == _TIME_ERROR:
        text = f"the clock is not synchronised; it shows {utc_now():%Y-%m-%d %H:%M:%S} UTC"
        yield Finding(WARNING, text, "timedatectl set-ntp true   # or start chrony")
    elif state >= 0:
        yield Finding(OK, "the clock is synchronised")
    else:
        yield Finding(WARNING, "cannot tell whether the clock is synchronised", "date -u")
