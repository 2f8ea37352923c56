"""Building blocks of the response models: headlines, status labels and time series."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict

Tone = Literal["gone", "later", "held", "lost", "plain"]
"""Display styles, in order: delivered, deferred by the remote server, held by mtaq, failed, and neutral."""

DEPRECATED: dict[str, Any] = {"deprecated": True}
"""Marks a field in the OpenAPI document, without the warning that pydantic's own option gives on each access."""


class ResponseModel(BaseModel):
    """Base class of all response models."""

    model_config = ConfigDict(frozen=True, use_attribute_docstrings=True)


class Headline(ResponseModel):
    """The summary at the top of a page."""

    text: str
    """One or two sentences."""
    more: str = ""
    """Secondary text; may be empty."""
    tone: Tone = "plain"


class Chip(ResponseModel):
    """A short status label."""

    text: str
    tone: Tone = "plain"


class Button(ResponseModel):
    """A suggested action."""

    label: str
    """The button text."""
    path: str
    """A console page for `GET`; otherwise a path under `/api/v1`."""
    method: Literal["GET", "POST", "DELETE"] = "GET"


class Bar(ResponseModel):
    """One bar in a bar chart."""

    name: str
    amount: int
    tone: Tone = "plain"
    until: datetime | None = None
    """When the last of these messages will be retried or released."""


class Mark(ResponseModel):
    """A chart annotation for an event or change."""

    at: datetime
    text: str


class Rates(ResponseModel):
    """Time series of message counts."""

    starts_at: datetime
    step_s: int
    """The interval that each value covers, in seconds."""
    series: dict[str, list[int | None]]
    """Counts for `received`, `delivered`, `deferred`, `failed` and, for a site, `held`; oldest first."""
    marks: list[Mark]
