"""What the page "From MailerQ" says of keys and properties is so."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

from mtaq.config.table import ALIASES, OPTIONS, REJECTED_KEYS, find_replacement

DOCS = Path(__file__).resolve().parents[2] / "docs"


def rows(title: str) -> Iterator[tuple[str, str]]:
    """Each name in the table below *title*, with what the page says of it."""
    section = (DOCS / "guide" / "mailerq.md").read_text(encoding="utf-8").split(f"## {title}\n")[1].split("\n## ")[0]
    for names, words in re.findall(r"^\| (`.*?) \| (\w+) \|", section, flags=re.MULTILINE):
        for name in re.findall("`([^`]+)`", names):
            yield name, words


def treatment(key: str) -> str:
    """Say what the reader of the configuration does with *key*."""
    if key in REJECTED_KEYS:
        return "refused"
    row = OPTIONS.get(ALIASES.get(key, key))
    if row is None:
        return "unknown" if find_replacement(key) is None else "nothing"
    return "nothing" if row.obsolete else "works"


def test_keys() -> None:
    """Keys that work are options, those that are refused or do nothing are known as such."""
    said = dict(rows("Configuration keys"))
    assert len(said) > 150
    assert {key: treatment(key) for key in said} == {
        key: "works" if words == "differs" else words for key, words in said.items()
    }


def test_properties() -> None:
    """Properties that work are in a schema, and the others are in none."""
    schemas = [json.loads(path.read_text(encoding="utf-8")) for path in (DOCS / "schema").glob("*.json")]
    known = {name for schema in schemas for name in schema["properties"]}
    said = dict(rows("Message properties"))
    assert len(said) > 30
    assert {name for name, words in said.items() if words != "nothing"} <= known
    assert not {name for name, words in said.items() if words == "nothing"} & known


def test_items_of_results() -> None:
    """Likewise for what a script finds in each item of `results`."""
    schema = json.loads((DOCS / "schema" / "result.json").read_text(encoding="utf-8"))
    known = schema["properties"]["results"]["items"]["properties"]
    said = dict(rows("Result properties"))
    assert {name for name, words in said.items() if words != "nothing"} <= known.keys()
    assert not {name for name, words in said.items() if words == "nothing"} & known.keys()
