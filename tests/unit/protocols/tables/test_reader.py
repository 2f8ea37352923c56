"""Reading CSV tables as editors and spreadsheets save them."""

from __future__ import annotations

import io
import re

import pytest

from mtaq.model.text_file import decode
from mtaq.protocols.tables.columns import Column, TableError
from mtaq.protocols.tables.reader import Row, Table

COLUMNS = (
    Column("email", ("e-mail", "mail"), ("address",), r"mail$"),
    Column("reason", ("grund",)),
    Column("until"),
)
ADA, GRACE = ("ada@example.com", "tired, very", "2036-01-02"), ("grace@example.com", "", "")
TABLE = 'email,reason,until\nada@example.com,"tired, very",2036-01-02\ngrace@example.com,,\n'


is_address = re.compile(r"\w+@[\w.]+").fullmatch


def table(text: str | bytes, encoding: str | None = None) -> Table:
    """Return a table with these columns, keyed by address."""
    content = text.encode() if isinstance(text, str) else text
    return Table(io.BytesIO(content), COLUMNS, lambda cell: is_address(cell) is not None, encoding=encoding)


def cells(text: str | bytes) -> list[tuple[str, ...]]:
    """Return the cells of a table that has no errors."""
    rows = list(table(text).rows())
    assert [row for row in rows if row.error] == []
    return [row.cells for row in rows]


@pytest.mark.parametrize(
    "content",
    [
        TABLE,
        TABLE.replace("email,reason", '"E-Mail","GRUND"'),
        TABLE.replace("\n", "\r\n").encode("utf-8-sig"),
        TABLE.replace("\n", "\r"),
        TABLE.encode("utf-16"),
        TABLE.encode("utf-16-le"),
        TABLE.encode("utf-16-be"),
        TABLE.encode("utf-32"),
        "Unsubscribed\n\n" + TABLE,
        "Unsubscribed 2026,,\n,,\n" + TABLE + ",,\n",
        TABLE + TABLE.partition("\n")[0],
        'email;reason;until\nada@example.com;tired, very;2036-01-02\ngrace@example.com;"";\n',
        "sep=;\nemail;reason;until\nada@example.com;tired, very;2036-01-02\ngrace@example.com\n",
        "until\treason\temail\n2036-01-02\ttired, very\tada@example.com\n\t\tgrace@example.com\n",
        'name,until,address,reason\nAda,2036-01-02,ada@example.com, "tired, very"\n,,grace@example.com,\n',
        'until,address,reason,email\n2036-01-02,"1 Mill\nLane","tired, very",ada@example.com\n,,,grace@example.com\n',
        'ada@example.com,"tired, very",2036-01-02\ngrace@example.com\n',
        "ada@example.com;tired, very;2036-01-02\n# a note\n\ngrace@example.com;;;;;\n",
    ],
)
def test_common_csv_dialects_yield_same_rows(content):
    assert cells(content) == [ADA, GRACE]


@pytest.mark.parametrize(
    ("text", "line", "words"),
    [
        ("Contact;Why\nada@example.com;x\n", 1, "cannot identify"),
        ("Ada,ada@example.com\n", 1, "cannot identify"),
        ("email,mail\nada@example.com,grace@example.com\n", 1, "'email' and 'mail'"),
        ("\nemail,mail 2\nada@example.com,grace@example.com\n", 2, "'mail 2'"),
        ("address,Work mail\nMill Lane,ada@example.com\n", 1, "'Work mail'"),
        ('[{"contact": "ada@example.com"}]', 1, "named email"),
        ('[{"email": "ada@example.com"},\n{"email"', 2, "invalid JSON"),
        pytest.param('{"a":' * 100_000, 1, "invalid JSON", id="deep JSON"),
    ],
)
def test_ambiguous_columns_are_rejected_with_line_number(text, line, words):
    with pytest.raises(TableError, match=words) as refused:
        table(text)
    assert refused.value.line == line


@pytest.mark.parametrize("text", ["email,reason\nada@example.com,x\nreason,email\n", "ada@example.com\nemail,reason\n"])
def test_second_header_row_is_an_error(text):
    rows = table(text).rows()
    assert next(rows).cells[0] == "ada@example.com"
    with pytest.raises(TableError, match="header in the middle"):
        next(rows)


@pytest.mark.parametrize(
    ("text", "wrong", "right"),
    [
        ("Contact\nada@example.com\n", [1], ["ada@example.com"]),
        ('Contacts\n""\nada@example.com\n', [1], ["ada@example.com"]),
        ("ada@example.com; grace@example.com\n", [1], []),
        ('email,reason\nada@example.com,"x\ngrace@example.com,y"\n', [2], ["grace@example.com"]),
        ('email,reason\ngrace@example.com\nada@example.com,"x\n', [3], ["grace@example.com"]),
        ("email\nada@example.com,x\n", [2], []),
        ("ada@example.com,a,b,c\n" + "x" * 100_000 + "\ngrace@example.com", [1, 2], ["grace@example.com"]),
        ("email\njürgen@example.com\nada@example.com".encode("cp1252"), [2], ["ada@example.com"]),
    ],
)
def test_invalid_row_is_reported_without_affecting_others(text, wrong, right):
    rows = list(table(text).rows())
    assert [row.line for row in rows if row.error] == wrong
    assert [row.cells[0] for row in rows if not row.error] == right


def test_non_utf8_file_defaults_to_windows_1252_with_warning():
    content = "ada@example.com,müde\n".encode("cp1252")
    read = table(content)
    assert next(read.rows()).cells[1] == "müde"
    assert "Windows-1252" in read.warnings[0]
    assert next(table("ada@example.com,zmęczona\n".encode("cp1250"), "cp1250").rows()).cells[1] == "zmęczona"
    assert next(table("jürgen@example.com\n".encode("cp1252"), "cp1252").rows()).cells[0] == "jürgen@example.com"


def test_unknown_columns_are_ignored_with_warning():
    read = table("name,email\nAda,ada@example.com\n")
    assert list(read.rows()) == [Row(2, ("ada@example.com", "", ""))]
    assert read.warnings == ["ignored columns: name"]


def test_rows_spanning_read_blocks_are_intact():
    for end in ("\n", "\r\n", "\r"):
        addresses = [f"{'a' * (number % 61)}{number}@example.com" for number in range(10_000)]
        assert [found[0] for found in cells(end.join(addresses))] == addresses


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "cp1252"])
def test_decode_detects_common_encodings(encoding):
    assert decode("ada: müde\n".encode(encoding)) == "ada: müde\n"
