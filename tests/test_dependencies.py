"""pyproject.toml declares every package that is imported, and the lock files satisfy it."""

from __future__ import annotations

import re
import sys
import tomllib
from collections.abc import Iterable
from functools import cache
from importlib.metadata import distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.sources import SOURCES

ROOT = Path(__file__).resolve().parent.parent
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
EXTRAS = PYPROJECT["project"]["optional-dependencies"]
RUNTIME = [
    *PYPROJECT["project"]["dependencies"],
    *(requirement for name, extra in EXTRAS.items() if name != "dev" for requirement in extra),
]
DEVELOPMENT = [*RUNTIME, *EXTRAS["dev"]]

#: dkimpy needs PyNaCl for Ed25519 and FastAPI needs python-multipart for forms, but neither package requires them.
INDIRECT = {"pynacl", "python-multipart"}
#: ``steps`` is imported by the script beside it, in tests/unit/model/recorded.
#: ``shop`` is written by a test of ``mtaq script``.
OWN_PACKAGES = {"mtaq", "tests", "steps", "shop", *(path.stem for path in (ROOT / "scripts" / "dev").iterdir())}
#: ruff allows only one module per statement, and matching lines is much faster than parsing every file.
IMPORT = re.compile(r"^ *(?:from (\w[\w.]*) import .+|import ([\w.]+)(?: as \w+)?(?:  #.*)?)$", re.MULTILINE)


def third_party_imports(paths: Iterable[Path]) -> set[str]:
    modules = {"".join(groups) for path in paths for groups in IMPORT.findall(path.read_text("utf-8"))}
    return {module for module in modules if module.partition(".")[0] not in sys.stdlib_module_names | OWN_PACKAGES}


@cache
def modules_of(requirement: str) -> set[str]:
    """Return full module names, because several distributions can share a top-level package."""
    modules = set()
    for file in distribution(Requirement(requirement).name).files:
        if file.suffix in (".py", ".pyi", ".so"):
            parts = [part.partition(".")[0] for part in file.parts]
            modules.update(".".join(parts[:length]) for length in range(1, len(parts) + 1))
    return modules


def undeclared(modules: set[str], requirements: list[str]) -> set[str]:
    return modules.difference(*map(modules_of, requirements))


def test_source_imports_only_runtime_dependencies():
    assert undeclared(third_party_imports(SOURCES), RUNTIME) == set()


def test_every_runtime_dependency_is_imported():
    imports = third_party_imports(SOURCES)
    assert {Requirement(each).name for each in RUNTIME if imports.isdisjoint(modules_of(each))} == INDIRECT


def test_tests_and_scripts_import_only_declared_dependencies():
    imports = third_party_imports([*(ROOT / "tests").rglob("*.py"), *(ROOT / "scripts").rglob("*.py")])
    assert undeclared(imports, [*DEVELOPMENT, *PYPROJECT["build-system"]["requires"]]) == set()


@pytest.mark.parametrize(("lock", "requirements"), [("runtime", RUNTIME), ("dev", DEVELOPMENT)], ids=["runtime", "dev"])
def test_lock_file_satisfies_declared_versions(lock, requirements):
    pins = dict(re.findall(r"^([\w.-]+)==(\S+)", (ROOT / "requirements" / f"{lock}.txt").read_text(), re.MULTILINE))
    for requirement in map(Requirement, requirements):
        assert pins[canonicalize_name(requirement.name)] in requirement.specifier, requirement


def test_lock_files_for_venv_agree():
    """Otherwise ./scripts/docs and ./scripts/test would replace each other's packages."""
    text = "".join((ROOT / "requirements" / f"{lock}.txt").read_text() for lock in ("build", "dev", "docs"))
    pins = set(re.findall(r"^([\w.-]+)==(\S+)", text, re.MULTILINE))
    assert pins == set(dict(pins).items()), "run scripts/dev/lock"
