"""The newsletter example checks the whole list before it sends anything."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from mtaq.examples.newsletter import Mailing
from mtaq.examples.people import read_rows
from mtaq.protocols.tables.columns import TableError

TEMPLATE = {"envelope": "news@shop.example", "mime": {"text": "Dear {$name}, you owe {$amount}."}}


def check(tmp_path: Path, table: str | bytes, encoding: str | None = None, **changes: Any) -> list[dict[str, Any]]:
    (tmp_path / "list.csv").write_bytes(table.encode() if isinstance(table, str) else table)
    return list(Mailing(TEMPLATE | changes, "news", None).check(read_rows(tmp_path / "list.csv", encoding)))


@pytest.mark.parametrize(
    ("table", "line"),
    [
        ('email,amount,name\nann@example.org,10,"Ann\nbob@example.org,250,Bob\n', 2),
        ('email,amount,name\nann@example.org,10,"Ann\nbob@example.org,250,Bob"\n', 2),
        ('name,amount,email\n"Ann,10,ann@example.org\nBob",250,bob@example.org\n', 2),
        ('email,amount,name\nann@example.org,10,"Ann\n', 2),
        ("email,name,amount\nann@example.org,Miller, Ann,10\n", 2),
        ("email,name,amount\nann@example.org,Miller, Ann,\n", 2),
        ("email,name,amount\nann@example.org,Ann,1\nbob@example.org,Bob\n", 3),
        ("email,name,amount\nann@example.org,Ann,1\nbob at example.org,Bob,1\n", 3),
        ("email,nmae,amount\nann@example.org,Ann,1\n", 2),
        ("email,name,Name,amount\nann@example.org,Ann,Miller,1\n", 1),
        ("ann@example.org,Ann,1\n", 1),
        ("email;name;amount\nann@example.org;Ann;1.200\nbob@example.org;Bob;1.200,50\n", 2),
        ("email;name;amount\nann@example.org;Łucja Dvořák;10\n".encode("cp1250"), 2),
    ],
)
def test_bad_csv_line_is_reported_by_number(tmp_path: Path, table: str | bytes, line: int) -> None:
    with pytest.raises(TableError) as raised:
        check(tmp_path, table)
    assert raised.value.line == line


def test_csv_cells_become_template_variables(tmp_path: Path) -> None:
    table = '#, Name ,Email\n#1,"Łucja\n\n#2", ann@example.org\n\n2,Nobody,\n3,Again,ANN@example.org\n'.encode("cp1250")
    [message] = check(tmp_path, table, "cp1250", data={"amount": 5, "name": "Customer"})
    assert message["recipient"] == "ann@example.org"
    assert [message["data"][name] for name in ("#", "name", "amount")] == ["#1", "Łucja\n\n#2", 5]


def test_idempotency_key_changes_only_with_message_content(tmp_path: Path) -> None:
    def key(row: str, **changes: Any) -> str:
        return check(tmp_path, f"email,name,amount,note\nann@example.org,{row}\n", **changes)[0]["idempotency-key"]

    assert key("Ann,1,a") == key("Ann,1,b")
    assert len({key("Ann,1,a"), key("Ann,2,a"), key("Ann,1,a", mime={"text": "Hi {$name}, {$amount}"})}) == 3
