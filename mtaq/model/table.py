"""Read CSV files and plain lists as saved by editors and spreadsheets.

``decode`` handles small files. ``Table`` streams rows in constant memory and detects the encoding, delimiter and
header. Ambiguous input is an error rather than a guess.
"""

from __future__ import annotations

import codecs
import csv
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from difflib import get_close_matches
from functools import cached_property
from itertools import chain
from typing import IO, NamedTuple

#: Maximum line length, in characters.
LONGEST_LINE = 5000

_BLOCK_BYTES = 1 << 16
_LONGEST_LINE_BYTES = 4 * LONGEST_LINE
_MOST_LINES_ABOVE = 50
_MOST_LINES_IN_CELL = 50
_SEPARATORS = ",;\t|"
_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"), (codecs.BOM_UTF32_LE, "utf-32"), (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"), (codecs.BOM_UTF16_BE, "utf-16"),
)  # fmt: skip
_WINDOWS = "cp1252"
_find_separator = re.compile(f"[{_SEPARATORS}]").search


def encoding_of(head: bytes) -> str | None:
    """Detect the encoding from a byte order mark or a UTF-16 byte pattern; otherwise return ``None``."""
    for mark, name in _MARKS:
        if head.startswith(mark):
            return name
    if re.match(rb"[^\0]\0[^\0]\0", head, re.DOTALL):
        return "utf-16-le"
    return "utf-16-be" if re.match(rb"\0[^\0]\0[^\0]", head, re.DOTALL) else None


def in_utf8(content: bytes) -> bytes:
    """Convert Unicode text to UTF-8 without a byte order mark. Other encodings are left unchanged."""
    encoding = encoding_of(content[:4])
    if encoding is None or encoding == "utf-8-sig":
        return content.removeprefix(codecs.BOM_UTF8)
    return content.decode(encoding, "replace").encode("utf-8", "replace")


def decode(content: bytes) -> str:
    """Decode a file, dropping any byte order mark. Lines that are not UTF-8 are read as Windows-1252."""
    encoding = encoding_of(content)
    if encoding is not None:
        return content.decode(encoding, "replace")
    try:
        return content.decode()
    except UnicodeDecodeError:
        return "".join(_decode_line(line)[0] for line in content.splitlines(keepends=True))


def _decode_line(line: bytes) -> tuple[str, bool]:
    """Return the text, and whether its encoding was guessed."""
    try:
        return line.decode(), False
    except UnicodeDecodeError:
        return line.decode(_WINDOWS, "replace"), True


class TableError(ValueError):
    """An error that makes the whole table unreadable; ``line`` is its line number."""

    def __init__(self, line: int, problem: str) -> None:
        super().__init__(problem)
        self.line = line


class Column(NamedTuple):
    """An expected column. Names are matched ignoring case and punctuation.

    Attributes:
        name: The canonical name, used in error messages.
        synonyms: Equivalent names.
        fallback_names: Used only if there is no better match: next to ``email``, ``address`` is a postal address.
        ambiguous_pattern: Regular expression for ambiguous names, which are rejected.
    """

    name: str
    synonyms: tuple[str, ...] = ()
    weaker: tuple[str, ...] = ()
    resembling: str = "(?!)"


class Row(NamedTuple):
    """A data row.

    Attributes:
        line: The 1-based line number.
        cells: One per requested column; empty if the file lacks it.
        error: The parse error, or empty.
    """

    line: int
    cells: tuple[str, ...]
    mistake: str = ""


class _Line(NamedTuple):
    number: int
    text: str
    is_guessed: bool


