"""Import and export of suppression lists as tables with one entry per line.

Only the pattern column is required, so a plain list of addresses is valid. Files may have millions of lines, so they
are streamed, and an invalid line is skipped without affecting the rest.

Other products' exports are read as they are, and err towards suppressing: only a column with a known name can restrict
an entry. Their ``tags`` are not among these, because they label the contact or the old product's mail.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from typing import IO, Any
from urllib.parse import unquote

from mtaq.model.times import format_time, utc_now
from mtaq.protocols.tables.columns import Column
from mtaq.protocols.tables.reader import Table
from mtaq.protocols.tables.typed_times import parse_human_date
from mtaq.rules.rule import format_sender
from mtaq.rules.suppressions import Suppression, parse_new_pattern
from mtaq.rules.values import parse_future_time, parse_reason, parse_sender_domain, parse_tag

_COLUMNS = (
    Column(
        "pattern",
        ("email", "emails", "e-mail", "mail", "email address", "mail address", "e-mail-adresse", "mailadresse",
         "recipient", "recipients", "recipient address", "courriel", "adresse e-mail", "adresse mail", "correo",
         "correo electrónico"),
        ("recipient email", "subscriber email", "contact email", "bounced email", "to email", "to address", "address",
         "adresse", "rcpt", "rcpt to", "to", "domain"),
        r"^(?!from|sender|reply).*(mail(address)?|recipient)\d*$",
    ),
    Column(
        "reason",
        ("grund", "motif", "motivo"),
        ("suppression reason", "unsub reason", "comment", "note", "remark"),
    ),
    Column(
        "expires",
        ("until", "expiry", "expiration", "expires at", "expires on", "expiry date", "expiration date", "valid until",
         "end", "ends", "end date", "bis", "gültig bis", "ablaufdatum"),
    ),
    Column("sender-domain"),
    Column("tag"),
)  # fmt: skip
COLUMN_NAMES = tuple(column.name for column in _COLUMNS)
"""The column names used in exports."""
_OPTIONAL_FIELDS = ("reason", "expires_at", "sender_domain", "tag")
#: How other products and databases write that an entry does not expire.
_NO_EXPIRY = frozenset(("never", "permanent", "none", "null", "\\n", "n/a", "-", "*", "0", "0000-00-00 00:00:00"))

_is_number = re.compile(r"\d+(?:[.,]\d+)?").fullmatch
_is_plain_pattern = re.compile(r"[\w.+=*-]+(?:@[\w.*-]+)?", re.ASCII).fullmatch
_INVISIBLE_CHARS = re.compile("[\u00a0\u00ad\u200b-\u200f\u202a-\u202e\u2060\u2066-\u2069\ufeff]")
_NAME_ADDR = re.compile(r"[^<>@]*<([^<>]*)>")
_SCHEME_PREFIX_PATTERN = re.compile(r"(?:mailto|smtp):\s*", re.IGNORECASE)
_CHARS_NEEDING_QUOTES = re.compile(r'[\s()<>\[\]:;,\\"]')
#: Matches the apostrophe that stops spreadsheets from treating a cell as a formula.
_strip_formula_guard = re.compile(r"^'(?=[=+@\t\r-])").sub


class SuppressionFile:
    """A reader for suppression lists.

    Attributes:
        invalid_count: The number of skipped lines.
        notes: Remarks on how the file was interpreted; complete after the last entry has been read.
    """

    def __init__(
        self,
        file: IO[bytes],
        defaults: Mapping[str, Any],
        *,
        on_error: Callable[[int, str], None],
        encoding: str | None = None,
    ) -> None:
        """Open a list. *defaults* fills in empty cells; *on_error* receives a line number and an error message.

        Raises:
            TableError: The columns cannot be identified.
        """
        self.invalid_count = 0
        self._defaults = defaults
        self._on_error = on_error
        self._table = Table(file, _COLUMNS, _looks_like_pattern, encoding=encoding)
        self.notes = self._table.warnings

    def entries(self) -> Iterator[Suppression]:
        """Yield the suppressions. The file can be iterated only once.

        Raises:
            TableError: The column layout changes partway through the file.
        """
        tagged_count = sender_count = 0
        for row in self._table.rows():
            try:
                if row.error:
                    raise ValueError(row.error)
                entry = self._parse_row(row.cells)
            except ValueError as error:
                self.invalid_count += 1
                self._on_error(row.line, str(error))
                continue
            tagged_count += entry.tag is not None
            sender_count += entry.sender_domain is not None
            yield entry
        for count, column in ((tagged_count, "tag"), (sender_count, "sender-domain")):
            if count:
                self.notes.append(
                    f"{count} {'entry is' if count == 1 else 'entries are'} restricted to a {column}, so other mail is "
                    f"still sent; to suppress all mail, import the file without its {column} column"
                )

    def _parse_row(self, cells: tuple[str, ...]) -> Suppression:
        pattern, *optional_cells = cells
        values = dict(self._defaults)
        for name, text, parse in zip(
            _OPTIONAL_FIELDS, optional_cells, (parse_reason, _parse_expiry, _parse_sender, _parse_tag), strict=True
        ):
            if text := text.strip():
                values[name] = parse(_strip_formula_guard("", text))
        return Suppression(pattern=_parse_pasted_pattern(pattern), **values)


def _parse_sender(text: str) -> str | None:
    return None if text == "*" else parse_sender_domain(text)


def _parse_tag(text: str) -> str | None:
    """Parse a tag. ``*`` means all mail, also in a list of tags."""
    return None if "*" in re.split(r"""[\s,;|\[\]"']+""", text) else parse_tag(text)


