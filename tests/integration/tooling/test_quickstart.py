"""``./scripts/quickstart`` as somebody sees it who tries mtaq for the first time."""

from __future__ import annotations

import re
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from tests.support.instance import ROOT, wait_until

pytestmark = pytest.mark.extended

#: The script in a folder of its own, with the packages that are there.
START = """
import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path

sys.path.insert(0, "scripts")
import bootstrap
bootstrap.ensure_venv = bootstrap.reexec = lambda *_: None
bootstrap.PYTHON = Path(sys.executable)
quickstart = SourceFileLoader("quickstart", "scripts/quickstart").load_module()
quickstart.RUN = Path(sys.argv[1])
sys.argv[1:] = []
quickstart.main()
"""


def test_it_prints_where_the_console_is(tmp_path: Path) -> None:
    """The address that is printed opens the web console."""
    said = tmp_path / "said"
    with said.open("wb") as output:
        process = subprocess.Popen([sys.executable, "-c", START, str(tmp_path / "run")], cwd=ROOT, stdout=output)
    try:
        url = wait_until(lambda: re.search(r"http://127\.0\.0\.1:\d+", said.read_text()), "the address")[0]

        def opens() -> bool:
            try:
                with urllib.request.urlopen(url, timeout=20) as answer:
                    return bool(answer.status == 200)
            except OSError:
                return False

        wait_until(opens, f"the console at {url}")
    finally:
        process.terminate()
        process.wait()
