"""mtaq's regular expressions behave the same on every supported Python version."""

import json
import subprocess
import sys
from re import _constants, _parser

import pytest

_REPEATS = {_constants.MAX_REPEAT, _constants.MIN_REPEAT, _constants.POSSESSIVE_REPEAT}
_LOOKS = {_constants.ASSERT, _constants.ASSERT_NOT}

#: Imports every module, and prints the patterns that they compile.
_LIST = """
import importlib, json, pkgutil, re, sys
compiled, compile = [], re.compile
def noted(pattern, flags=0):
    made = compile(pattern, flags)
    if sys._getframe(1).f_globals.get("__name__", "").startswith("mtaq."):
        text = made.pattern if isinstance(made.pattern, str) else made.pattern.decode("latin-1")
        compiled.append((text, made.flags & ~re.UNICODE, sys._getframe(1).f_globals["__name__"]))
    return made
re.compile = noted
import mtaq
for module in pkgutil.walk_packages(mtaq.__path__, "mtaq."):
    if not module.name.endswith("__main__"):
        importlib.import_module(module.name)
print(json.dumps(compiled))
"""


def patterns() -> list[tuple[str, int, str]]:
    """Return every compiled pattern with its module and flags."""
    listed = subprocess.run([sys.executable, "-c", _LIST], capture_output=True, text=True)
    assert listed.returncode == 0, listed.stderr
    return json.loads(listed.stdout)


def inner(values):
    """Yield the sequences inside one item of a parsed pattern."""
    for value in values if isinstance(values, tuple) else (values,):
        for each in value if isinstance(value, list) else (value,):
            if isinstance(each, _parser.SubPattern):
                yield each


def moves(kind, values) -> bool:
    """Return whether the engine saves a backtracking position while it matches this item."""
    return kind in _REPEATS | _LOOKS or any(moves(*item) for part in inner(values) for item in part)


def may_stop_inside(sequence) -> bool:
    """Return whether *sequence* can fail after such an item."""
    items = list(sequence)
    return any(moves(*item) for item in items[:-1]) or any(may_stop_inside(part) for part in inner(items[-1][1]))


def is_misread(sequence) -> bool:
    """Return whether it has a possessive repeat, ``(?:…)*+``, that Python before 3.11.5 mishandles."""
    return any(
        (kind is _constants.POSSESSIVE_REPEAT and may_stop_inside(values[2])) or any(map(is_misread, inner(values)))
        for kind, values in sequence
    )


def test_checker_detects_buggy_possessive_repeats():
    """In Python 3.11.2 (Debian 12), the second pattern wrongly matches all of ``aca``."""
    assert not is_misread(_parser.parse(r"(?:[^\"\\]|\\.)*+"))
    assert is_misread(_parser.parse(r"(?:ab?c)*+"))
    assert not is_misread(_parser.parse(r"(?>(?:ab?c)*)"))


@pytest.mark.slow
def test_no_pattern_triggers_possessive_repeat_bug_in_older_python():
    """Use an atomic group around an ordinary repeat instead."""
    found = patterns()
    assert len(found) > 100
    assert [(module, text) for text, flags, module in found if is_misread(_parser.parse(text, flags))] == []
