"""The SMTP server state machine."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.address import Address
from mtaq.model.errors import LocalProtocolError
from mtaq.model.reply import Reply, reply
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.server_events import Event, Mail, MessageComplete, Rcpt, StartTls
from mtaq.protocols.smtp.server_options import SessionOptions
from mtaq.protocols.smtp.server_session import ServerSession
from tests.support.dialog import DEFAULT_OPTIONS, decide

pytestmark = pytest.mark.compiled

ENVELOPE = b"EHLO c.test\r\nMAIL FROM:<a@b.test>\r\nRCPT TO:<c@d.test>\r\n"
SECOND = b"MAIL FROM:<smuggled@evil.test>\r\nRCPT TO:<victim@d.test>\r\nDATA\r\nSubject: smuggled\r\n\r\nx\r\n.\r\n"


class SessionRun:
    """The replies, events and accepted messages of one session."""

    def __init__(self, blocks: Iterable[bytes], options: SessionOptions = DEFAULT_OPTIONS) -> None:
        self.session = ServerSession(options)
        self.session.greet()
        self.output = b""
        self.events: list[str] = []
        self.messages: list[tuple[Address | None, bytes]] = []
        for block in blocks:
            self.session.receive_data(block)
            while (event := self.session.next_event()) is not None:
                self._take(event)
            self.output += self.session.data_to_send()
        self.output += self.session.data_to_send()

    def _take(self, event: Event) -> None:
        self.events.append(repr(event))
        if isinstance(event, MessageComplete):
            self.messages.append((event.transaction.reverse_path, event.content))
        self.session.answer(decide(event))
        if isinstance(event, StartTls):
            self.session.reset_for_tls()

    @property
    def codes(self) -> list[str]:
        """Return the code and enhanced status code of every reply."""
        return re.findall(r"^(\d{3}(?: \d\.\d+\.\d+)?) ", self.output.decode("utf-8"), re.MULTILINE)


def octets(data: bytes) -> list[bytes]:
    return [data[i : i + 1] for i in range(len(data))]


def start_session(options: SessionOptions = DEFAULT_OPTIONS) -> ServerSession:
    session = ServerSession(options)
    session.greet()
    session.data_to_send()
    return session


# Smuggling

MARKERS = [
    b"\n.\n",
    b"\n.\r\n",
    b"\r.\r",
    b"\r\n.\n",
    b"\r.\r\n",
    b"\r\n.\r",
    b"\n.\r",
    b"\r.\n",
    b"\r\n\0.\r\n",
    b"\r\n.\0\r\n",
]


@pytest.mark.parametrize("marker", MARKERS)
@pytest.mark.parametrize("lead", [b"Subject: x\r\n\r\nbody", b""])
def test_false_end_of_data_marker_cannot_smuggle_a_message(marker: bytes, lead: bytes) -> None:
    stream = ENVELOPE + b"DATA\r\n" + lead + marker + SECOND
    whole = SessionRun([stream])
    assert whole.messages == []
    assert not any("evil" in event for event in whole.events)
    assert whole.codes[-2:] in (["354", "550 5.6.11"], ["354", "550 5.6.0"])
    for cut in range(len(stream)):
        played = SessionRun([stream[:cut], stream[cut:]])
        assert (played.output, played.events) == (whole.output, whole.events)
    assert SessionRun(octets(stream)).output == whole.output


@pytest.mark.parametrize("marker", MARKERS)
def test_transaction_pipelined_after_rejected_message_is_independent(marker: bytes) -> None:
    stream = ENVELOPE + b"DATA\r\nbody" + marker + b"x\r\n.\r\n" + SECOND
    for blocks in ([stream], octets(stream)):
        played = SessionRun(blocks)
        assert played.messages == [(Address("smuggled", "evil.test"), b"Subject: smuggled\r\n\r\nx\r\n")]


@pytest.mark.parametrize("marker", [*MARKERS, b"\r\n.\r\n"])
def test_end_of_data_marker_does_not_end_bdat_chunk(marker: bytes) -> None:
    content = b"body" + marker + SECOND
    stream = ENVELOPE + b"BDAT %d LAST\r\n%b" % (len(content), content)
    for blocks in ([stream], octets(stream)):
        played = SessionRun(blocks)
        if marker == b"\r\n.\r\n":
            assert played.messages == [(Address("a", "b.test"), content)]
        else:
            assert played.codes[-1] in ("550 5.6.11", "550 5.6.0")
            assert played.messages == []
        assert not any("evil" in event for event in played.events if not event.startswith("MessageComplete"))


@pytest.mark.parametrize("prefix", [b"", b"EHLO c.test\r\n", b"EHLO c.test\r\nMAIL FROM:<a@b.test>\r\n"])
def test_commands_inside_rejected_bdat_chunk_are_not_executed(prefix: bytes) -> None:
    chunk = b"RSET\r\n" + SECOND
    for ending in (b"", b" LAST"):
        stream = prefix + b"BDAT %d%b\r\n%b" % (len(chunk), ending, chunk) + b"NOOP\r\n"
        for blocks in ([stream], octets(stream)):
            played = SessionRun(blocks)
            assert not any("evil" in event for event in played.events)
            assert played.codes[-2:] == ["503 5.5.1", "250 2.0.0"]


def test_data_after_bdat_gets_503() -> None:
    stream = ENVELOPE + b"BDAT 5\r\nabc\r\nDATA\r\n" + b"BDAT 0 LAST\r\n"
    played = SessionRun([stream])
    assert played.codes[-3:] == ["250 2.0.0", "503 5.5.1", "250 2.6.0"]
    assert played.messages == [(Address("a", "b.test"), b"abc\r\n")]


@pytest.mark.parametrize(
    "malformed",
    [b"BDAT 5\0\r\n", b"BDAT 5\nLAST\r\n", b"BDAT " + b"5" * 30 + b"\r\n", b"bdat" + b" " * 3000 + b"5\r\n"],
)
def test_malformed_bdat_command_ends_session(malformed: bytes) -> None:
    for blocks in ([ENVELOPE + malformed + SECOND], octets(ENVELOPE + malformed + SECOND)):
        played = SessionRun(blocks)
        assert played.codes[-1] == "501 5.5.4"
        assert played.session.state == "finished"


# STARTTLS


@pytest.mark.parametrize("injected", [b"NOOP\r\n", b"EHLO e.test\r\nMAIL FROM:<evil@b.test>\r\n", b"\r\n", b"RS"])
def test_plaintext_pipelined_after_starttls_is_discarded(injected: bytes) -> None:
    for blocks in ([b"STARTTLS\r\n" + injected], [b"STARTTLS\r\n", injected]):
        session = start_session()
        session.receive_data(b"EHLO c.test\r\n")
        assert session.next_event() is None
        session.receive_data(blocks[0])
        assert session.next_event() == StartTls()
        session.answer(codes.START_TLS)
        for block in blocks[1:]:
            session.receive_data(block)
        assert session.next_event() is None
        assert session.data_to_send().endswith(b"\r\n220 2.0.0 ready to start TLS\r\n")
        assert session.buffered_bytes == 0
        session.reset_for_tls()
        session.receive_data(b"SET\r\n")
        assert session.next_event() is None
        assert session.data_to_send().startswith(b"500 ")
        assert (session.secure, session.helo, session.transaction) == (True, "", None)


def test_session_continues_in_plaintext_after_rejected_starttls() -> None:
    session = start_session()
    session.receive_data(b"EHLO c.test\r\nSTARTTLS\r\nNOOP\r\n")
    assert session.next_event() == StartTls()
    session.answer(codes.TRY_LATER)
    assert session.next_event() is None
    assert session.data_to_send().endswith(b"\r\n" + codes.TRY_LATER.wire + codes.OK.wire)
    assert session.helo == "c.test"


# Content


def test_data_content_is_received_unchanged() -> None:
    content = b"S: \xe9\r\n\r\n.\r\n..\r\n\r\n" + b"x" * 998 + b"\r\n"
    stream = ENVELOPE + b"DATA\r\n" + content.replace(b"\r\n.", b"\r\n..") + b".\r\n"
    assert SessionRun([stream]).messages == SessionRun(octets(stream)).messages == [(Address("a", "b.test"), content)]


def test_binarymime_content_is_received_unchanged() -> None:
    content = bytes(range(256)) * 8
    stream = ENVELOPE.replace(b"<a@b.test>", b"<a@b.test> BODY=BINARYMIME")
    stream += b"BDAT 1000\r\n" + content[:1000] + b"BDAT %d LAST\r\n" % (len(content) - 1000) + content[1000:]
    assert SessionRun([stream]).messages == SessionRun(octets(stream)).messages == [(Address("a", "b.test"), content)]


def test_oversized_content_is_not_buffered() -> None:
    options = replace(DEFAULT_OPTIONS, max_size_bytes=1000)
    for command in (b"DATA\r\n", b"BDAT 99999999999999999999\r\n"):
        session = SessionRun([ENVELOPE + command], options).session
        for _ in range(100):
            session.receive_data(b"x" * 1000)
            assert session.next_event() is None
            assert session.state == "content"
            assert session.buffered_bytes == 0


def test_size_error_takes_precedence_over_long_line_error() -> None:
    options = replace(DEFAULT_OPTIONS, max_size_bytes=2000)
    stream = ENVELOPE + b"DATA\r\n" + b"x" * 3000 + b"\n\r\n.\r\n"
    assert SessionRun([stream], options).codes[-1] == SessionRun(octets(stream), options).codes[-1] == "552 5.3.4"


# Events and answers


def test_mail_rcpt_and_data_produce_parsed_events() -> None:
    session = start_session()
    session.receive_data(
        ENVELOPE.replace(b"b.test>", b"B.Test> SIZE=7 BODY=8BITMIME SMTPUTF8") + b"DATA\r\nhello\r\n.\r\n"
    )
    assert session.next_event() == Mail(Address("a", "b.test"), 7, "8bitmime", True)
    session.answer(codes.SENDER_OK)
    assert session.transaction is not None
    assert session.next_event() == Rcpt(Address("c", "d.test"))
    session.answer(codes.RECIPIENT_OK)
    event = session.next_event()
    assert isinstance(event, MessageComplete)
    assert event.content == b"hello\r\n"
    assert event.transaction is session.transaction
    assert event.transaction.forward_paths == [Address("c", "d.test")]
    session.answer(codes.TRY_LATER)
    assert session.transaction is None
    assert (session.helo, session.esmtp) == ("c.test", True)


def test_pipelined_input_is_buffered_until_current_command_is_answered() -> None:
    session = start_session()
    session.receive_data(ENVELOPE)
    assert session.next_event() is not None
    assert session.pending_event is not None
    assert session.next_event() is None
    session.receive_data(b"NOOP\r\n")
    assert session.buffered_bytes == len(b"RCPT TO:<c@d.test>\r\nNOOP\r\n")
    session.answer(codes.SENDER_OK)
    assert session.pending_event is None
    assert session.next_event() == Rcpt(Address("c", "d.test"))


def test_server_session_raises_if_told_to_reply_with_no_command_pending() -> None:
    with pytest.raises(LocalProtocolError):
        start_session().answer(codes.OK)


def test_421_reply_ends_server_session() -> None:
    """See RFC 5321 §3.8."""
    session = start_session()
    session.receive_data(ENVELOPE + b"NOOP\r\n")
    assert session.next_event() is not None
    session.answer(codes.SHUTTING_DOWN)
    assert session.state == "finished"
    assert session.next_event() is None
    assert session.data_to_send().endswith(codes.SHUTTING_DOWN.wire)


@pytest.mark.parametrize("answer", [codes.NOT_ALLOWED, codes.TOO_MANY_CONNECTIONS])
def test_connection_rejection_is_sent_instead_of_smtp_greeting(answer: Reply) -> None:
    session = ServerSession(DEFAULT_OPTIONS)
    session.receive_data(b"EHLO c.test\r\n")
    session.reject(answer)
    session.greet()
    session.receive_data(b"NOOP\r\n")
    assert session.next_event() is None
    assert session.state == "finished"
    assert session.data_to_send() == answer.wire


def test_session_can_be_rejected_mid_transaction() -> None:
    for stream in (ENVELOPE, ENVELOPE + b"DATA\r\nhello", ENVELOPE + b"BDAT 9\r\nhello"):
        session = start_session()
        session.receive_data(stream)
        while (event := session.next_event()) is not None and stream is not ENVELOPE:
            session.answer(decide(event))
        session.reject(codes.SHUTTING_DOWN)
        session.reject(codes.TIMEOUT)
        assert (session.state, session.pending_event) == ("finished", None)
        assert session.transaction is None
        assert session.data_to_send().endswith(codes.SHUTTING_DOWN.wire)


def test_commands_are_not_answered_before_greeting() -> None:
    session = ServerSession(DEFAULT_OPTIONS)
    session.receive_data(b"NOOP\r\n")
    assert session.next_event() is None
    assert session.data_to_send() == b""
    session.greet()
    assert session.next_event() is None
    assert session.data_to_send() == b"220 mx.test ESMTP mtaq\r\n250 2.0.0 ok\r\n"


def test_replies_to_pipelined_commands_are_sent_in_one_write() -> None:
    """See RFC 2920 §3.2."""
    session = start_session()
    session.receive_data(b"NOOP\r\nRSET\r\nVRFY x\r\n")
    assert session.next_event() is None
    assert session.data_to_send() == codes.OK.wire + codes.RESET.wire + codes.CANNOT_VERIFY.wire
    assert session.data_to_send() == b""


def test_accepted_message_resets_error_count() -> None:
    options = replace(DEFAULT_OPTIONS, max_errors=2)
    message = ENVELOPE + b"DATA\r\n.\r\n"
    played = SessionRun([(b"X\r\nY\r\n" + message) * 3 + b"X\r\nY\r\nZ\r\n"], options)
    assert len(played.messages) == 3
    assert played.codes[-1] == "421 4.7.0"
    assert played.session.state == "finished"


def test_malformed_recipients_do_not_count_toward_error_limit() -> None:
    options = replace(DEFAULT_OPTIONS, max_errors=1)
    played = SessionRun([ENVELOPE + b"RCPT TO:<x@>\r\n" * 50 + b"DATA\r\n.\r\n"], options)
    assert len(played.messages) == 1
    assert played.codes.count("501 5.1.3") == 50


# Arbitrary input

_WORDS = [
    *(b"EHLO c.test", b"HELO c", b"MAIL FROM:<a@b.test>", b"MAIL FROM:<a@b.test> BODY=BINARYMIME", b"MAIL FROM:<>"),
    *(b"RCPT TO:<c@d.test>", b"RCPT TO:<refused@d.test>", b"DATA", b"BDAT 3", b"BDAT 9 LAST", b"BDAT 0 LAST", b"RSET"),
    *(b"STARTTLS", b"NOOP", b"VRFY x", b"QUIT", b"XXXX", b"x" * 60, b"BDAT x", b"MAIL FROM:<a@b.test> SIZE=99999"),
    *(b"\r\n", b"\r\n", b"\r\n", b"\r\n", b"\r\n", b".\r\n", b"\r\n.\r\n", b"\n", b"\r", b".", b"\0", b"\xff", b" "),
]
streams = st.one_of(
    st.lists(st.sampled_from(_WORDS), max_size=40).map(b"".join),
    st.lists(st.sampled_from(_WORDS[:20]), max_size=15).map(lambda words: b"\r\n".join(words) + b"\r\n"),
    st.lists(st.sampled_from(_WORDS), max_size=20).map(lambda words: ENVELOPE + b"DATA\r\n" + b"".join(words)),
    st.binary(max_size=80),
)
SMALL = replace(DEFAULT_OPTIONS, max_size_bytes=60, max_line_bytes=50, max_recipients=2, max_errors=6)


@given(streams, st.data())
def test_session_is_the_same_however_input_is_split(stream: bytes, data: st.DataObject) -> None:
    stream = stream.replace(b"STARTTLS", b"STARTTL")
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=6)))
    blocks = [stream[a:b] for a, b in zip([0, *cuts], [*cuts, len(stream)], strict=True)]
    whole = SessionRun([stream], SMALL)
    for played in (SessionRun(octets(stream), SMALL), SessionRun(blocks, SMALL)):
        assert (played.output, played.events) == (whole.output, whole.events)
        assert played.session.state == whole.session.state


@given(streams)
def test_arbitrary_input_gets_well_formed_replies(stream: bytes) -> None:
    played = SessionRun([stream], SMALL)
    *lines, rest = played.output.split(b"\r\n")
    assert rest == b""
    for line in lines:
        assert len(line) <= 510
        assert re.fullmatch(
            rb"(?:220 mx.test .*|250[- ][^ ]+(?: \d+)?|354 .*|501 a domain.*|(\d)\d\d \1\.\d\.\d+ .+)", line
        ), line


@given(streams)
def test_every_command_line_gets_exactly_one_reply(stream: bytes) -> None:
    stream = re.sub(rb"(?i)data|bdat|starttls|quit", b"noop", stream)
    played = SessionRun([stream], replace(SMALL, max_errors=1000))
    assert len(played.codes) == 1 + stream.count(b"\r\n")


def test_memoryview_input_is_copied() -> None:
    block = bytearray(b"NOOP\r\nNO")
    session = start_session()
    session.receive_data(memoryview(block))
    block[:] = b"X" * len(block)
    assert session.next_event() is None
    session.receive_data(memoryview(b"OP\r\n"))
    assert session.next_event() is None
    assert session.data_to_send() == codes.OK.wire * 2


def test_final_reply_can_be_multiline() -> None:
    session = start_session()
    session.receive_data(ENVELOPE + b"DATA\r\n.\r\n")
    while (event := session.next_event()) is not None:
        session.answer(
            reply(250, "2.6.0", "accepted", "1 for c@d.test") if isinstance(event, MessageComplete) else decide(event)
        )
    assert session.data_to_send().endswith(b"250-2.6.0 accepted\r\n250 2.6.0 1 for c@d.test\r\n")
