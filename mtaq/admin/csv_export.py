"""CSV exports that are safe to open in a spreadsheet."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable, Iterator
from itertools import islice

from mtaq.rules.suppression_file import COLUMN_NAMES, export_row
from mtaq.rules.suppressions import Suppression

_ROWS_PER_CHUNK = 1000


def escape_formula(cell: str) -> str:
    """Prefix an apostrophe if a spreadsheet would evaluate *cell* as a formula (CSV injection)."""
    return f"'{cell}" if cell.startswith(("=", "+", "-", "@", "\t", "\r")) else cell


def export_suppressions(suppressions: Iterable[Suppression]) -> Iterator[str]:
    """Yield the suppression list as chunks of CSV, in the format that ``mtaq suppress import`` reads."""
    yield format_csv_rows([COLUMN_NAMES])
    rows = (export_row(suppression).values() for suppression in suppressions)
    while chunk := format_csv_rows(islice(rows, _ROWS_PER_CHUNK)):
        yield chunk


def format_csv_rows(rows: Iterable[Iterable[str]]) -> str:
    """Return *rows* as CSV text, with formulas escaped."""
    buffer = io.StringIO()
    csv.writer(buffer, lineterminator="\n").writerows(map(escape_formula, row) for row in rows)
    return buffer.getvalue()
