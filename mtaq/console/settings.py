"""The configuration as displayed in the console, with secrets masked."""

from __future__ import annotations

from pathlib import Path

from mtaq.admin.diagnostics.health.instance_settings import query_settings
from mtaq.config import Settings, merge_live
from mtaq.config.table import OPTIONS
from mtaq.console.schemas.common import Headline
from mtaq.console.schemas.rules import SettingList, SettingRow


async def read_settings_in_force(initial_settings: Settings) -> Settings:
    """Return the startup settings, updated with the reloadable values that the relay is currently using.

    The values come from the relay, because a console that runs in its own container is not reloaded with it.
    """
    running_settings = await query_settings(Path(initial_settings.process.run_directory))
    return merge_live(initial_settings, running_settings[0]) if running_settings else initial_settings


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
