"""The SMTP dialogs in ``dialogs/``, run against the session object."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from mtaq.protocols.smtp import codes, server_session
from tests.support.dialog import SessionTransport, read_dialog, run_dialog

pytestmark = pytest.mark.compiled

SMTP = Path(server_session.__file__).parent
FILES = sorted((Path(__file__).parent / "dialogs").glob("*.txt"))
DIALOGS = [path for path in FILES if read_dialog(path).only != "direct"]


@pytest.mark.parametrize("path", DIALOGS, ids=lambda path: path.stem)
@pytest.mark.parametrize("block_bytes", [0, 1, 7])
async def test_scripted_smtp_session_gets_expected_replies_however_input_is_split(path: Path, block_bytes: int) -> None:
    dialog = read_dialog(path)
    await run_dialog(path, SessionTransport(dialog.options, block_bytes=block_bytes, secure=dialog.tls == "always"))


async def test_scripted_smtp_sessions_cover_every_command_and_predefined_reply() -> None:
    replies_seen, commands_seen = b"", set()
    for path in DIALOGS:
        dialog = read_dialog(path)
        transport = SessionTransport(dialog.options, secure=dialog.tls == "always")
        await run_dialog(path, transport)
        replies_seen += transport.said
        commands_seen |= {step.text.partition(" ")[0].upper().encode() for step in dialog.steps if step.kind == "C:"}
    names = ("server_session", "server_auth", "data", "sasl", "extensions")
    sources = "".join((SMTP / f"{name}.py").read_text() for name in names)
    wanted = set(re.findall(r"\bcodes\.([A-Z][A-Z_0-9]+)", sources))
    assert len(wanted) > 40
    assert [name for name in sorted(wanted) if getattr(codes, name).wire not in replies_seen] == []
    assert server_session._COMMANDS.keys() - commands_seen == set()


async def test_smtp_script_runner_reports_line_of_wrong_reply(tmp_path: Path) -> None:
    path = tmp_path / "wrong.txt"
    path.write_text("S: 220 *\nC: NOOP\nS: 550 *\n")
    with pytest.raises(AssertionError, match=r"wrong\.txt:3: expected 550"):
        await run_dialog(path, SessionTransport(read_dialog(path).options))


async def test_smtp_script_runner_fails_if_expected_close_does_not_happen(tmp_path: Path) -> None:
    path = tmp_path / "open.txt"
    path.write_text("S: 220 *\nS: <closed>\n")
    with pytest.raises(AssertionError):
        await run_dialog(path, SessionTransport(read_dialog(path).options))
