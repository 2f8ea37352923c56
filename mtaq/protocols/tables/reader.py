"""Read CSV files and plain lists as saved by editors and spreadsheets.

``Table`` streams rows in constant memory and detects the encoding, delimiter and header. Doubt about the key column is
an error rather than a guess.
"""

from __future__ import annotations

import codecs
import csv
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import chain
from typing import IO, NamedTuple

from mtaq.model.text_file import FALLBACK_ENCODING, decode_line, encoding_of
from mtaq.protocols.tables.columns import MAX_LINE_LENGTH, Column, TableError, normalize_name
from mtaq.protocols.tables.json_records import convert_json, is_json

_BLOCK_BYTES = 1 << 16
_MAX_LINE_BYTES = 4 * MAX_LINE_LENGTH
_MAX_PREAMBLE_LINES = 50
_MAX_LINES_PER_CELL = 50
_SEPARATORS = ",;\t|"
_find_separator = re.compile(f"[{_SEPARATORS}]").search


class Row(NamedTuple):
    """A data row.

    Attributes:
        line: The 1-based line number.
        cells: One per requested column, empty if the file lacks that column. With ``all_columns``, these are followed
            by all cells of the row in their original order.
        error: The parse error, or empty.
    """

    line: int
    cells: tuple[str, ...]
    error: str = ""


class _Line(NamedTuple):
    number: int
    text: str
    is_encoding_guessed: bool


