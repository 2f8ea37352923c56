"""The version, the workflows and the third-party licences agree with the rest of the repository."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tomllib

import licenses
import pytest
import yaml

from mtaq.version import __version__
from tests.support.instance import ROOT

WORKFLOWS = {path.name: yaml.safe_load(path.read_text()) for path in (ROOT / ".github" / "workflows").glob("*.yml")}


def test_newest_release_in_changelog_is_the_current_version():
    assert re.findall(r"^## (\d\S*)", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)[0] == __version__


@pytest.mark.parametrize("name", ["test.yml", "release.yml"])
def test_workflow_only_runs_our_scripts_with_read_access(name):
    workflow = WORKFLOWS[name]
    assert workflow["permissions"] == {"contents": "read"}
    steps = [step for job in workflow["jobs"].values() for step in job.get("steps", ())]
    commands = [step["run"] for step in steps if "run" in step]
    assert commands
    for command in commands:
        assert os.access(ROOT / command.split()[0], os.X_OK), command
        assert "${{" not in command  # GitHub would paste a tag's name into the shell script


def test_workflow_tests_the_oldest_and_newest_supported_python():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    versions = re.findall(r"Python :: (3\.\d+)", " ".join(project["classifiers"]))
    assert WORKFLOWS["test.yml"]["jobs"]["python"]["strategy"]["matrix"]["python"] == [versions[0], versions[-1]]
    assert project["requires-python"] == f">={versions[0]}"


@pytest.mark.peers("git")
@pytest.mark.parametrize(
    ("tag", "change", "error"),
    [
        ("v1.2.4", "true", "version.py"),
        ("1.2.3", "true", "version.py"),
        ("v1.2.3", "echo >>CHANGELOG.md", "commit your changes"),
        ("v1.2.3", "echo '## Unreleased' >CHANGELOG.md; git commit -qam next", "CHANGELOG.md"),
        ("v1.2.3", "git tag v1.2.3; git commit -q --allow-empty -m next", "another commit"),
    ],
)
def test_release_script_rejects_inconsistent_release(tmp_path, tag, change, error):
    (tmp_path / "scripts/dev").mkdir(parents=True)
    shutil.copy(ROOT / "scripts/dev/release", tmp_path / "scripts/dev")
    script = f"""
        git init -q; git config user.name Test; git config user.email test@example.org
        mkdir mtaq; echo '__version__ = "1.2.3"' >mtaq/version.py; echo '## 1.2.3 (2026-03-01)' >CHANGELOG.md
        git add .; git commit -qm release; {change}
        scripts/dev/release wheel {tag}
    """
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}
    result = subprocess.run(["sh", "-ec", script], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert (result.returncode, error in result.stderr) == (1, True), result.stderr
    assert not (tmp_path / "dist").exists()


def test_image_gets_a_licence_text_for_every_locked_package(tmp_path):
    licenses.copy_texts(tmp_path)
    assert {path.parent.name for path in tmp_path.glob("*/*") if path.stat().st_size} == {"mtaq", *licenses.read_lock()}
    assert "LESSER GENERAL PUBLIC LICENSE" in (tmp_path / "tnefparse" / "LICENSE").read_text()


def test_every_copyleft_package_is_disclosed():
    disclosure = licenses.PAGE.read_text("utf-8").partition("## Bundled code")[0]
    copyleft = [name for name in licenses.read_lock() if re.search("GPL|MPL|EPL|CDDL", licenses.find_license(name))]
    assert "tnefparse" in copyleft
    for name in copyleft:
        assert name in disclosure
        assert not re.search(r"\bA?GPL", licenses.find_license(name)), name
