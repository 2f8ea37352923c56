"""The settings that the instance's services run with. Each container may set keys that the others lack."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable
from pathlib import Path

from mtaq.config import Settings
from mtaq.config.reader import COMMAND_LINE, ENVIRONMENT
from mtaq.config.settings import build_settings
from mtaq.config.table import SECTION_OPTIONS
from mtaq.limits.deadlines import scale_deadline
from mtaq.runtime.ipc.control_socket import send_control_request
from mtaq.runtime.ipc.run_directory import RunningSupervisor, find_supervisors

QUERY_TIMEOUT_S = 2.0

#: The keys that describe the relay as a whole. How to reach the broker may differ between containers.
_SHARED_KEYS = {
    option.key for section in ("queues", "storage", "deliver", "state") for option in SECTION_OPTIONS[section]
} - {"rabbitmq-address", "rabbitmq-management", "rabbitmq-verify", "database-address"}
_OVERRIDE_ORIGINS = (ENVIRONMENT, COMMAND_LINE)


async def query_settings(run_directory: Path) -> list[Settings]:
    """Return the settings of each supervisor that answers."""
    try:
        return list(filter(None, await asyncio.gather(*map(_query, find_supervisors(run_directory)))))
    except OSError:  # they belong to another user
        return []


async def _query(supervisor: RunningSupervisor) -> Settings | None:
    with contextlib.suppress(OSError, KeyError, ValueError):  # stopping, or another version of mtaq
        async with asyncio.timeout(scale_deadline(QUERY_TIMEOUT_S)):
            return Settings.from_raw((await send_control_request(supervisor.socket, command="settings"))["settings"])
    return None


def combine_settings(settings: Settings, others: Iterable[Settings]) -> Settings:
    """Add the values that only *others* set, or that only they override in their environment or command line."""
    values = dict(settings.raw_values)
    for other in others:
        for key in _SHARED_KEYS.intersection(other.raw_values):
            value = other.raw_values[key]
            if key not in values or (value.origin in _OVERRIDE_ORIGINS and values[key].origin not in _OVERRIDE_ORIGINS):
                values[key] = value
    return settings if values == settings.raw_values else build_settings(values, settings.warnings)


def list_alert_urls(all_settings: Iterable[Settings]) -> list[str]:
    """Return the distinct targets in the ``alert-url`` of any service."""
    return list(dict.fromkeys(url for settings in all_settings for url in settings.alerts.alert_url))
