"""The README's example script works as written."""

from __future__ import annotations

from pathlib import Path

from tests.support.cli import run_cli
from tests.support.guide import blocks
from tests.support.instance import ROOT


def test_readme_script_rejects_executables_and_edits_other_mail(tmp_path: Path) -> None:
    [source] = blocks((ROOT / "README.md").read_text("utf-8"), "python")
    (tmp_path / "consumer.py").write_text(source)

    def try_script(header: str) -> str:
        (tmp_path / "mail.eml").write_text(f"From: ada@example.org\nTo: grace@example.com\n{header}\n\nHello\n")
        result = run_cli("script", str(tmp_path / "consumer.py"), "--try", str(tmp_path / "mail.eml"))
        assert result.returncode == 0, result.stderr
        return result.stdout

    output = try_script("Subject: Lunch")
    assert output.startswith("grace@example.com: deliver")
    assert "Subject: [EXTERNAL] Lunch" in output
    assert "Sent by Example Ltd" in output
    assert try_script("Content-Disposition: attachment; filename=a.exe").startswith("grace@example.com: reject")
