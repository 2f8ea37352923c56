"""How the runtime state's database is opened."""

from __future__ import annotations

from pathlib import Path

from mtaq.state.engine import create_sqlite_file, open_engine


def test_a_change_survives_a_loss_of_power(tmp_path: Path) -> None:
    """A commit waits until the folder is synced, too: a journal that comes back would undo it."""
    create_sqlite_file(tmp_path / "state.db")
    engine = open_engine(f"sqlite://{tmp_path}/state.db")
    with engine.connect() as connection:
        found = [connection.exec_driver_sql(f"PRAGMA {name}").scalar() for name in ("journal_mode", "synchronous")]
    engine.dispose()
    assert found == ["delete", 3]
