"""Read the CPU and memory limits of this process's control group, as set by a container engine or by systemd.

Both cgroup v1 and v2 are supported. A group is bound by the limits of its ancestors too, so the lowest one applies.
Limits are read once, so that a reload does not change the defaults that depend on them.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import cache
from pathlib import Path, PurePosixPath

MOUNT_POINT = Path("/sys/fs/cgroup")
MEMBERSHIP_FILE = Path("/proc/self/cgroup")


@cache
def read_cpu_limit() -> float:
    """Return the CPU quota in cores, or infinity if there is none."""
    limits = [math.inf]
    for group in _list_groups("cpu"):
        match _read_limits(group / "cpu.max", group / "cpu.cfs_quota_us", group / "cpu.cfs_period_us"):
            case [quota_us, period_us]:
                limits.append(quota_us / period_us)
    return min(limits)


@cache
def read_memory_limit() -> float:
    """Return the memory limit in bytes. Without one, the result is infinite (v2) or enormous (v1)."""
    limits = [math.inf]
    for group in _list_groups("memory"):
        limits += _read_limits(group / "memory.max", group / "memory.limit_in_bytes")
    return min(limits)


def _list_groups(controller: str) -> Iterator[Path]:
    """Yield the directories of this process's group and its ancestors.

    Not all of them need exist: a container without a cgroup namespace has its own group mounted as the root.
    """
    for line in _read_text(MEMBERSHIP_FILE).splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            root = MOUNT_POINT / controller if controllers else MOUNT_POINT  # only v1 lists controllers
            group = PurePosixPath(path.lstrip("/"))
            yield from (root / ancestor for ancestor in (group, *group.parents))


def _read_limits(*paths: Path) -> list[int]:
    """Return the positive numbers in these files, which leaves out "max" and -1, the values for no limit."""
    return [int(word) for path in paths for word in _read_text(path).split() if word.isdecimal() and int(word)]


def _read_text(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        return ""
