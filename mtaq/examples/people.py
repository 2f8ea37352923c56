"""Read a mailing list from a CSV file, with the reader that ``mtaq suppress import`` uses."""

import codecs
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from mtaq.model.text_file import encoding_of
from mtaq.protocols.tables.columns import Column, TableError
from mtaq.protocols.tables.reader import Table

EMAIL = Column(
    "email", ("emails", "mail", "email address", "mail address", "email adresse", "mail adresse", "courriel", "correo")
)
_is_address = re.compile(r"\s*[^\s@,;|]+@[^\s@,;|]+\s*").fullmatch


class Person(NamedTuple):
    """A row of the list. ``data`` maps column names to cells and always has an ``email`` key, possibly empty."""

    line: int
    data: dict[str, Any]


def find_encoding(file: Path) -> str:
    """Return the file's Unicode encoding, or else Windows-1252, which Excel writes by default."""
    with file.open("rb") as stream:
        if (encoding := encoding_of(stream.read(64))) is not None:
            return encoding
        stream.seek(0)
        try:
            for _ in codecs.iterdecode(stream, "utf-8"):
                pass
        except UnicodeDecodeError:
            return "cp1252"
    return "utf-8"


def read_rows(file: Path, encoding: str | None = None, warnings: list[str] | None = None) -> Iterator[Person]:
    """Yield every row, adding anything that the operator should know to *warnings*.

    Raises:
        TableError: A line is malformed, so that its cells could reach the wrong column or the wrong person.
    """
    with file.open("rb") as stream:
        table = Table(stream, [EMAIL], lambda cell: bool(_is_address(cell)), encoding=encoding, all_columns=True)
        for row in table.rows():
            if row.error:
                raise TableError(row.line, row.error)
            email, *cells = (cell.strip() for cell in row.cells)
            data = {name: cell for name, cell in zip(table.header, cells, strict=False) if name}
            yield Person(row.line, data | {"email": email})
        if warnings is not None:
            warnings += table.warnings


def read_people(file: Path, encoding: str | None = None) -> Iterator[dict[str, Any]]:
    """Yield the cells of each row that has an address."""
    return (person.data for person in read_rows(file, encoding) if person.data["email"])
