"""Writes docs/reference/standards.md from ``rfcs.json`` beside this module.

``python -m tests.conformance.standards`` writes the page; with ``--check`` it only compares, and exits 1 when the page
is stale.
"""

from __future__ import annotations

import json
import sys
from typing import NamedTuple

from tests.conformance.vectors import HERE

PAGE = HERE.parent.parent / "docs" / "reference" / "standards.md"

_HEAD = """\
<!-- Written by scripts/dev/standards; do not edit. -->
# Standards

This page describes the choices that mtaq makes where a standard allows them, and where it deviates.

The tests in `tests/conformance/` also run the test cases of other projects.
`tests/conformance/departures.json` lists each case in which mtaq's result differs, with the reason.

| Support | RFCs |
|---|---|
"""


class Standard(NamedTuple):
    """A row of ``rfcs.json``. *extent* is ``followed``, ``partly`` or ``cited`` (only some sections apply)."""

    number: int
    title: str
    extent: str
    choices: list[str]


def standards() -> list[Standard]:
    """Return ``rfcs.json`` by number."""
    return sorted(Standard(**row) for row in json.loads((HERE / "rfcs.json").read_text("utf-8")))


def render() -> str:
    """Return the page."""
    rows = standards()
    page = _HEAD
    for extent, words in (("followed", "Full"), ("partly", "Partial")):
        page += f"| {words} | {', '.join(str(row.number) for row in rows if row.extent == extent)} |\n"
    for row in rows:
        if row.choices:
            page += f"\n## RFC {row.number}: {row.title}\n\n" + "".join(f"- {choice}\n" for choice in row.choices)
    return page


def main(arguments: list[str]) -> int:
    """Write or, with ``--check``, compare the page; return the exit status."""
    page = render()
    if "--check" in arguments:
        return 0 if PAGE.exists() and PAGE.read_text("utf-8") == page else 1
    PAGE.write_text(page, "utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
