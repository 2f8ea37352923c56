"""Child processes import nothing from the working directory, except hooks and what those need."""

from __future__ import annotations

import shutil
import smtplib
import subprocess
import sys

import pytest

from mtaq.admin.alerts.sending import validate_target
from tests.support.instance import ROOT, Relay
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.real_startup

BROKEN = "raise SystemExit(78)\n"
HOOK = """
class Hook:
    def sender(self, sender):
        import mailbox, neighbour
        return mailbox.Maildir and sender.envelope != neighbour.BLOCKED
"""


@pytest.mark.parametrize("hook", ["my_hook", "mailbox"])
def test_workers_load_hooks_from_working_directory_without_shadowing(tmp_path, hook):
    files = dict.fromkeys(("email", "mailbox", "mtaq"), BROKEN) | {hook: HOOK, "neighbour": "BLOCKED = 'b@example.org'"}
    for name, text in files.items():
        (tmp_path / f"{name}.py").write_text(text)
    relay = Relay(tmp_path, f"embedded://{tmp_path}/queue", command="receive", smtp_hook=f"python://{hook}:Hook")
    relay.cwd, relay.python = tmp_path, [sys.executable, "-P"]  # like the mtaq command
    try:
        relay.start()
        relay.wait_ready()
        with smtplib.SMTP("127.0.0.1", relay.port, "client.test", MAX_WAIT_S) as client:
            client.ehlo()
            assert [client.mail(sender)[0] // 100 for sender in ("b@example.org", "a@example.org")] == [5, 2]
    finally:
        relay.cleanup()


async def test_apprise_ignores_working_directory(tmp_path, monkeypatch):
    (tmp_path / "json.py").write_text(BROKEN)
    monkeypatch.chdir(tmp_path)
    assert await validate_target("json://127.0.0.1/") == ""


@pytest.mark.plain
def test_child_of_uninstalled_checkout_runs_the_same_code(tmp_path):
    (package := tmp_path / "mtaq").mkdir()
    shutil.copy(ROOT / "mtaq" / "launcher.py", package)
    (package / "__init__.py").touch()
    (package / "child.py").write_text("import email, sys; print(*sys.argv)")
    (tmp_path / "email.py").write_text(BROKEN)
    parent = "import subprocess, mtaq.launcher; subprocess.run(mtaq.launcher.build_command('mtaq.child', 'x'))"
    assert subprocess.check_output([sys.executable, "-c", parent], cwd=tmp_path, text=True) == f"{package}/child.py x\n"
