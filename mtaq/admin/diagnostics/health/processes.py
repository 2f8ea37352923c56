"""Ask the supervisors in ``run-directory`` about their workers."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, NamedTuple

from mtaq.runtime.ipc.control_socket import send_control_request
from mtaq.runtime.ipc.run_directory import RunningSupervisor, find_supervisors
from mtaq.telemetry.incidents import Incident

TIMEOUT_S = 5.0
#: A supervisor opens its control socket within this time.
_STARTUP_GRACE_S = 30.0


class WorkerHealth(NamedTuple):
    """The state of a mail worker.

    Attributes:
        state: ``silent`` means that it has stopped reporting, ``stopped`` that it is waiting to be restarted.
        broker: A ``BrokerState`` value, ``WAITING_FOR_DATABASE``, ``STALLED``, or ``None`` before the first report.
    """

    role: str
    number: int
    state: Literal["starting", "running", "silent", "stopped"]
    broker: str | None


@dataclass
class ProcessHealth:
    """The combined reports of all supervisors.

    Attributes:
        supervisors: The running supervisors, or ``None`` if they belong to another user.
        unresponsive: The names of the supervisors that did not answer.
    """

    supervisors: list[RunningSupervisor] | None = None
    unresponsive: list[str] = field(default_factory=list)
    workers: list[WorkerHealth] = field(default_factory=list)
    incidents: list[Incident] = field(default_factory=list)

    def latest(self, event: str) -> Incident | None:
        """Return the most recent incident with the given log event name, if any."""
        return max(
            (incident for incident in self.incidents if incident.event == event),
            key=lambda incident: incident.at,
            default=None,
        )


async def query_processes(run_directory: Path) -> ProcessHealth:
    """Query all supervisors concurrently."""
    try:
        supervisors = find_supervisors(run_directory)
        reports = await asyncio.gather(*map(_query, supervisors))
    except PermissionError:
        return ProcessHealth()
    health = ProcessHealth(supervisors)
    for supervisor, report in zip(supervisors, reports, strict=True):
        if report is None:
            health.unresponsive.append(supervisor.name)
        elif "workers" in report:  # otherwise it is starting, or is an older release
            health.workers += [WorkerHealth(*worker) for worker in report["workers"]]
            health.incidents += [Incident(*incident) for incident in report["incidents"]]
    return health


async def _query(supervisor: RunningSupervisor) -> dict[str, Any] | None:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return await send_control_request(supervisor.socket, command="health")
    except PermissionError:
        raise
    except (FileNotFoundError, ConnectionRefusedError):
        return {} if _is_starting_or_gone(supervisor) else None
    except OSError:  # includes TimeoutError
        return None


def _is_starting_or_gone(supervisor: RunningSupervisor) -> bool:
    try:
        return time.time() - supervisor.socket.with_suffix(".pid").stat().st_mtime < _STARTUP_GRACE_S
    except FileNotFoundError:
        return True