class Table:
    """A table delimited by commas, semicolons, tabs or ``|``. The first requested column is the key.

    Without a header, columns are read in the requested order, so a plain list works too. Blank lines, ``#`` comments
    and lines above the header are skipped. Unknown columns are ignored, and so are optional columns that occur twice.

    A JSON list of objects, or JSON Lines, is read as a table too; its rows are numbered instead of its lines.

    Attributes:
        warnings: Messages for the operator; complete after the last row.
    """

    def __init__(
        self,
        file: IO[bytes],
        columns: Sequence[Column],
        is_key: Callable[[str], bool],
        *,
        encoding: str | None = None,
        all_columns: bool = False,
    ) -> None:
        """Detect the table's format by reading the file as far as its first data row.

        Args:
            is_key: Returns whether a cell is definitely a key value rather than a heading.
            encoding: Used if none is detected; defaults to UTF-8.
            all_columns: Whether to return every column, not just the requested ones. This requires a header, keeps line
                breaks in cells and ``#`` at the start of a row, and rejects a row if any of its cells could be misread.

        Raises:
            TableError: The columns cannot be identified.
        """
        self.warnings: list[str] = []
        self._columns = columns
        self._is_key = is_key
        self._encoding = encoding
        self._all_columns = all_columns
        self._separator: str | None = None
        self._header: list[str] = []
        self._column_indexes: list[int | None] = []
        self._preamble: list[_Line] = []
        self._pending_lines: deque[_Line] = deque()
        self._lines = self._read_lines(file)
        self._find_header()
        if all_columns:
            self._check_header()

    @property
    def header(self) -> Sequence[str]:
        """The column names as written; empty if there is no header."""
        return self._header

    def rows(self) -> Iterator[Row]:
        """Yield the data rows. Can be called only once.

        Raises:
            TableError: A different header appears partway through the file.
        """
        empty_cells = ("",) * len(self._columns)
        for skipped_line in self._preamble:
            yield Row(
                skipped_line.number,
                empty_cells,
                f"{skipped_line.text!r} is neither data nor a known header; expected a column {self._key_column_name}",
            )
        while (line := self._next_line()) is not None:
            try:
                cells = self._split_row(line.text)
                if any(cell.strip() if self._all_columns else cell for cell in cells) and not self._repeats_header(
                    line, cells
                ):
                    yield Row(line.number, self._reorder_cells(line, cells))
            except TableError:
                raise
            except ValueError as error:
                yield Row(line.number, empty_cells, str(error))

    def _next_line(self) -> _Line | None:
        """Return the next row, joining multi-line cells, or ``None`` at the end of the file."""
        line = self._pending_lines.popleft() if self._pending_lines else next(self._lines, None)
        if line is None or not self._header or not _has_unclosed_quote(line.text):
            return line
        continuation_lines: list[_Line] = []
        key_count = int(self._has_key_cell(line.text + '"'))
        while len(continuation_lines) < _MAX_LINES_PER_CELL and (
            next_line := self._pending_lines.popleft() if self._pending_lines else next(self._lines, None)
        ):
            continuation_lines.append(next_line)
            key_count += self._has_key_cell(next_line.text)
            if key_count > 1:  # a missing closing quote: these are separate rows
                break
            if _has_unclosed_quote(next_line.text):
                return _Line(
                    line.number,
                    ("\n" if self._all_columns else " ").join(part.text for part in (line, *continuation_lines)),
                    any(segment.is_encoding_guessed for segment in (line, *continuation_lines)),
                )
        self._pending_lines.extendleft(reversed(continuation_lines))
        return line

    def _has_key_cell(self, text: str) -> bool:
        # Joining two rows would show one person's data to another, so quotes must not hide a key.
        return self._find_key(text.replace('"', "") if self._all_columns else text) is not None

    @property
    def _key_column_name(self) -> str:
        return self._columns[0].name

    def _reorder_cells(self, line: _Line, cells: list[str]) -> tuple[str, ...]:
        """Return the cells in the requested column order."""
        names = self._header or [column.name for column in self._columns]
        cell_count = len(cells)
        if cell_count > len(names) and (self._all_columns or any(cells[len(names) :])):
            raise ValueError(
                f"the line has {cell_count} columns; expected at most {len(names)}: "
                f"{','.join(names)} (a cell with commas needs quotes)"
            )
        if self._column_indexes:
            ordered_cells = tuple(
                cells[position] if position is not None and position < cell_count else ""
                for position in self._column_indexes
            )
        else:
            ordered_cells = (*cells[: len(names)], *[""] * (len(names) - cell_count))
            if "@" in ordered_cells[1] and self._is_key(ordered_cells[1].strip()):
                raise ValueError(
                    f"found {ordered_cells[1]!r} in the {names[1]} column; "
                    f"put one {self._key_column_name} on each line, or add a header"
                )
        if self._all_columns:
            _check_encoding(line)
            ordered_cells = (*ordered_cells, *cells)
        if (line.is_encoding_guessed and not ordered_cells[0].isascii()) or "\ufffd" in ordered_cells[0]:
            raise ValueError(
                f"{ordered_cells[0]!r} is not valid UTF-8 and may be misread; save the file as UTF-8, or use --encoding"
            )
        return ordered_cells

    def _repeats_header(self, line: _Line, cells: list[str]) -> bool:
        """Return whether this row repeats the header, as in concatenated files."""
        if "@" in cells[0] or "." in cells[0]:
            return False
        names = [normalized_name for cell in cells if (normalized_name := normalize_name(cell))]
        if self._header and names == [
            normalized_name for cell in self._header if (normalized_name := normalize_name(cell))
        ]:
            return True
        if len(names) > (1 if self._header else 0) and all(self._find_column(name) is not None for name in names):
            raise TableError(
                line.number, f"{line.text!r} is a header in the middle of the data; import each part separately"
            )
        return False

    # Lines

    def _read_lines(self, file: IO[bytes]) -> Iterator[_Line]:
        blocks = self._read_utf8_blocks(file)
        first_block = next(blocks)
        blocks = chain([first_block], blocks)
        if is_json(first_block) and not self._all_columns:
            lines = convert_json(blocks, self._columns[0], self._columns_by_name)
            yield from (_Line(number, text, False) for number, text in lines)
            return
        for line_number, raw_line in enumerate(_split_lines(blocks), 1):
            text, is_encoding_guessed = decode_line(raw_line)
            text = text.strip("\r\n\ufeff")
            if line_number == 1 and (match := re.fullmatch('"?sep=(.)"?', text, re.IGNORECASE)):
                self._separator = match[1]  # Excel's delimiter hint
                continue
            stripped_text = text.strip()
            is_verbatim = self._all_columns and bool(self._header)
            if not is_verbatim and (not stripped_text or self._is_comment(stripped_text)):
                continue
            if is_encoding_guessed and not self._warned_about_encoding:
                self._warned_about_encoding = True
                self.warnings.append(
                    f"line {line_number} is not valid UTF-8 and was read as Windows-1252; use --encoding to override"
                )
            if not is_verbatim:
                text = text.rstrip() if text.startswith("\t") else stripped_text
            yield _Line(line_number, text, is_encoding_guessed)

    _warned_about_encoding = False

    def _is_comment(self, text: str) -> bool:
        if not text.startswith("#") or self._all_columns:
            return False
        # Other columns, such as a name or an order number, can start with "#" too.
        is_key_first = not self._column_indexes or self._column_indexes[0] == 0
        return is_key_first or self._find_key(text) is None

    def _is_key_name(self, name: str) -> bool:
        return self._find_column(normalize_name(name)) is self._columns[0]

    def _read_utf8_blocks(self, file: IO[bytes]) -> Iterator[bytes]:
        """Yield blocks of the file, converted to UTF-8 if the encoding is known."""
        first_block = file.read(_BLOCK_BYTES)
        encoding = encoding_of(first_block) or self._encoding
        blocks = chain([first_block], iter(lambda: file.read(_BLOCK_BYTES), b""))
        if encoding in (None, "utf-8-sig"):
            yield from blocks
            return
        decoder = codecs.getincrementaldecoder(encoding)("replace")
        for block in blocks:
            yield decoder.decode(block).encode("utf-8", "replace")
        yield decoder.decode(b"", final=True).encode("utf-8", "replace")

    # Cells

    def _split_row(self, text: str) -> list[str]:
        if len(text) >= MAX_LINE_LENGTH:
            raise ValueError(f"the line is longer than {MAX_LINE_LENGTH} characters")
        if self._separator is None:
            if _find_separator(text) is None:
                return _split_cells(text, ",")
            position = self._find_key(text)
            if position is None:
                return _split_cells(text, ",")
            if position.separator is None:
                return [text]
            self._separator = position.separator
        if "<" in text and not self._header and self._is_key(text):  # "Miller, Ann" <ann@example.com>
            return [text]
        return _split_cells(text, self._separator)

    def _find_key(self, text: str) -> _KeyPosition | None:
        """Find the leftmost cell that holds a value for the key column, trying each possible delimiter."""
        if self._is_key(text):
            return _KeyPosition(None, 0)
        positions = []
        for separator in self._separator or _SEPARATORS:
            used_separator = separator if separator in text else None
            if used_separator or separator == ",":  # a single cell may have quotes, too
                cells = _try_split_cells(text, separator)
                positions += [
                    _KeyPosition(used_separator, index) for index, cell in enumerate(cells) if self._is_key(cell)
                ]
        return min(positions, key=lambda position: position.column, default=None)

    # Header

    def _find_header(self) -> None:
        preamble: list[_Line] = []
        for line in self._lines:
            if self._all_columns:
                line = self._join_header_lines(line)
            position = self._find_key(line.text)
            # A column name such as "user.name" can pass for a key.
            if (position is None or (position.column > 0 and "@" not in line.text)) and self._try_parse_header(line):
                return
            preamble.append(line)
            if position is not None:
                self._start_without_header(preamble, position)
                return
            if len(preamble) == _MAX_PREAMBLE_LINES:
                break
        self._pending_lines.extend(preamble)

    def _join_header_lines(self, line: _Line) -> _Line:
        """Join the lines of a header whose names contain line breaks."""
        text = line.text
        while _has_unclosed_quote(text) and (next_line := next(self._lines, None)) is not None:
            if self._has_key_cell(next_line.text) or text.count("\n") == _MAX_LINES_PER_CELL:
                raise TableError(line.number, "a closing quote is missing")
            text += f"\n{next_line.text}"
        return line._replace(text=text)

    def _check_header(self) -> None:
        if not self._header:
            raise TableError(1, f"expected a header row with a column named {self._key_column_name}")
        names = [name.casefold() for name in self._header if name]
        if duplicate_names := [name for name in names if names.count(name) > 1]:
            raise TableError(1, f"there are several columns named {duplicate_names[0]!r}")

    def _start_without_header(self, preamble: list[_Line], position: _KeyPosition) -> None:
        *preamble, first_line = preamble
        preamble = [line for line in preamble if normalize_name(line.text)]
        if position.column > 0 or (
            preamble and position.separator and "@" not in preamble[-1].text and position.separator in preamble[-1].text
        ):
            line = preamble[-1] if preamble else first_line
            expected_names = ", ".join(column.name for column in self._columns)
            raise TableError(
                line.number,
                f"cannot identify the {self._key_column_name} column in {line.text!r}; "
                f"add a header with these names: {expected_names}",
            )
        self._preamble = preamble
        self._pending_lines.append(first_line)

    def _try_parse_header(self, line: _Line) -> bool:
        """Return whether *line* is the header row, and if so, record the position of each column."""
        candidate_headers = [
            (separator, _try_split_cells(line.text, separator)) for separator in self._separator or _SEPARATORS
        ]
        separator, header = max(
            candidate_headers,
            key=lambda candidate: sum(self._find_column(normalize_name(cell)) is not None for cell in candidate[1]),
        )
        if not any(map(self._is_key_name, header)):
            return False
        self._header = [cell.strip() for cell in header]
        self._separator = separator if len(header) > 1 else self._separator
        self._column_indexes = [self._find_column_index(column, line) for column in self._columns]
        if self._all_columns:
            return True
        ignored_columns = [
            cell for position, cell in enumerate(self._header) if cell and position not in self._column_indexes
        ]
        for name in ignored_columns:
            self._check_ignored_column(name, line)
        if ignored_columns:
            self.warnings.append(f"ignored columns: {', '.join(ignored_columns)}")
        return True

    def _find_column_index(self, column: Column, line: _Line) -> int | None:
        normalized_names = [normalize_name(cell) for cell in self._header]
        is_key = column is self._columns[0]
        for names in ((column.name, *column.synonyms), *((name,) for name in column.fallback_names)):
            wanted_names = {normalize_name(name) for name in names}
            positions = [position for position, name in enumerate(normalized_names) if name in wanted_names]
            if len(positions) > 1 and is_key:
                candidates = " and ".join(repr(self._header[position]) for position in positions)
                raise TableError(
                    line.number, f"{candidates} could each be the {column.name} column; rename or remove all but one"
                )
            if positions:
                return positions[0] if len(positions) == 1 else None
        return None

    def _check_ignored_column(self, name: str, line: _Line) -> None:
        """Raise ``TableError`` if ignoring the column could lose keys, or take them from the wrong column."""
        key, normalized_name = self._columns[0], normalize_name(name)
        key_names = {normalize_name(alias) for alias in (key.name, *key.synonyms)}
        key_header = self._header[self._column_indexes[0] or 0]
        is_key_uncertain = normalize_name(key_header) not in key_names and self._find_column(normalized_name) is None
        if normalized_name.rstrip("0123456789") in key_names or (
            is_key_uncertain and re.search(key.ambiguous_pattern, normalized_name)
        ):
            raise TableError(
                line.number, f"{key_header!r} and {name!r} could each be the {key.name} column; remove one of them"
            )

    def _find_column(self, normalized_name: str) -> Column | None:
        return self._columns_by_name.get(normalized_name)

    @cached_property
    def _columns_by_name(self) -> dict[str, Column]:
        """A mapping from every accepted column name to its column."""
        return {
            normalize_name(name): column
            for column in self._columns
            for name in (column.name, *column.synonyms, *column.fallback_names)
        }


