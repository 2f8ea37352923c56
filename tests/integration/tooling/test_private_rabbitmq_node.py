"""The test suite cleans up private RabbitMQ nodes that a killed run left behind."""

from __future__ import annotations

import fcntl
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.instance import wait_until
from tests.support.rabbitmq import PACKAGE, TEMPORARY, RabbitNode, is_installed, remove_leftovers

pytestmark = [
    pytest.mark.rabbitmq,
    pytest.mark.skipif(not is_installed(), reason=f"install {PACKAGE} (Debian package) to run this"),
]


def processes_of(directory: Path) -> list[str]:
    found = []
    for entry in Path("/proc").iterdir():
        try:
            if f"HOME={directory}\0".encode() in (entry / "environ").read_bytes():
                found.append(entry.name)
        except OSError:
            continue
    return found


def test_cleanup_stops_orphaned_rabbitmq_test_node_but_not_nodes_in_use(rabbitmq: RabbitNode, tmp_path: Path) -> None:
    """SIGKILL on a test run leaves Erlang and its port mapper running."""
    command = [sys.executable, "-m", "tests.support.rabbitmq", "start", "--dir", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as killed:
        assert killed.stdout is not None
        assert killed.stdout.readline().startswith("amqp://")
        remove_leftovers()
        assert processes_of(tmp_path), "a node must keep running while its owner does"
        killed.kill()
    assert processes_of(tmp_path)
    remove_leftovers()
    wait_until(lambda: not processes_of(tmp_path), "the orphaned node to exit")
    assert processes_of(rabbitmq.directory)


def test_cleanup_removes_only_unlocked_rabbitmq_test_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A cluster's directory is kept as long as any of its nodes is in use."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    for name in ("left/1", "left/2", "used/1", "used/2", "new"):
        (tmp_path / f"{TEMPORARY}{name}").mkdir(parents=True)
    for name in ("left/1", "left/2", "used/1"):
        (tmp_path / f"{TEMPORARY}{name}" / "in-use").touch()
    with (tmp_path / f"{TEMPORARY}used" / "2" / "in-use").open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        remove_leftovers()
    assert sorted(path.name for path in tmp_path.iterdir()) == [f"{TEMPORARY}new", f"{TEMPORARY}used"]
