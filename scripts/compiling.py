"""Compiles the modules that every message runs through, with mypyc: ``python scripts/compiling.py FOLDER``.

FOLDER has a copy of the package, in which an extension is put beside each of these modules; Python prefers it.
``pyproject.toml`` names the modules, and has this file as the hook of compiled wheels. docs/develop/compiled.md says
what their code must keep to.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

ROOT = Path(__file__).resolve().parents[1]

#: Libraries count as untyped: the result depends neither on which of them are installed, nor on their annotations.
MYPY_OPTIONS = (
    "--no-site-packages",
    "--ignore-missing-imports",
    "--follow-imports=silent",
    "--warn-unreachable",
    "--config-file=",
)
#: Of Python's own flags those that its headers count on; calls within the library go straight to their function.
C_FLAGS = ("-O2", "-DNDEBUG", "-fwrapv", "-fPIC", "-fvisibility=hidden", "-fstack-protector-strong", "-fno-plt", "-w")


def sources() -> list[str]:
    """Return the files that are compiled, from the project's root."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    packages = project["tool"]["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]["modules"]
    return [f"mtaq/{package}/{name}.py" for package, names in packages.items() for name in names]


def compile_package(folder: Path) -> None:
    """Compile the package in *folder*; ends the program with the reason when that cannot be done."""
    from constructors import with_constructors
    from mypyc.build import mypycify

    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC"))
    headers = Path(sysconfig.get_path("include"))
    if shutil.which(compiler[0]) is None or not (headers / "Python.h").exists():
        sys.exit(f"compiling needs {compiler[0]} and {headers}/Python.h; on Debian: apt-get install gcc python3-dev")
    compiler += [*C_FLAGS, f"-I{headers}", *shlex.split(os.environ.get("CFLAGS", ""))]

    with tempfile.TemporaryDirectory(prefix="mtaq-c-") as work, contextlib.chdir(work):
        shutil.copytree(folder / "mtaq", "mtaq")
        for file in map(Path, sources()):
            file.write_text(with_constructors(file.read_text("utf-8")), "utf-8")
        extensions = mypycify([*MYPY_OPTIONS, *sources()], group_name="mtaq.hot_path", multi_file=True)
        # Not by setuptools, which takes the files of one extension one after the other.
        commands = [
            [*compiler, "-Ibuild/mtaq", *(f"-I{each}" for each in extension.include_dirs), "-c", name, f"-o{name}.o"]
            for extension in extensions
            for name in extension.sources
        ]
        with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as threads:
            list(threads.map(subprocess.check_call, commands))
        for extension in extensions:
            library = folder / (extension.name.replace(".", "/") + sysconfig.get_config_var("EXT_SUFFIX"))
            subprocess.check_call([*compiler, "-shared", *(f"{name}.o" for name in extension.sources), "-o", library])


class CompiledWheel(BuildHookInterface[Any]):
    """Adds the extensions to a wheel. They are made in a copy: in the source tree they would hide later edits."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile, unless the installation is an editable one."""
        self._copy = tempfile.TemporaryDirectory(prefix="mtaq-wheel-")
        if version == "editable":
            return
        folder = Path(self._copy.name)
        shutil.copytree(ROOT / "mtaq", folder / "mtaq")
        subprocess.check_call([sys.executable, __file__, folder])
        build_data["force_include"] |= {str(file): str(file.relative_to(folder)) for file in folder.rglob("*.so")}
        build_data |= {"pure_python": False, "infer_tag": True}

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the copy."""
        self._copy.cleanup()


if __name__ == "__main__":
    compile_package(Path(sys.argv[1]).resolve())
