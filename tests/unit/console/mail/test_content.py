"""The content download tells lost content from an unavailable message store by its HTTP status."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from starlette.testclient import TestClient

from mtaq.config import load
from mtaq.console.app import create_app
from mtaq.console.console import Console
from mtaq.storage.content.directory import prepare_directory
from tests.unit.receive.fakes import event_log

CONTENT = b"Subject: x\r\n\r\nhello\r\n"
ENVELOPE = {"envelope": "a@example.org", "recipient": "b@example.org"}
ATTACHMENT = {"subject": "x", "text": "attached", "attachments": [{"key": "mail.eml", "name": "mail.txt"}]}


@pytest.fixture
def client(tmp_path: Path) -> Iterator[TestClient]:
    """Return a client of a console whose message store is not mounted yet."""
    overrides = [f"--{name}-directory={tmp_path}" for name in ("data", "run")]
    overrides += [f"--rabbitmq-address=embedded://{tmp_path}/queue", f"--storage-address=dir://{tmp_path}/store"]
    events, _ = event_log()
    console = Console(load(path=None, environ={}, overrides=overrides), events)
    with TestClient(create_app(console, events), base_url="http://localhost") as opened:
        yield opened


def test_status_for_stored_content(client: TestClient, tmp_path: Path) -> None:
    def download() -> list[int]:
        contents = ({"key": "mail.eml"}, {"mime": ATTACHMENT})
        return [client.post("/api/v1/content", json=ENVELOPE | content).status_code for content in contents]

    assert download() == [503, 503]
    prepare_directory(tmp_path / "store", tmp_path / "record")
    assert download() == [410, 410]
    (tmp_path / "store" / "mail.eml").write_bytes(CONTENT)
    assert download() == [200, 200]
    assert client.post("/api/v1/content", json=ENVELOPE | {"key": "mail.eml"}).content == CONTENT
