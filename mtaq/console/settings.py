"""The configuration as displayed in the console, with secrets masked."""

from __future__ import annotations

from mtaq.config import Settings
from mtaq.config.table import OPTIONS
from mtaq.console.schemas import Headline, SettingList, SettingRow


def list_settings(settings: Settings) -> SettingList:
    """List all current configuration keys and every ``key@port`` override."""
    origins = settings.origins
    names = [name for name, row in OPTIONS.items() if not row.obsolete]
    names += sorted(name for name in settings.raw_values if name not in OPTIONS)
    rows = [_row(settings, name, origins[name]) for name in names]
    changed = sum(row.origin != "default" for row in rows)
    text = (
        ("All settings have their default values.")
        if not changed
        else f"{changed} of {len(rows)} keys differ from the defaults."
    )
    warnings = " ".join(f"{warning}." for warning in settings.warnings)
    return SettingList(headline=Headline(text=text, more=warnings), rows=rows)


def _row(settings: Settings, name: str, origin: str) -> SettingRow:
    option = OPTIONS[name.partition("@")[0]]
    text = settings.raw_values[name].text if name in settings.raw_values else option.default_text
    return SettingRow(key=name, value=option.mask(text), origin=origin, live=option.reload, help=option.doc)
