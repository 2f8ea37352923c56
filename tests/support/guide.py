"""Extracts sections and code blocks from the guides, so that tests can run the examples verbatim."""

from __future__ import annotations

import re
from pathlib import Path

GUIDES = Path(__file__).parents[2] / "docs" / "guide"


def section(page: str, heading: str) -> str:
    """Return the section of docs/guide/*page* with the given heading (level 2 or lower), including its subsections."""
    text = (GUIDES / page).read_text("utf-8")
    blocks = re.split(r"(^```.*?^```$)", text, flags=re.MULTILINE | re.DOTALL)  # a comment in code is not a heading
    prose = "".join(re.sub("^#", "\0", part, flags=re.MULTILINE) if i % 2 else part for i, part in enumerate(blocks))
    match = re.search(rf"^(##+) {re.escape(heading)}\n(.*?)(?=^\1 |^## |\Z)", prose, re.MULTILINE | re.DOTALL)
    assert match, f"{page} has no heading {heading!r}"
    return match[2].replace("\0", "#")


def blocks(text: str, language: str = "") -> list[str]:
    """Return the fenced code blocks of *language* in *text*, in order."""
    fenced = re.findall(r"^```(\w*)\n(.*?)^```$", text, flags=re.MULTILINE | re.DOTALL)
    return [block for name, block in fenced if name == language]


def commands(text: str) -> list[tuple[str, str]]:
    """Return each shell block in *text*, with the output shown below it, if any."""
    return re.findall(r"^```sh\n(.*?)^```$(?:\n+```text\n(.*?)^```$)?", text, flags=re.MULTILINE | re.DOTALL)
