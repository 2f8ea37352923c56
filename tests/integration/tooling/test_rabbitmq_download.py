"""The test suite's download of a newer RabbitMQ fails cleanly."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support import rabbitmq_server as servers

pytestmark = pytest.mark.peers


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
def test_failed_rabbitmq_download_raises_one_line_error_and_leaves_no_files(
    variable: tuple[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(servers, "DIRECTORY", tmp_path / "rabbitmq-newer")
    monkeypatch.setenv(*variable)
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:9/")
    (tmp_path / "rabbitmq-newer.left").mkdir()  # left behind by a killed run
    with pytest.raises(servers.CannotInstall) as caught:
        servers.install()
    assert "\n" not in str(caught.value)
    assert servers.newer() is None
    assert not list(tmp_path.iterdir())