class Table:
    """A table delimited by commas, semicolons, tabs or ``|``. The first requested column is the key.

    Without a header, columns are read in the requested order, so a plain list works too. Blank lines, ``#`` comments
    and lines above the header are skipped.

    Attributes:
        warnings: Messages for the operator; complete after the last row.
    """

    def __init__(
        self, file: IO[bytes], columns: Sequence[Column], is_key: Callable[[str], bool], *, encoding: str | None = None
    ) -> None:
        """Read up to the first data row.

        Args:
            is_key: Returns whether a cell is definitely a key value rather than a heading.
            encoding: Used if none is detected; defaults to UTF-8.

        Raises:
            TableError: The columns cannot be identified.
        """
        self.notes: list[str] = []
        self._columns = columns
        self._is_key = is_key
        self._encoding = encoding
        self._separator: str | None = None
        self._header: list[str] = []
        self._places: list[int | None] = []
        self._above: list[_Line] = []
        self._waiting: deque[_Line] = deque()
        self._lines = self._read_lines(file)
        self._find_header()

    def rows(self) -> Iterator[Row]:
        """Yield the data rows. Can be called only once.

        Raises:
            TableError: A different header appears partway through the file.
        """
        nothing = ("",) * len(self._columns)
        for above in self._above:
            yield Row(
                above.number,
                nothing,
                f"{above.text!r} is neither data nor a known header; expected a column {self._key}",
            )
        while (line := self._next_line()) is not None:
            try:
                cells = self._split(line.text)
                if any(cells) and not self._repeats_header(line, cells):
                    yield Row(line.number, self._ordered(line, cells))
            except TableError:
                raise
            except ValueError as error:
                yield Row(line.number, nothing, str(error))

    def _next_line(self) -> _Line | None:
        """Return the next row, joining multi-line cells, or ``None`` at the end of the file."""
        line = self._waiting.popleft() if self._waiting else next(self._lines, None)
        if line is None or not self._header or not _is_open(line.text):
            return line
        more: list[_Line] = []
        keys = int(self._place_of_key(line.text + '"') is not None)
        while len(more) < _MOST_LINES_IN_CELL and (
            following := self._waiting.popleft() if self._waiting else next(self._lines, None)
        ):
            more.append(following)
            keys += self._place_of_key(following.text) is not None
            if keys > 1:  # a missing closing quote: these are separate rows
                break
            if _is_open(following.text):
                return _Line(
                    line.number, " ".join(each.text for each in (line, *more)), any(e.is_guessed for e in (line, *more))
                )
        self._waiting.extendleft(reversed(more))
        return line

    @property
    def _key(self) -> str:
        return self._columns[0].name

    def _ordered(self, line: _Line, cells: list[str]) -> tuple[str, ...]:
        """Return the cells in the requested column order."""
        names = self._header or [column.name for column in self._columns]
        number = len(cells)
        if number > len(names) and any(cells[len(names) :]):
            raise ValueError(
                f"{number} columns; expected at most {len(names)}: {','.join(names)} (a cell with commas needs quotes)"
            )
        if self._places:
            found = tuple(cells[place] if place is not None and place < number else "" for place in self._places)
        else:
            found = (*cells[: len(names)], *[""] * (len(names) - number))
            if "@" in found[1] and self._is_key(found[1].strip()):
                raise ValueError(
                    f"found {found[1]!r} in the {names[1]} column; put one {self._key} on each line, or add a header"
                )
        if (line.is_guessed and not found[0].isascii()) or "\ufffd" in found[0]:
            raise ValueError(
                f"{found[0]!r} is not valid UTF-8 and may be misread; save the file as UTF-8, or use --encoding"
            )
        return found

    def _repeats_header(self, line: _Line, cells: list[str]) -> bool:
        """Return whether this row repeats the header, as in concatenated files."""
        if "@" in cells[0] or "." in cells[0]:
            return False
        names = [plain for cell in cells if (plain := _plain(cell))]
        if self._header and names == [plain for cell in self._header if (plain := _plain(cell))]:
            return True
        if len(names) > (1 if self._header else 0) and all(self._column_of(name) is not None for name in names):
            raise TableError(
                line.number, f"{line.text!r} is a header in the middle of the data; import each part separately"
            )
        return False

    # Lines

    def _read_lines(self, file: IO[bytes]) -> Iterator[_Line]:
        for number, octets in enumerate(_split_lines(self._in_utf8(file)), 1):
            text, is_guessed = _decode_line(octets)
            text = text.strip("\r\n\ufeff")
            if number == 1 and (match := re.fullmatch('"?sep=(.)"?', text, re.IGNORECASE)):
                self._separator = match[1]  # Excel's delimiter hint
                continue
            bare = text.strip()
            if not bare or bare.startswith("#"):
                continue
            if is_guessed and not self._is_noted:
                self._is_noted = True
                self.notes.append(
                    f"line {number} is not valid UTF-8 and was read as Windows-1252; use --encoding to override"
                )
            yield _Line(number, text.rstrip() if text.startswith("\t") else bare, is_guessed)

    _is_noted = False

    def _in_utf8(self, file: IO[bytes]) -> Iterator[bytes]:
        """Yield blocks of the file, converted to UTF-8 if the encoding is known."""
        first = file.read(_BLOCK_BYTES)
        encoding = encoding_of(first) or self._encoding
        blocks = chain([first], iter(lambda: file.read(_BLOCK_BYTES), b""))
        if encoding in (None, "utf-8-sig"):
            yield from blocks
            return
        decoder = codecs.getincrementaldecoder(encoding)("replace")
        for block in blocks:
            yield decoder.decode(block).encode("utf-8", "replace")
        yield decoder.decode(b"", final=True).encode("utf-8", "replace")

    # Cells

    def _split(self, text: str) -> list[str]:
        if len(text) >= LONGEST_LINE:
            raise ValueError(f"longer than {LONGEST_LINE} characters")
        if self._separator is None:
            if _find_separator(text) is None:
                return _cells(text, ",")
            place = self._place_of_key(text)
            if place is None:
                return _cells(text, ",")
            if place.separator is None:
                return [text]
            self._separator = place.separator
        if "<" in text and not self._header and self._is_key(text):  # "Miller, Ann" <ann@example.com>
            return [text]
        return _cells(text, self._separator)

    def _place_of_key(self, text: str) -> _Place | None:
        """Find the leftmost key cell in a line, trying each possible delimiter."""
        if self._is_key(text):
            return _Place(None, 0)
        places = []
        for separator in self._separator or _SEPARATORS:
            found = separator if separator in text else None
            if found or separator == ",":  # a single cell may have quotes, too
                cells = _cells_or_none(text, separator)
                places += [_Place(found, index) for index, cell in enumerate(cells) if self._is_key(cell)]
        return min(places, key=lambda place: place.column, default=None)

    # Header

    def _find_header(self) -> None:
        above: list[_Line] = []
        for line in self._lines:
            place = self._place_of_key(line.text)
            if place is None and self._take_header(line):
                return
            above.append(line)
            if place is not None:
                self._begin_without_header(above, place)
                return
            if len(above) == _MOST_LINES_ABOVE:
                break
        self._waiting.extend(above)

    def _begin_without_header(self, above: list[_Line], place: _Place) -> None:
        *above, first = above
        above = [line for line in above if _plain(line.text)]
        if place.column > 0 or (
            above and place.separator and "@" not in above[-1].text and place.separator in above[-1].text
        ):
            line = above[-1] if above else first
            known = ", ".join(column.name for column in self._columns)
            raise TableError(
                line.number,
                f"cannot identify the {self._key} column in {line.text!r}; add a header with these names: {known}",
            )
        self._above = above
        self._waiting.append(first)

    def _take_header(self, line: _Line) -> bool:
        """Map the columns if *line* is the header; return whether it is."""
        headers = [(separator, _cells_or_none(line.text, separator)) for separator in self._separator or _SEPARATORS]
        separator, header = max(
            headers, key=lambda found: sum(self._column_of(_plain(cell)) is not None for cell in found[1])
        )
        if not any(self._column_of(_plain(cell)) is self._columns[0] for cell in header):
            return False
        self._header = [cell.strip() for cell in header]
        self._separator = separator if len(header) > 1 else self._separator
        self._places = [self._place_of(column, line) for column in self._columns]
        unread = [cell for place, cell in enumerate(self._header) if cell and place not in self._places]
        for name in unread:
            self._check_unread(name, line)
        if unread:
            self.notes.append(f"ignored columns: {', '.join(unread)}")
        return True

    def _place_of(self, column: Column, line: _Line) -> int | None:
        plain = [_plain(cell) for cell in self._header]
        for names in ((column.name, *column.synonyms), column.weaker):
            wanted = {_plain(name) for name in names}
            places = [place for place, name in enumerate(plain) if name in wanted]
            if len(places) > 1:
                both = " and ".join(repr(self._header[place]) for place in places)
                raise TableError(
                    line.number, f"{both} could each be the {column.name} column; rename or remove all but one"
                )
            if places:
                return places[0]
        return None

    def _check_unread(self, name: str, line: _Line) -> None:
        plain = _plain(name)
        for column in self._columns:
            names = [_plain(each) for each in (column.name, *column.synonyms)]
            is_weaker = plain in {_plain(each) for each in column.weaker}
            if not is_weaker and (re.search(column.resembling, plain) or get_close_matches(plain, names, 1, 0.85)):
                raise TableError(
                    line.number,
                    f"unknown column {name!r}; rename it to {column.name} or remove it",
                )

    def _column_of(self, plain: str) -> Column | None:
        return self._known.get(plain)

    @cached_property
    def _known(self) -> dict[str, Column]:
        """The columns by all their names."""
        return {
            _plain(name): column for column in self._columns for name in (column.name, *column.synonyms, *column.weaker)
        }


