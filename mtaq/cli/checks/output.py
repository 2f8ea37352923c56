"""Terminal output of findings, for ``mtaq doctor`` and ``mtaq status``."""

from __future__ import annotations

import textwrap

from mtaq.admin.diagnostics.finding import Finding
from mtaq.cli.terminal import sanitize_text

_WIDTH = 110


def print_finding(label: str, finding: Finding, *, indent: int = 17) -> None:
    """Print a finding and its suggested fix, with the given indentation."""
    prefix = f"{finding.severity.symbol} {label}".ljust(indent)
    print(
        textwrap.fill(
            sanitize_text(finding.text), _WIDTH, initial_indent=prefix, subsequent_indent=" " * indent,
            break_long_words=False, break_on_hyphens=False,
        )
    )  # fmt: skip
    if finding.fix:
        print(f"{' ' * indent}→ {sanitize_text(finding.fix)}")
