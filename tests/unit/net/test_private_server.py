"""Unix socket servers."""

import os
from pathlib import Path

import pytest

from mtaq.runtime.ipc.control_socket import start_private_server


async def test_closing_unix_server_logs_no_socket_removal_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """On Python 3.13 and newer, asyncio would log that it cannot remove the socket."""

    async def serve(reader, writer) -> None:
        writer.close()

    server = await start_private_server(serve, tmp_path / "socket", limit=100)
    assert (tmp_path / "socket").stat().st_mode & 0o777 == 0o600
    with open(os.devnull):  # reuses the descriptor number in the short path
        server.close()
    assert not caplog.records