class _Place(NamedTuple):
    separator: str | None
    column: int


def _plain(name: str) -> str:
    return re.sub(r"[\W_]+", "", name.casefold())


def _split_lines(blocks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield lines with any line ending, truncating overlong ones."""
    rest = b""
    for block in blocks:
        lines = (rest + block).splitlines(keepends=True)
        # The last line, or its CRLF, may continue in the next block.
        rest = lines.pop() if lines and not lines[-1].endswith(b"\n") else b""
        yield from lines
        if len(rest) > _LONGEST_LINE_BYTES and not rest.endswith(b"\r"):
            rest = rest[:_LONGEST_LINE_BYTES]
    if rest:
        yield rest


def _is_open(text: str) -> bool:
    """Return whether the line has an odd number of quotes."""
    return '"' in text and text.count('"') % 2 == 1


def _cells(text: str, separator: str) -> list[str]:
    if '"' not in text:
        return text.split(separator)
    try:
        # Hand-typed lists often have a space before the quote.
        skip = f'{separator} "' in text
        return next(csv.reader([text], delimiter=separator, strict=True, skipinitialspace=skip))
    except csv.Error as error:
        raise ValueError(f"invalid CSV: {error}; enclose the cell in quotes and double any quotes inside it") from None


def _cells_or_none(text: str, separator: str) -> list[str]:
    try:
        return _cells(text, separator)
    except ValueError:
        return []
