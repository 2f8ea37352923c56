"""``mtaq render`` tells lost content from an unavailable message store by its exit status."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

import pytest

from mtaq.cli.main import main
from mtaq.model.stored_key import StoredKey
from mtaq.runtime import exits
from mtaq.storage.content.directory import DirectoryBackend, prepare_directory

HEADER, BODY = b"Subject: x\r\n\r\n", b"hello\r\n"
KEY = StoredKey("ab" * 16, 1, len(HEADER), len(HEADER + BODY), hashlib.sha256(HEADER + BODY).hexdigest())


@pytest.mark.parametrize(
    ("is_mounted", "stored", "status"),
    [
        pytest.param(True, HEADER + BODY, exits.OK, id="intact"),
        pytest.param(True, None, exits.DATA, id="missing"),
        pytest.param(True, HEADER + BODY.upper(), exits.DATA, id="corrupt"),
        pytest.param(False, None, exits.UNAVAILABLE, id="not mounted"),
    ],
)
def test_exit_status_for_stored_content(
    tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes], is_mounted: bool, stored: bytes | None, status: int
) -> None:
    store, file = tmp_path / "store", tmp_path / "message.json"
    if is_mounted:
        prepare_directory(store, tmp_path / "record")
    if stored is not None:
        upload = DirectoryBackend(str(store), 0).begin_upload(KEY.name, is_new=True)
        upload.write(stored)
        upload.commit()
    file.write_text(json.dumps({"envelope": "a@example.org", "recipient": "b@example.org", "key": str(KEY)}))
    assert main(["render", str(file), f"--storage-address=dir://{store}?depth=0"]) == status
    output = capfdbinary.readouterr()
    assert (output.out, bool(output.err)) == ((HEADER + BODY, False) if status == exits.OK else (b"", True))
