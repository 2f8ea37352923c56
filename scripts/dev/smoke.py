"""Create an environment for ``./scripts/test --smoke``: ``python scripts/dev/smoke.py newest|oldest``.

It ignores the lock files and installs the newest or oldest direct dependencies that pyproject.toml allows.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tomllib
import venv
from pathlib import Path

from bootstrap import ROOT, VENV

#: A quick selection that uses the main dependencies.
TESTS = (
    "tests/integration/runtime/test_end_to_end.py",
    "tests/integration/console/test_console.py",
    "tests/integration/mailauth/test_check_domain.py",
    "tests/integration/mailauth/test_signing.py",
    "tests/integration/store/test_store.py",
    "tests/integration/telemetry/test_opentelemetry.py",
    "tests/unit/protocols/mime",
    "tests/unit/net",
)
TEST_TOOLS = (
    "authres", "dkimpy", "hypothesis", "jsonschema", "pynacl", "pytest", "pytest-asyncio", "pytest-timeout",
    "pytest-xdist", "trustme",
)  # fmt: skip


def find_newest_python() -> str:
    """Return the newest working ``python3.N`` on PATH, or this interpreter if there is no newer one."""
    for minor in range(30, sys.version_info.minor, -1):
        python = shutil.which(f"python3.{minor}")
        if python and subprocess.run([python, "--version"], capture_output=True).returncode == 0:
            return python
    print("There is no newer Python on PATH; name one with --smoke PYTHON.", file=sys.stderr)
    return sys.executable


def venv_python(name: str) -> Path:
    """Return the interpreter of the environment called *name*."""
    return VENV / f"smoke-{name}" / "bin" / "python"


def main(name: str) -> int:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    requirements = project["dependencies"]
    for extra, packages in project["optional-dependencies"].items():
        if extra != "dev":
            requirements += packages
    if name == "oldest":
        requirements = [requirement.replace(">=", "==", 1) for requirement in requirements]
    python = venv_python(name)
    venv.create(python.parents[1], clear=True, symlinks=True, with_pip=True)
    pip = [str(python), "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile"]
    return subprocess.run([*pip, *requirements, *TEST_TOOLS, "--editable", str(ROOT)]).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
