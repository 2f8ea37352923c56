"""Rejecting message content before or during its transfer."""

from __future__ import annotations

import pytest

from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.server_events import Mail, MessageComplete
from mtaq.protocols.smtp.server_session import ServerSession
from tests.support.dialog import DEFAULT_OPTIONS, decide

pytestmark = pytest.mark.compiled

ENVELOPE = b"EHLO c.test\r\nMAIL FROM:<a@b.test>\r\nRCPT TO:<c@d.test>\r\n"


def play(session: ServerSession, stream: bytes, *, refuse: bool = False) -> list[bytes]:
    """Feed a stream and return each reply's codes. With *refuse*, reject the content in advance."""
    session.receive_data(stream)
    while (event := session.next_event()) is not None:
        session.answer(decide(event))
        if refuse and isinstance(event, Mail) and session.transaction is not None:
            session.transaction.rejection = codes.PROBES_ONLY
    return [line[:9] for line in session.data_to_send().splitlines() if line[3:4] == b" "]


def held(session: ServerSession) -> int:
    """Return the number of content bytes that the session buffers."""
    return 0 if session.content is None else session.content.size_bytes


def start_session(stream: bytes = b"", *, refuse: bool = False) -> ServerSession:
    session = ServerSession(DEFAULT_OPTIONS)
    session.greet()
    play(session, stream, refuse=refuse)
    return session


@pytest.mark.parametrize("command", [b"DATA\r\n", b"BDAT 5\r\nhello", b"BDAT 5 LAST\r\nhello"])
def test_rejection_before_message_content_ends_smtp_transaction(command: bytes) -> None:
    session = start_session(ENVELOPE, refuse=True)
    assert play(session, command + b"NOOP\r\n") == [b"554 5.7.1", b"250 2.0.0"]
    assert session.transaction is None
    assert play(session, ENVELOPE[13:] + b"DATA\r\n.\r\n")[-1] == b"250 2.6.0"


def test_data_discarded_for_lack_of_memory_gets_452_at_final_dot() -> None:
    session = start_session(ENVELOPE + b"DATA\r\n" + b"x" * 1000)
    assert held(session) == 1000
    session.abandon_content(codes.NO_MEMORY)
    assert held(session) == 0
    for _ in range(3):
        assert play(session, b"\r\n.y" * 250) == []
        assert (held(session), session.state) == (0, "content")
    assert play(session, b"\r\n.\r\nNOOP\r\n") == [b"452 4.3.1", b"250 2.0.0"]
    assert session.transaction is None


def test_bdat_chunk_discarded_for_lack_of_memory_gets_452_at_its_end() -> None:
    session = start_session(ENVELOPE + b"BDAT 10\r\nhello")
    assert held(session) == 5
    session.abandon_content(codes.NO_MEMORY)
    assert held(session) == 0
    assert play(session, b"RSET\r\nBDAT 3 LAST\r\nabc")[0] == b"452 4.3.1"
    assert session.transaction is None


def test_message_discarded_between_bdat_chunks_gets_452_at_next_chunk() -> None:
    session = start_session(ENVELOPE + b"BDAT 5\r\nhello")
    session.abandon_content(codes.NO_MEMORY)
    assert held(session) == 0
    assert play(session, b"BDAT 5 LAST\r\nRSET\n") == [b"452 4.3.1"]
    assert session.transaction is None


@pytest.mark.parametrize("block_bytes", [1, 2, 3, 7, 1000])
def test_discarding_message_during_data_does_not_enable_smtp_smuggling(block_bytes: int) -> None:
    stream = b"a\r\n..\r\n\n.\nMAIL FROM:<x@y.test>\r\n.\rz\r\n.\r\nNOOP\r\n"
    for cut in range(0, stream.index(b"\r\n.\r\n"), block_bytes):
        session = start_session(ENVELOPE + b"DATA\r\n" + stream[:cut])
        session.abandon_content(codes.NO_MEMORY)
        replies = []
        for start in range(cut, len(stream), block_bytes):
            replies += play(session, stream[start : start + block_bytes])
        assert replies == [b"452 4.3.1", b"250 2.0.0"]


def test_discarding_content_outside_a_transfer_does_not_affect_next_message() -> None:
    session = start_session(b"EHLO c.test\r\n")
    session.abandon_content(codes.NO_MEMORY)
    assert play(session, ENVELOPE + b"DATA\r\nhello\r\n.\r\n")[-1] == b"250 2.6.0"


def test_server_session_frees_content_after_message_completes() -> None:
    session = start_session(ENVELOPE)
    session.receive_data(b"DATA\r\nhello\r\n.\r\n")
    assert isinstance(session.next_event(), MessageComplete)
    assert held(session) == 0
