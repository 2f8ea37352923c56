"""Users copy the examples, so the imports in those of every release must keep working."""

from __future__ import annotations

import ast
import importlib
import subprocess

import pytest

from tests.support.instance import RELEASES, ROOT

pytestmark = pytest.mark.compiled


def git(*arguments):
    done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True)
    if done.returncode:
        pytest.skip("needs the git history")
    return done.stdout


@pytest.mark.peers("git")
@pytest.mark.parametrize("release", RELEASES)
def test_imports_in_released_examples_still_work(release):
    paths = git("ls-tree", "-r", "--name-only", release, "mtaq/examples", "scripts/hooks", "docker").split()
    imports = {
        ast.unparse(node)
        for path in paths
        if path.endswith(".py")
        for node in ast.walk(ast.parse(git("show", f"{release}:{path}")))
        if isinstance(node, ast.ImportFrom) and node.module.startswith("mtaq.")
    }
    assert imports
    for statement in imports:
        exec(statement, {})


def test_former_module_shares_the_classes_of_the_current_one():
    current = importlib.import_module("mtaq.protocols.mime.body")
    assert importlib.import_module("mtaq.mime.describe").Attachment is current.Attachment


@pytest.mark.parametrize("name", ["mtaq.mime.missing", "mtaq.missing"])
def test_other_missing_modules_raise_the_usual_error(name):
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(name)
