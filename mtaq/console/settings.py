"""The configuration as displayed in the console, with secrets masked."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

from mtaq.config import Settings, merge_live
from mtaq.config.table import OPTIONS
from mtaq.console.schemas.common import Headline
from mtaq.console.schemas.rules import SettingList, SettingRow
from mtaq.limits.deadlines import scale_deadline
from mtaq.runtime.ipc.control_socket import send_control_request
from mtaq.runtime.ipc.run_directory import find_supervisors

QUERY_TIMEOUT_S = 2.0


async def read_settings_in_force(initial_settings: Settings) -> Settings:
    """Return the startup settings, updated with the reloadable values that the relay is currently using.

    The values come from the relay, because a console that runs in its own container is not reloaded with it.
    """
    with contextlib.suppress(OSError):
        for supervisor in find_supervisors(Path(initial_settings.process.run_directory)):
            with contextlib.suppress(OSError, KeyError, ValueError):  # stopping, or another version of mtaq
                async with asyncio.timeout(scale_deadline(QUERY_TIMEOUT_S)):
                    reply = await send_control_request(supervisor.socket, command="settings")
                return merge_live(initial_settings, Settings.from_raw(reply["settings"]))
    return initial_settings


def list_settings(settings: Settings) -> SettingList:
    """List all current configuration keys and every ``key@port`` override."""
    origins = settings.origins
    names = [name for name, row in OPTIONS.items() if not row.obsolete]
    names += sorted(name for name in settings.raw_values if name not in OPTIONS)
    rows = [_build_setting_row(settings, name, origins[name]) for name in names]
    changed_count = sum(row.origin != "default" for row in rows)
    text = (
        ("All settings have their default values.")
        if not changed_count
        else f"{changed_count} of {len(rows)} keys differ from the defaults."
    )
    warnings = " ".join(f"{warning}." for warning in settings.warnings)
    return SettingList(headline=Headline(text=text, more=warnings), rows=rows)


def _build_setting_row(settings: Settings, name: str, origin: str) -> SettingRow:
    option = OPTIONS[name.partition("@")[0]]
    text = settings.raw_values[name].text if name in settings.raw_values else option.default_text
    return SettingRow(key=name, value=option.mask(text), origin=origin, live=option.reload, help=option.doc)