class _KeyPosition(NamedTuple):
    separator: str | None
    column: int


def _check_encoding(line: _Line) -> None:
    """Raise ``ValueError`` if *line* may have been decoded incorrectly.

    That is the case if it has undecodable bytes, or if its encoding was guessed and the Western and Central European
    code pages give different text.
    """
    if "\ufffd" in line.text or (
        line.is_encoding_guessed and line.text.encode(FALLBACK_ENCODING).decode("cp1250", "replace") != line.text
    ):
        raise ValueError("cannot detect the encoding; save the file as UTF-8, or set --encoding (such as cp1252)")


def _split_lines(blocks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield lines with any line ending, truncating overlong ones."""
    partial_line = b""
    for block in blocks:
        lines = (partial_line + block).splitlines(keepends=True)
        # The last line, or its CRLF, may continue in the next block.
        partial_line = lines.pop() if lines and not lines[-1].endswith(b"\n") else b""
        yield from lines
        if len(partial_line) > _MAX_LINE_BYTES and not partial_line.endswith(b"\r"):
            partial_line = partial_line[:_MAX_LINE_BYTES]
    if partial_line:
        yield partial_line


def _has_unclosed_quote(text: str) -> bool:
    """Return whether the line has an odd number of quotes."""
    return '"' in text and text.count('"') % 2 == 1


def _split_cells(text: str, separator: str) -> list[str]:
    if '"' not in text:
        return text.split(separator)
    try:
        # Hand-typed lists often have a space before the quote.
        skip_initial_space = f'{separator} "' in text
        return next(csv.reader([text], delimiter=separator, strict=True, skipinitialspace=skip_initial_space))
    except csv.Error as error:
        raise ValueError(f"invalid CSV: {error}; enclose the cell in quotes and double any quotes inside it") from None


def _try_split_cells(text: str, separator: str) -> list[str]:
    try:
        return _split_cells(text, separator)
    except ValueError:
        return []
