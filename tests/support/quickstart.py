"""Runs ``./scripts/quickstart`` without touching the checkout or its virtual environment."""

from __future__ import annotations

import sys
from pathlib import Path

_START = """
import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path

sys.path.insert(0, "scripts/dev")
import bootstrap
bootstrap.ensure_venv = bootstrap.reexec = lambda *_: None
bootstrap.PYTHON = Path(sys.executable)
quickstart = SourceFileLoader("quickstart", "scripts/quickstart").load_module()
quickstart.RUN_DIRECTORY = Path(sys.argv[1])
del sys.argv[1]
sys.exit(quickstart.main())
"""


def quickstart_command(run_directory: Path) -> list[str]:
    """Return a command, to be run in the repository's root, that uses *run_directory* and the current Python."""
    return [sys.executable, "-c", _START, str(run_directory)]
