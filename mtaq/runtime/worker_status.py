"""What the supervisor knows about one of its workers."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field
from typing import Any

from mtaq.runtime.ipc.control import ControlChannel

#: The restart delay doubles, up to the maximum, while a worker keeps exiting soon after it starts.
MIN_RESTART_DELAY_S = 0.2
MAX_RESTART_DELAY_S = 30.0
MIN_UPTIME_S = 10.0

#: The roles that handle mail. Other workers do not affect readiness.
MAIL_ROLES = ("receive", "deliver")

#: A worker is unhealthy if it has not reported for this long, or is not ready this long after its start.
SILENT_AFTER_S = 5.0
STARTUP_GRACE_S = 30.0


@dataclass
class Worker:
    """A worker process and its last reported status."""

    role: str
    number: int
    is_first: bool = False  # the first worker of each role runs the periodic tasks
    process: asyncio.subprocess.Process | None = None
    control: ControlChannel | None = None
    last_report: dict[str, Any] = field(default_factory=dict)
    restart_delay_s: float = MIN_RESTART_DELAY_S
    reported_at: float = 0.0  # monotonic, like the next field
    # 0 once the worker has been ready.
    starting_until: float = field(default_factory=lambda: time.monotonic() + STARTUP_GRACE_S)

    def state(self, now: float) -> str:
        """Return ``starting``, ``running``, ``silent`` or ``stopped``."""
        if self.process is not None and self.process.returncode is not None:
            return "stopped"
        if now < self.starting_until:
            return "starting"
        return "silent" if now - self.reported_at > SILENT_AFTER_S else "running"

    @property
    def ready(self) -> bool:
        """Whether the worker has recently reported that it can handle mail."""
        return bool(self.last_report.get("ready")) and time.monotonic() - self.reported_at <= SILENT_AFTER_S

    @property
    def handles_mail(self) -> bool:
        """Whether the worker receives or delivers mail."""
        return self.role in MAIL_ROLES
