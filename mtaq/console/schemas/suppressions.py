"""Response models for the suppression list and its imports."""

from __future__ import annotations

from datetime import datetime

from mtaq.console.schemas.common import Headline, ResponseModel
from mtaq.console.schemas.rules import Effect


class SuppressionRow(ResponseModel):
    """An entry in the suppression list."""

    pattern: str
    """An address, a domain, or a wildcard."""
    sender_domain: str | None
    """The envelope sender domain that the entry applies to; `<>` for the null sender, `None` for all."""
    tag: str | None
    reason: str
    expires_at: datetime | None
    created_at: datetime | None


class SuppressionList(ResponseModel):
    """A page of the suppression list, sorted by pattern."""

    headline: Headline
    total: int
    rows: list[SuppressionRow]
    next: str | None
    """Cursor of the next page."""


class InvalidLine(ResponseModel):
    """An invalid line that was skipped during an import."""

    line: int
    text: str
    """The error message."""


class ImportEffect(Effect):
    """The result or preview of an import."""

    entries: int
    wrong: int
    """The number of invalid lines skipped."""
    mistakes: list[InvalidLine]
    """Details of the first invalid lines."""
    notes: list[str]
    """Remarks on how the file was interpreted."""
