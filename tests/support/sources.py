"""mtaq's syntax trees, for the tests that check the source code."""

from __future__ import annotations

import ast
import gc
from functools import cache
from pathlib import Path

SOURCES = sorted((Path(__file__).resolve().parents[2] / "mtaq").rglob("*.py"))


@cache
def parse_file(path: Path) -> ast.Module:
    """Parse a Python file. Callers share the tree and must not modify it."""
    # Python 3.11 raises SystemError if a finalizer compiles code while a tree is being built (CPython gh-106905).
    gc.disable()
    try:
        return ast.parse(path.read_bytes())
    finally:
        gc.enable()
