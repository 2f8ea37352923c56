"""``mtaq token show`` and ``remove`` accept a token's name as well as its ID."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from mtaq.cli.main import main


def test_tokens_are_found_by_name_or_id(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """An unknown name gives exit status 1."""
    options = [f"--data-directory={tmp_path}", f"--run-directory={tmp_path}"]
    options += [f"--rabbitmq-address=embedded://{tmp_path}/queue"]

    def token(*arguments: str) -> int:
        capsys.readouterr()
        return main(["token", *arguments, *options])

    token("make", "ci")
    token("make", "shop", "--json")
    shop_id = json.loads(capsys.readouterr().out)["id"]
    assert token("show", "ci") == 0
    assert token("remove", "ci", shop_id) == 0
    assert token("remove", "ci") == 1
    token("list", "--json")
    assert json.loads(capsys.readouterr().out) == []
