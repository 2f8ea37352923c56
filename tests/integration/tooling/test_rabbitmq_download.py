"""A second RabbitMQ that cannot be had is one line, and nothing is left of the attempt."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support import rabbitmq_server as servers

pytestmark = [pytest.mark.slow, pytest.mark.peers]


@pytest.mark.parametrize(
    "variable",
    [
        pytest.param(("PATH", "/nonexistent"), id="no Debian"),
        pytest.param(
            ("http_proxy", "http://127.0.0.1:9/"),
            id="no network",
            marks=pytest.mark.skipif(shutil.which("apt-get") is None, reason="needs apt-get"),
        ),
    ],
)
def test_the_reason_is_a_line(variable: tuple[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither half a download nor an exception of another kind stops the run."""
    monkeypatch.setattr(servers, "DIRECTORY", tmp_path / "rabbitmq-newer")
    monkeypatch.setenv(*variable)
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:9/")
    (tmp_path / "rabbitmq-newer.left").mkdir()  # of a run that was killed
    with pytest.raises(servers.CannotInstall) as caught:
        servers.install()
    assert "\n" not in str(caught.value)
    assert servers.newer() is None
    assert not list(tmp_path.iterdir())
