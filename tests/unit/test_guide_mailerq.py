"""The guide "From MailerQ" describes keys and properties correctly."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

from mtaq.config.table import ALIASES, OPTIONS, REJECTED_KEYS, find_replacement

DOCS = Path(__file__).resolve().parents[2] / "docs"


def rows(title: str) -> Iterator[tuple[str, str]]:
    """Yield each name in the table under *title*, with its documented status."""
    section = (DOCS / "guide" / "mailerq.md").read_text(encoding="utf-8").split(f"## {title}\n")[1].split("\n## ")[0]
    for names, words in re.findall(r"^\| (`.*?) \| (\w+) \|", section, flags=re.MULTILINE):
        for name in re.findall("`([^`]+)`", names):
            yield name, words


def treatment(key: str) -> str:
    """Return how the configuration loader treats *key*."""
    if key in REJECTED_KEYS:
        return "refused"
    row = OPTIONS.get(ALIASES.get(key, key))
    if row is None:
        return "unknown" if find_replacement(key) is None else "nothing"
    return "nothing" if row.obsolete else "works"


def test_documented_key_support_matches_loader() -> None:
    documented = dict(rows("Configuration keys"))
    assert len(documented) > 90
    assert {key: treatment(key) for key in documented} == {
        key: "works" if words == "differs" else words for key, words in documented.items()
    }


def test_documented_message_properties_match_schemas() -> None:
    schemas = [json.loads(path.read_text(encoding="utf-8")) for path in (DOCS / "schema").glob("*.json")]
    known = {name for schema in schemas for name in schema["properties"]}
    documented = dict(rows("Message properties"))
    assert len(documented) > 30
    assert {name for name, words in documented.items() if words != "nothing"} <= known
    assert not {name for name, words in documented.items() if words == "nothing"} & known


def test_documented_result_properties_match_schema() -> None:
    schema = json.loads((DOCS / "schema" / "result.json").read_text(encoding="utf-8"))
    known = schema["properties"]["results"]["items"]["properties"]
    documented = dict(rows("Result properties"))
    assert {name for name, words in documented.items() if words != "nothing"} <= known.keys()
    assert not {name for name, words in documented.items() if words == "nothing"} & known.keys()
