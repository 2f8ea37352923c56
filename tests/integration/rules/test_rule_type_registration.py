"""Declaring a ``RuleType`` is enough to get its CLI command, storage and lookups."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from mtaq.cli.commands import COMMANDS, CliCommand
from mtaq.cli.main import main
from mtaq.cli.rules import command as entries
from mtaq.model.times import utc_now
from mtaq.rules.database import Database
from mtaq.rules.rule import RULE_TYPES, Rule, RuleType, cli_field, hash_rule_id, nested_field
from mtaq.rules.rule_set import LiveRules, build_live_rules
from mtaq.rules.scopes import DeliveryPath, Scope, ScopeTable
from mtaq.rules.values import parse_count
from mtaq.runtime import exits


@dataclass(frozen=True, slots=True, kw_only=True)
class Nap(Rule):
    """An example rule: the pause between two messages to one destination."""

    scope: Scope = nested_field(Scope)
    seconds: int = cli_field("--seconds", "N", parse_count, "how long", required=True)

    def _validate(self) -> None:
        if self.seconds == 0:
            raise ValueError("no rest; expected at least 1")

    def _compute_id(self) -> str:
        return hash_rule_id("nap", self.scope)


def nap_s(rules: LiveRules, path: DeliveryPath) -> int:
    """Return the pause that applies to a delivery path."""
    return next((nap.seconds for nap in rules.find_matching("naps", path)), 0) if "naps" in rules.tables else 0


@pytest.fixture
def naps(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Register the rule type, as its module would on import."""
    RuleType(
        name="naps",
        rule_class=Nap,
        table=ScopeTable,
        command="nap",
        add_help="rest between messages",
        singular_name="nap",
        empty_text="no naps",
        row=lambda nap: {**nap.scope.row(), "seconds": str(nap.seconds)},
    )
    monkeypatch.setitem(COMMANDS, "nap", CliCommand(entries.__name__, "rest between messages"))
    yield
    del RULE_TYPES["naps"]


@pytest.mark.usefixtures("naps")
def test_new_rule_type_can_be_added_listed_matched_and_removed(tmp_path, capsys):
    settings = [f"--database-address=sqlite://{tmp_path}/state.db", f"--rabbitmq-address=embedded://{tmp_path}/queue"]
    if os.geteuid() == 0:
        settings.append(f"--data-directory={tmp_path}")

    def mtaq(*arguments: str) -> tuple[int, str]:
        return main([*arguments, *settings]), capsys.readouterr().out

    assert mtaq("nap", "add", "--seconds", "0")[0] == exits.USAGE
    status, out = mtaq("nap", "add", "--domain", "Example.com", "--seconds", "5", "--for", "1h", "--json")
    added = json.loads(out)
    assert (status, added["scope"]["domain"], added["seconds"]) == (exits.OK, "example.com", 5)
    assert json.loads(mtaq("nap", "list", "--json")[1]) == [added]
    database = Database(f"sqlite://{tmp_path}/state.db")
    live = build_live_rules({"naps": database.list_rules("naps")}, utc_now)
    database.close()
    assert [nap_s(live, DeliveryPath(domain)) for domain in ("example.com", "example.org")] == [5, 0]
    assert mtaq("nap", "remove", added["id"]) == (exits.OK, f"removed {added['id']}\n")
