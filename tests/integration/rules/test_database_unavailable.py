"""A relay that starts while its database is down blames the database, not the broker."""

from __future__ import annotations

import json
from pathlib import Path

from mtaq.runtime import exits
from tests.support.cli import run_cli
from tests.support.instance import Relay, wait_until
from tests.support.ports import free_port


def test_health_and_status_report_database_outage_not_broker_outage(tmp_path: Path) -> None:
    database = f"postgresql://mtaq@127.0.0.1:{free_port()}/mtaq"
    relay = Relay(tmp_path, f"embedded://{tmp_path}/queue", smtp_threads=1, database_address=database)
    config = ("--config", str(relay.configuration))

    def worker_states() -> set[str]:
        return {row["broker"] for row in json.loads(run_cli("health", *config).stdout or "{}").get("workers", [])}

    try:
        relay.start()
        wait_until(lambda: worker_states() == {"waiting-for-database"}, "the workers to wait for the database")
        problems = json.loads(run_cli("status", "--json", *config).stdout)["problems"]
        rules = {problem["rule"] for problem in problems}
        assert "away state.lost" in rules
        assert "away broker" not in rules
        assert run_cli("status", *config).returncode == exits.UNAVAILABLE
    finally:
        relay.cleanup()
