"""Start one of mtaq's modules in a child process, which imports nothing from the working directory.

``python -m`` would search that directory first, and ``python -P -m`` would miss a checkout that is not installed. So
the child runs this file, which loads the package that it belongs to.
"""

from __future__ import annotations

import os
import runpy
import sys
from importlib.util import module_from_spec, spec_from_file_location


def build_command(module: str, *arguments: str) -> list[str]:
    """Return the command that takes the place of ``python -m MODULE ARGUMENTS``."""
    return [sys.executable, "-P", __file__, module, *arguments]


def _main() -> None:
    spec = spec_from_file_location("mtaq", os.path.join(os.path.dirname(__file__), "__init__.py"))
    assert spec is not None
    assert spec.loader is not None
    if "mtaq" not in sys.modules:  # sitecustomize may have imported it, as it then did in the parent
        sys.modules["mtaq"] = package = module_from_spec(spec)
        spec.loader.exec_module(package)
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _main()
