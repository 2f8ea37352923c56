"""Opening the rule database."""

from __future__ import annotations

from pathlib import Path

from mtaq.rules.engine import create_sqlite_file, open_engine


def test_sqlite_uses_extra_synchronous_mode(tmp_path: Path) -> None:
    """Commits must sync the directory, or a power loss could restore the journal and undo them."""
    create_sqlite_file(tmp_path / "state.db")
    engine = open_engine(f"sqlite://{tmp_path}/state.db")
    with engine.connect() as connection:
        found = [connection.exec_driver_sql(f"PRAGMA {name}").scalar() for name in ("journal_mode", "synchronous")]
    engine.dispose()
    assert found == ["delete", 3]
