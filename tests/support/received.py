"""Helpers to read a relay's published messages, load a guide's example configuration, and write files atomically."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from mtaq.client.sync import connect
from tests.support.instance import ROOT


def received(address: str, count: int, queue: str = "inbox") -> list[dict[str, Any]]:
    """Consume *count* messages from *queue*, waiting for them, and return their JSON."""
    found: list[dict[str, Any]] = []
    with connect(address) as queues:
        for message in queues.consume(queue):
            with message:
                found.append(dict(message))
            if len(found) == count:
                break
    return found


def example(page: str, containing: str, replaced: Mapping[str, object]) -> dict[str, object]:
    """Return the options in a configuration example of a guide.

    Args:
        page: The file name in docs/guide/.
        containing: Text that identifies exactly one block.
        replaced: Substitutions to apply to the block, such as the test's ports and paths.
    """
    text = (ROOT / "docs" / "guide" / page).read_text(encoding="utf-8")
    found = re.findall(r"^```(\w*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    [block] = [block for language, block in found if not language and containing in block]
    for old in replaced:
        assert old in block, f"{old} is not in the example"
    if replaced:  # in one pass, or one port could match inside another's replacement
        block = re.sub("|".join(map(re.escape, replaced)), lambda found: str(replaced[found[0]]), block)
    pairs = [line.split("#")[0].partition(":") for line in block.splitlines() if ":" in line.split("#")[0]]
    return {key.strip(): value.strip() for key, _, value in pairs}


def write(path: Path, content: str | bytes) -> Path:
    """Write a file atomically, by renaming a hidden temporary file."""
    temporary = path.with_name(f".{path.name}")
    temporary.write_bytes(content.encode() if isinstance(content, str) else content)
    temporary.rename(path)
    return path
