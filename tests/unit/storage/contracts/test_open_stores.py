"""``open_stores`` is the only place that chooses between a single host and a cluster."""

from __future__ import annotations

import ast
import re
import subprocess
import sys

import pytest

from mtaq.deliver.scheduler.cluster_limiter import ClusterConnectionLimiter, ClusterPathLimiter
from mtaq.storage import stores
from mtaq.storage.api_requests.shared import SharedRequestStore
from mtaq.storage.delivery_stores import LocalDeliveryStores, SharedDeliveryStores
from mtaq.storage.history.shared import HistorySharing
from mtaq.storage.idempotency.shared import SharedIdempotencyKeys
from mtaq.storage.journal.shared import SharedJournal
from mtaq.storage.limit_shares.store import ClusterUsage
from mtaq.storage.logins.shared import SharedLoginFailures
from mtaq.storage.postgresql.database import SharedDatabase
from mtaq.storage.quotas.shared import SharedQuotaStore
from tests.support.sources import SOURCES, parse_file

#: The classes that exist for one of the two cases only.
IMPLEMENTATIONS = [
    stores.SharedStores, SharedDatabase, LocalDeliveryStores, SharedDeliveryStores, SharedJournal,
    SharedIdempotencyKeys, SharedQuotaStore, SharedLoginFailures, SharedRequestStore, HistorySharing,
    ClusterUsage, ClusterPathLimiter, ClusterConnectionLimiter,
]  # fmt: skip

OPEN_ALL_STORES = """
import asyncio, pathlib, sys
from tests.unit.storage.contracts.conftest import Process

async def main(directory):
    process = Process(directory, f"sqlite://{directory}/mtaq.db")
    async with process.stack:
        await process.start_delivery()
        process.stores.open_quotas()
        process.stores.open_api_requests()
        process.stores.open_login_failures("smtp", window_s=60)
        process.stores.open_history_exchange(process.events)
        process.stores.start()

asyncio.run(main(pathlib.Path(sys.argv[1])))
assert "psycopg" not in sys.modules
"""


def list_nodes(pattern: str) -> list[tuple[str, ast.AST]]:
    """Return the nodes of the source files that contain a match of *pattern*, each with its file's name."""
    paths = [path for path in SOURCES if re.search(pattern, path.read_text())]
    return [(path.name, node) for path in paths for node in ast.walk(parse_file(path))]


def name_of(node: ast.AST) -> str:
    return getattr(node, "id", "") or getattr(node, "attr", "")


def test_stores_are_constructed_in_one_place_and_never_told_apart():
    names = {implementation.__name__ for implementation in IMPLEMENTATIONS}
    calls = [(file, node) for file, node in list_nodes("|".join(names)) if isinstance(node, ast.Call)]
    constructions = [(name_of(call.func), file) for file, call in calls if name_of(call.func) in names]
    assert sorted(name for name, _ in constructions) == sorted(names)
    assert ("SharedDatabase", "stores.py") in constructions
    type_checks = [(file, call) for file, call in calls if name_of(call.func) in ("isinstance", "issubclass")]
    assert [file for file, call in type_checks if names & set(map(name_of, ast.walk(call.args[1])))] == []


def test_only_the_settings_inspect_the_database_address():
    attributes = [(file, node) for file, node in list_nodes("database_address") if isinstance(node, ast.Attribute)]
    assert [file for file, node in attributes if name_of(node.value) == "database_address"] == ["settings.py"]


def test_only_cluster_features_ask_whether_there_is_a_cluster():
    """They are the console's host list, the relay of live statistics, and the instance ID that peers compare."""
    files = {file for file, node in list_nodes("is_cluster") if name_of(node) == "is_cluster"}
    assert files == {"stores.py", "setup.py", "snapshot.py", "main.py", "worker.py"}


@pytest.mark.slow
def test_single_host_does_not_import_the_postgresql_driver(tmp_path, pytestconfig):
    subprocess.run([sys.executable, "-c", OPEN_ALL_STORES, tmp_path], cwd=pytestconfig.rootpath, check=True)
