"""The mypyc build behaves like the source (docs/develop/compiled.md)."""

from __future__ import annotations

import dataclasses
import importlib
import os
import pkgutil
import re
from pathlib import Path

import pytest
from bootstrap import sync_sources
from compiling import ROOT, find_dependencies, sources
from constructors import with_constructors

import mtaq
from tests.support.miscompiled import find_miscompiled

MODULES = [name.removesuffix(".py").replace("/", ".") for name in sources()]

TRAPS = """\
import asyncio
from collections import deque
from typing import Final
class Queue(deque[int]): ...  # trap
WAITS_S: Final = (0.5, 1.0)  # trap
class Holder:
    held: str | None = None
    def drop(self) -> None:
        self.held = None
    async def use(self, other: str | None) -> None:
        if self.held is not None:
            print(self.held)
            await asyncio.sleep(0)
            print(self.held)  # trap
        if self.held is not None:
            self.drop()
            print(self.held)  # trap
        try:
            if other is None:
                return
        except ValueError as error:
            return
        except OSError as error:  # trap
            await asyncio.sleep(0)  # trap
            return
        finally:
            print(other)  # trap
"""

RECORD = """\
from dataclasses import dataclass, field
@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    port: int = 25
    name: str
    secret: str = field(default="", repr=False)
    notes: list[str] = field(default_factory=list, compare=False)

"""


@pytest.mark.slow
def test_no_module_has_constructs_that_mypyc_miscompiles(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    example = tmp_path / "traps.py"
    example.write_text(TRAPS)
    expected = {f"{example}:{number}" for number, line in enumerate(TRAPS.splitlines(), 1) if line.endswith("# trap")}
    assert {place.partition(": ")[0] for place in find_miscompiled([*sources(), str(example)])} == expected


@pytest.mark.compiled
def test_modules_are_compiled_only_in_the_compiled_test_pass() -> None:
    modules = [importlib.import_module(name) for name in MODULES]
    is_asked = os.environ.get("PYTHONPATH", "").endswith("compiled")
    assert {Path(module.__file__).suffix for module in modules} == {".so" if is_asked else ".py"}


def test_exactly_the_compiled_modules_start_with_a_mypyc_comment() -> None:
    files = (ROOT / "mtaq").rglob("*.py")
    marked = {str(file.relative_to(ROOT)) for file in files if file.read_text().startswith("# Compiled with mypyc")}
    assert marked == set(sources())


def test_only_imported_files_trigger_recompilation(tmp_path: Path) -> None:
    imported = {"__init__": "", "hot": "from app import a", "a": "def f():\n from .b import X", "b": "import app.hot"}
    (tmp_path / "app").mkdir()
    for name, source in (imported | {"unrelated": "import app.hot"}).items():
        (tmp_path / "app" / f"{name}.py").write_text(source)
    assert {file.stem for file in find_dependencies(tmp_path, ["app/hot.py"])} == set(imported)


def test_syncing_sources_to_mypyc_build_tree_keeps_extension_modules(tmp_path: Path) -> None:
    for name in ("source/edited.py", "source/new.css", "copy/edited.py", "copy/deleted.py", "copy/hot.so"):
        (file := tmp_path / name).parent.mkdir(exist_ok=True)
        file.write_text(file.parent.name)
    sync_sources(tmp_path / "source", tmp_path / "copy")
    contents = {file.name: file.read_text() for file in (tmp_path / "copy").iterdir()}
    assert contents == {"edited.py": "source", "new.css": "source", "hot.so": "copy"}


def test_wheels_image_and_tests_pin_same_mypyc_version() -> None:
    names = ("pyproject.toml", "requirements/compile.txt", "requirements/dev.txt")
    assert len({re.search(r"\bmypy==[\d.]+", (ROOT / name).read_text())[0] for name in names}) == 1


def test_constructor_generated_for_mypyc_matches_dataclass_behaviour() -> None:
    expanded, names = with_constructors(RECORD), {"__name__": "builtins"}
    assert "def __init__" in expanded
    assert expanded.count("\n") == RECORD.count("\n")
    exec(expanded, names)
    one, other = (names["Record"](name="a", secret="s") for _ in range(2))
    assert len({one, other}) == 1
    assert one.notes is not other.notes
    assert repr(dataclasses.replace(one, name="b")) == "Record(port=25, name='b', notes=[])"
    with pytest.raises(TypeError):
        names["Record"]("a")


def test_class_with_post_init_keeps_dataclass_constructor() -> None:
    source = RECORD + "    def __post_init__(self) -> None: ...\n"
    assert with_constructors(source) == source


def test_no_interpreted_class_inherits_from_a_compiled_one() -> None:
    """Instantiating it would raise ``TypeError``."""
    modules = [each.name for each in pkgutil.walk_packages(mtaq.__path__, "mtaq.") if each.name != "mtaq.__main__"]
    subclasses = [
        found
        for name in set(modules) - set(MODULES)
        for found in vars(importlib.import_module(name)).values()
        if isinstance(found, type) and found.__module__ == name
        if any(base.__module__ in MODULES for base in found.__bases__)
    ]
    assert subclasses == []
