"""The type checker rejects an outcome that is incomplete or misspelled."""

import re
from pathlib import Path

import pytest

import mtaq

CORRECT = """\
from datetime import datetime
from mtaq.model.outcome import Deferred, Delivered, Outcome, Parked, ResultItem
def use(result: ResultItem, now: datetime, outcome: Outcome, delivered: Delivered) -> None:
    Deferred(result=result, seen_at=now, due_at=now)
    print(delivered.result["recipient"])
    if isinstance(outcome, Deferred | Parked):
        print(outcome.due_at)
"""
#: Further lines of that function, and their error codes.
MISTAKES = {
    "Deferred(result=result, seen_at=now)": "call-arg",
    "Deferred(result=result, seen_at=now, due_at=None)": "arg-type",
    "Parked()": "call-arg",
    'print(delivered.result["recipent"])': "typeddict-item",
    'delivered.result["recipent"] = "bob@example.com"': "typeddict-unknown-key",
    "print(delivered.due_at)": "attr-defined",
    "print(outcome.result)": "union-attr",
}


@pytest.mark.slow
def test_mypy_reports_each_mistake_and_nothing_else(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from mypy import api

    monkeypatch.setenv("MYPYPATH", str(Path(mtaq.__file__).parents[1]))
    program = CORRECT + "".join(f"    {line}\n" for line in MISTAKES)
    report, _, _ = api.run(["--strict", "--config-file=", f"--cache-dir={tmp_path}", "-c", program])
    errors = re.findall(r"^[^:]+:(\d+): error: .*\[([a-z-]+)\]$", report, re.MULTILINE)
    lines = program.splitlines()
    assert {lines[int(number) - 1].strip(): code for number, code in errors} == MISTAKES
