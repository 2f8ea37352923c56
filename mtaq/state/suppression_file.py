"""Import and export of suppression lists as tables with one entry per line.

Only the pattern column is required, so a plain list of addresses is valid. Files may have millions of lines, so they
are streamed, and an invalid line is skipped without affecting the rest.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from typing import IO, Any
from urllib.parse import unquote

from mtaq.model.table import Column, Table
from mtaq.model.times import format_time, utc_now
from mtaq.model.typed_times import parse_typed_time
from mtaq.state.entry import spelled
from mtaq.state.suppressions import Suppression
from mtaq.state.values import parse_end, parse_reason, parse_recipients, parse_sender_domain, parse_tag

_COLUMNS = (
    Column(
        "pattern",
        ("email", "emails", "e-mail", "mail", "email address", "mail address", "e-mail-adresse", "mailadresse",
         "recipient", "recipients", "recipient address", "courriel", "adresse e-mail", "adresse mail", "correo",
         "correo electrónico"),
        ("address", "adresse", "domain"),
        r"e?mail(address)?\d*$|recipient\d*$",
    ),
    Column("reason", ("grund", "motif", "motivo", "suppression reason", "unsub reason"), ("comment", "note", "remark")),
    Column(
        "expires",
        ("until", "expiry", "expiration", "expires at", "expires on", "expiry date", "expiration date", "valid until",
         "end", "ends", "end date", "bis", "gültig bis", "ablaufdatum"),
        resembling="expir|until|^end|gültig|ablauf",
    ),
    Column("sender-domain", resembling="sender|^from"),
    Column("tag", resembling="^tags$"),
)  # fmt: skip
NAMES = tuple(column.name for column in _COLUMNS)
"""The column names used in exports."""
_OTHERS = ("reason", "expires_at", "sender_domain", "tag")

_is_number = re.compile(r"\d+(?:[.,]\d+)?").fullmatch
_is_plain = re.compile(r"[\w.+=*-]+(?:@[\w.*-]+)?", re.ASCII).fullmatch
_INVISIBLE = re.compile("[\u00a0\u00ad\u200b-\u200f\u202a-\u202e\u2060\u2066-\u2069\ufeff]")
_NAMED = re.compile(r"[^<>@]*<([^<>]*)>")
_SCHEME = re.compile(r"(?:mailto|smtp):\s*", re.IGNORECASE)
_NEEDS_QUOTES = re.compile(r'[\s()<>\[\]:;,\\"]')
#: Matches the apostrophe that stops spreadsheets from treating a cell as a formula.
_find_guard = re.compile(r"^'(?=[=+@\t\r-])").sub


class SuppressionFile:
    """A reader for suppression lists.

    Attributes:
        invalid_count: The number of skipped lines.
        notes: Remarks on how the file was interpreted; complete after the last entry has been read.
    """

    def __init__(
        self,
        file: IO[bytes],
        about: Mapping[str, Any],
        *,
        on_mistake: Callable[[int, str], None],
        encoding: str | None = None,
    ) -> None:
        """Open a list. *defaults* fills in empty cells; *on_error* receives a line number and an error message.

        Raises:
            TableError: The columns cannot be identified.
        """
        self.wrong = 0
        self._about = about
        self._on_mistake = on_mistake
        self._table = Table(file, _COLUMNS, _is_recipients, encoding=encoding)
        self.notes = self._table.notes

    def entries(self) -> Iterator[Suppression]:
        """Yield the suppressions. The file can be iterated only once.

        Raises:
            TableError: The column layout changes partway through the file.
        """
        for row in self._table.rows():
            try:
                if row.mistake:
                    raise ValueError(row.mistake)
                yield self._entry(row.cells)
            except ValueError as error:
                self.wrong += 1
                self._on_mistake(row.line, str(error))

    def _entry(self, cells: tuple[str, ...]) -> Suppression:
        pattern, *others = cells
        said = dict(self._about)
        for name, text, read in zip(_OTHERS, others, (parse_reason, _end, parse_sender_domain, parse_tag), strict=True):
            if text := text.strip():
                said[name] = read(_find_guard("", text))
        return Suppression(pattern=_read_recipients(pattern), **said)


def _end(text: str) -> datetime:
    """Parse an expiry in the ``--expires`` format or a common date format."""
    if not _is_number(text):  # a bare number is an Excel date here, not seconds
        with suppress(ValueError):
            return parse_end(text)
    moment = parse_typed_time(text)
    if moment <= utc_now():
        raise ValueError(f"{text} is in the past")
    return moment


def _is_recipients(text: str) -> bool:
    """Return whether *text* is clearly an address or domain rather than a date or column name."""
    if "@" not in text and ("." not in text or text.rpartition(".")[2].isdecimal()):
        return False
    try:
        _read_recipients(text)
    except ValueError:
        return False
    return True


def _read_recipients(text: str) -> str:
    """Parse a pasted pattern, removing any display name, ``mailto:`` prefix and invisible characters.

    Raises:
        ValueError: *text* does not contain exactly one pattern.
    """
    if not _is_plain(text):
        text = _INVISIBLE.sub(" ", text).strip()
        if match := _NAMED.fullmatch(text):
            text = match[1].strip()
        if match := _SCHEME.match(text):
            text = unquote(text[match.end() :].partition("?")[0])
        text = text.removeprefix("'").removesuffix("'")  # spreadsheets mark text cells with an apostrophe
        if text.startswith("@"):
            text = text[1:]
        local_part = text.rpartition("@")[0]
        if not local_part.startswith('"') and _NEEDS_QUOTES.search(local_part):
            raise ValueError(f"{text!r} is not a single address; expected one like ann@example.com")
    return parse_recipients(text)


def file_row(entry: Suppression) -> dict[str, str]:
    """Return a suppression as a row that can be imported again."""
    expires = "" if entry.expires_at is None else format_time(entry.expires_at)
    cells = (_spelled(entry.pattern), entry.reason, expires, spelled(entry.sender_domain) or "", entry.tag or "")
    return dict(zip(NAMES, cells, strict=True))


def _spelled(pattern: str) -> str:
    """Quote the local part of *pattern* if re-importing requires it; patterns are stored unquoted."""
    try:
        if _read_recipients(pattern) == pattern:
            return pattern
    except ValueError:
        pass
    local_part, _, domain = pattern.rpartition("@")
    escaped = re.sub(r'(["\\])', r"\\\1", local_part)
    return f'"{escaped}"@{domain}'
