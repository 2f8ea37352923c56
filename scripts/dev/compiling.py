"""Compile mtaq's hot path with mypyc: ``python scripts/dev/compiling.py DIRECTORY``.

DIRECTORY contains a copy of the package. Each module listed in ``pyproject.toml`` gets an extension module next to its
source, which Python imports instead. This file is also the build hook for compiled wheels.
See docs/develop/compiled.md.
"""

from __future__ import annotations

import ast
import contextlib
import hashlib
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version as package_version
from importlib.util import resolve_name
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

ROOT = Path(__file__).resolve().parents[2]

#: Treat libraries as untyped, so that the result does not depend on which ones are installed.
MYPY_OPTIONS = (
    "--no-site-packages",
    "--ignore-missing-imports",
    "--follow-imports=silent",
    "--warn-unreachable",
    "--config-file=",
    f"--cache-dir={os.devnull}",
)
#: The flags that Python's headers rely on, plus direct calls within the shared library.
C_FLAGS = ("-DNDEBUG", "-fwrapv", "-fPIC", "-fvisibility=hidden", "-fstack-protector-strong", "-fno-plt", "-w")
#: mypyc's runtime library is small and has tight loops.
RUNTIME_OPTIMIZATION = "-O2"
#: The generated code is large and mostly calls Python's C API, so higher levels cost much build time and gain little.
GENERATED_OPTIMIZATION = "-Og"
#: The headers that every generated module includes, which are precompiled.
#: Without the macro, -Og would turn small helpers such as ``Py_DECREF`` into calls.
COMMON_HEADER = """\
#define inline inline __attribute__((always_inline))
#include "__native_hot_path.h"
#include "__native_internal_hot_path.h"
"""


def sources() -> list[str]:
    """Return the paths of the compiled modules, relative to the project root."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    packages = project["tool"]["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]["modules"]
    return [f"mtaq/{package}/{name}.py" for package, names in packages.items() for name in names]


def find_dependencies(directory: Path, modules: Iterable[str]) -> set[Path]:
    """Return the *modules* and every file in *directory* that they import, directly or indirectly."""
    visited: set[Path] = set()
    pending = {directory / module for module in modules}
    while pending:
        file = pending.pop()
        if file in visited or not file.exists():
            continue
        visited.add(file)
        package = ".".join(file.relative_to(directory).parent.parts)
        names = [package]
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.Import):
                names += [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                parent = resolve_name("." * node.level + (node.module or ""), package)
                names += [parent, *(f"{parent}.{alias.name}" for alias in node.names)]
        for path in (directory / name.replace(".", "/") for name in names):
            pending |= {path.with_suffix(".py"), path / "__init__.py", path.parent / "__init__.py"}
    return visited


def fingerprint(directory: Path) -> str:
    """Return a hash of everything that affects the extension modules."""
    tools = [sys.version, package_version("mypy"), os.environ.get("CC"), os.environ.get("CFLAGS"), sources()]
    scripts = [Path(__file__).with_name(name) for name in ("compiling.py", "constructors.py")]
    files = [*scripts, *sorted(find_dependencies(directory, sources()))]
    return hashlib.sha256(b"\0".join([repr(tools).encode(), *(file.read_bytes() for file in files)])).hexdigest()


def compile_if_changed(directory: Path) -> None:
    """Compile the package in *directory*, unless its extension modules are up to date."""
    stamp, current = directory / "fingerprint", fingerprint(directory)
    if stamp.exists() and stamp.read_text() == current:
        return
    stamp.unlink(missing_ok=True)
    for extension in (directory / "mtaq").rglob("*.so"):
        extension.unlink()
    compile_package(directory)
    stamp.write_text(current)


def compile_package(directory: Path) -> None:
    """Compile the package in *directory*, or exit with an error message."""
    from constructors import with_constructors
    from mypyc.build import mypycify

    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC"))
    headers = Path(sysconfig.get_path("include"))
    if shutil.which(compiler[0]) is None or not (headers / "Python.h").exists():
        sys.exit(f"compiling needs {compiler[0]} and {headers}/Python.h; on Debian: apt-get install gcc python3-dev")
    compiler += [*C_FLAGS, f"-I{headers}"]

    with tempfile.TemporaryDirectory(prefix="mtaq-c-") as work, contextlib.chdir(work):
        shutil.copytree(directory / "mtaq", "mtaq")
        for file in map(Path, sources()):
            file.write_text(with_constructors(file.read_text("utf-8")), "utf-8")
        extensions = mypycify([*MYPY_OPTIONS, *sources()], group_name="mtaq.hot_path", multi_file=True)
        build_extensions(compiler, extensions, directory)


def build_extensions(compiler: list[str], extensions: list[Any], directory: Path) -> None:
    """Compile mypyc's output in the working directory on all cores, which setuptools cannot do, into *directory*."""
    compiler = [*compiler, "-Ibuild/mtaq", *(f"-I{path}" for path in extensions[0].include_dirs)]
    custom_flags = shlex.split(os.environ.get("CFLAGS", ""))
    for_runtime = [*compiler, RUNTIME_OPTIMIZATION, *custom_flags]
    for_generated = [*compiler, GENERATED_OPTIMIZATION, *custom_flags]
    Path("common.h").write_text(COMMON_HEADER)
    subprocess.check_call([*for_generated, "-x", "c-header", "common.h", "-o", "common.h.gch"])

    def compile_file(name: str) -> None:
        is_generated = name.startswith(("build/mtaq/", "build/__native_"))
        command = [*for_generated, "-include", "common.h"] if is_generated else for_runtime
        subprocess.check_call([*command, "-c", name, f"-o{name}.o"])

    def link(extension: Any) -> None:
        library = directory / (extension.name.replace(".", "/") + sysconfig.get_config_var("EXT_SUFFIX"))
        subprocess.check_call([*for_runtime, "-shared", *(f"{name}.o" for name in extension.sources), "-o", library])

    files = [name for extension in extensions for name in extension.sources]
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as threads:
        list(threads.map(compile_file, sorted(files, key=os.path.getsize, reverse=True)))
        list(threads.map(link, extensions))


class CompiledWheel(BuildHookInterface[Any]):
    """Adds the extension modules to a wheel. They are built in a copy, so that they never shadow edited sources."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile the package, except for editable installs."""
        self._copy = tempfile.TemporaryDirectory(prefix="mtaq-wheel-")
        if version == "editable":
            return
        directory = Path(self._copy.name)
        shutil.copytree(ROOT / "mtaq", directory / "mtaq")
        subprocess.check_call([sys.executable, __file__, directory])
        build_data["force_include"] |= {str(file): str(file.relative_to(directory)) for file in directory.rglob("*.so")}
        build_data |= {"pure_python": False, "infer_tag": True}

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the copy."""
        self._copy.cleanup()


if __name__ == "__main__":
    compile_if_changed(Path(sys.argv[1]).resolve())