def _parse_expiry(text: str) -> datetime | None:
    """Parse an expiry in the ``--expires`` format or a common date format."""
    if text.lower() in _NO_EXPIRY:
        return None
    if not _is_number(text):  # a bare number is an Excel date here, not seconds
        with suppress(ValueError):
            return parse_future_time(text)
    timestamp = parse_human_date(text)
    if timestamp <= utc_now():
        raise ValueError(f"{text} is in the past")
    return timestamp


def _looks_like_pattern(text: str) -> bool:
    """Return whether *text* is clearly an address or domain rather than a date or column name."""
    if "@" not in text and ("." not in text or text.rpartition(".")[2].isdecimal()):
        return False
    try:
        _parse_pasted_pattern(text)
    except ValueError:
        return False
    return True


def _parse_pasted_pattern(text: str) -> str:
    """Parse a pasted pattern, removing any display name, ``mailto:`` prefix and invisible characters.

    Raises:
        ValueError: *text* does not contain exactly one pattern.
    """
    if not _is_plain_pattern(text):
        text = _INVISIBLE_CHARS.sub(" ", text).strip()
        if match := _NAME_ADDR.fullmatch(text):
            text = match[1].strip()
        if match := _SCHEME_PREFIX_PATTERN.match(text):
            text = unquote(text[match.end() :].partition("?")[0])
        text = text.removeprefix("'").removesuffix("'")  # spreadsheets mark text cells with an apostrophe
        if text.startswith("@"):
            text = text[1:]
        local_part = text.rpartition("@")[0]
        if not local_part.startswith('"') and _CHARS_NEEDING_QUOTES.search(local_part):
            raise ValueError(f"{text!r} is not a single address; expected one like ann@example.com")
    return parse_new_pattern(text)


def export_row(suppression: Suppression) -> dict[str, str]:
    """Return a suppression as a row that can be imported again."""
    expiry_text = "" if suppression.expires_at is None else format_time(suppression.expires_at)
    cells = (
        _quote_pattern(suppression.pattern),
        suppression.reason,
        expiry_text,
        format_sender(suppression.sender_domain) or "",
        suppression.tag or "",
    )
    return dict(zip(COLUMN_NAMES, cells, strict=True))


def _quote_pattern(pattern: str) -> str:
    """Quote the local part of *pattern* if re-importing requires it; patterns are stored unquoted."""
    try:
        if _parse_pasted_pattern(pattern) == pattern and not pattern.startswith("#"):  # "#" starts a comment
            return pattern
    except ValueError:
        pass
    local_part, _, domain = pattern.rpartition("@")
    escaped_local_part = re.sub(r'(["\\])', r"\\\1", local_part)
    return f'"{escaped_local_part}"@{domain}'
