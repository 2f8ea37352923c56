"""Response models for rules, settings, reports and the audit log."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from mtaq.console.schemas.common import Chip, Headline, ResponseModel


class RuleField(ResponseModel):
    """An input field of a rule."""

    name: str
    flag: str
    """The command-line option; empty for a positional argument."""
    help: str
    metavar: str
    choices: list[str]
    required: bool
    several: bool
    is_switch: bool


class RuleRow(ResponseModel):
    """A rule in a listing."""

    id: str
    cells: dict[str, str | bool | datetime | None]
    """Display values by column, in column order."""
    values: dict[str, Any]
    """All fields except secrets, named as in `RuleField`."""
    expires_at: datetime | None
    reason: str
    automatic: bool
    created_at: datetime


class RuleList(ResponseModel):
    """The rules of one type."""

    kind: str
    verb: str
    """The CLI command for this rule type."""
    headline: Headline
    rows: list[RuleRow]
    fields: list[RuleField]
    """The fields for creating a rule."""
    test: list[RuleField] | None
    """The fields for testing rules; `None` if this type has no test."""


class Effect(ResponseModel):
    """The result of a change, or its preview in a dry run."""

    sentences: list[Chip]
    command: str
    """The equivalent CLI command."""
    done: bool
    """Whether the change was applied; false with `dry_run`."""
    ids: list[str]
    """The IDs of the affected rules or messages."""
    token: str | None = None
    """A newly created token, which is returned only once."""


class ReportTable(ResponseModel):
    """A tabular report."""

    kind: str
    headline: Headline
    columns: list[str]
    rows: list[list[str | int | float | datetime | None]]


class SettingRow(ResponseModel):
    """A configuration key and its value, with secrets masked."""

    key: str
    value: str
    origin: str
    """`default`, `file:line`, `environment` or `command line`."""
    live: bool
    """Whether the key can be changed by a reload, without a restart."""
    help: str


class SettingList(ResponseModel):
    """All configuration keys with their values and origins."""

    headline: Headline
    rows: list[SettingRow]


class ChangeRow(ResponseModel):
    """A record in the audit log."""

    at: datetime
    user: str
    """The user or token name; empty when authentication is disabled."""
    way: str
    """`console`, `API` or `command line`."""
    what: str
    """A description such as “Changed throttle 3f9a”, or the command that was run."""
    before: dict[str, Any] | None
    """The rule before the change, with secrets masked; `None` if it was added."""
    after: dict[str, Any] | None
    """The rule after the change; `None` if it was removed."""


class ChangeList(ResponseModel):
    """A page of the audit log, newest first."""

    headline: Headline
    rows: list[ChangeRow]
    next: str | None


class PurgeEffect(Effect):
    """The result of purging a queue, or its preview in a dry run."""

    count: int
    cutoff: datetime
    """Pass this as `older_than` to delete only the messages that a dry run counted."""
