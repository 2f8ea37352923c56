"""``./scripts/quickstart`` as a first-time user sees it."""

from __future__ import annotations

import re
import subprocess
import sys
import urllib.request
from pathlib import Path

from tests.support.instance import ROOT, wait_until

#: Runs the script in a temporary directory, using the current virtual environment.
START = """
import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path

sys.path.insert(0, "scripts/dev")
import bootstrap
bootstrap.ensure_venv = bootstrap.reexec = lambda *_: None
bootstrap.PYTHON = Path(sys.executable)
quickstart = SourceFileLoader("quickstart", "scripts/quickstart").load_module()
quickstart.RUN = Path(sys.argv[1])
sys.argv[1:] = []
quickstart.main()
"""


def test_quickstart_prints_working_console_url(tmp_path: Path) -> None:
    output_path = tmp_path / "said"
    with output_path.open("wb") as output:
        process = subprocess.Popen([sys.executable, "-c", START, str(tmp_path / "run")], cwd=ROOT, stdout=output)
    try:
        url = wait_until(lambda: re.search(r"http://127\.0\.0\.1:\d+", output_path.read_text()), "the address")[0]

        def opens() -> bool:
            try:
                with urllib.request.urlopen(url, timeout=20) as response:
                    return bool(response.status == 200)
            except OSError:
                return False

        wait_until(opens, f"the console at {url}")
    finally:
        process.terminate()
        process.wait()
