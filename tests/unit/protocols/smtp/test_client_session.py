"""The SMTP client state machine: the commands it sends and the result for each recipient."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.address import Address
from mtaq.model.errors import LocalProtocolError, RemoteProtocolError
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.protocols.smtp.client_reply import ReplyParser
from mtaq.protocols.smtp.client_session import BLOCK_BYTES, MAX_PIPELINED, ClientSession, HostReply, is_recipient_limit

pytestmark = pytest.mark.compiled

ADA = Address("ada", "example.org")
BOB, CEM, DAN = (Address(name, "example.com") for name in ("bob", "cem", "dan"))
CONTENT = b"Subject: hi\r\n\r\n.dot\r\n"
STUFFED = b"Subject: hi\r\n\r\n..dot\r\n.\r\n"
EHLO = b"250-mx.test\r\n250-PIPELINING\r\n250-SIZE 1000000\r\n250 8BITMIME\r\n"


def transaction(*recipients: Address, content: bytes = CONTENT, **properties: object) -> Transaction:
    return Transaction(reverse_path=ADA, forward_paths=recipients or (BOB,), content=content, **properties)


def sent(session: ClientSession) -> bytes:
    """Return all data that the session has ready to send."""
    data = b""
    while block := session.data_to_send():
        data += block
    return data


def open_session(ehlo: bytes = EHLO) -> ClientSession:
    session = ClientSession("out.test")
    session.receive_data(b"220 mx.test ESMTP\r\n")
    assert sent(session) == b"EHLO out.test\r\n"
    session.receive_data(ehlo)
    assert session.ready
    return session


def begun(session: ClientSession, *recipients: Address, **properties: object) -> bytes:
    session.begin(transaction(*recipients, **properties))
    return sent(session)


def codes(session: ClientSession) -> list[tuple[str, int] | None]:
    return [answer and (answer.state, answer.reply.code) for answer in session.replies]


class TestOpening:
    def test_session_is_ready_after_greeting_and_ehlo(self):
        session = ClientSession("out.test")
        assert session.step[1:] == ("banner", "intro")
        assert sent(session) == b""
        session.receive_data(b"220 mx.example.com ESMTP hello\r\n")
        assert sent(session) == b"EHLO out.test\r\n"
        assert session.step[1:] == ("ehlo", "ehlo")
        session.receive_data(b"250-mx\r\n250-size 42\r\n250-Pipelining\r\n250-STARTTLS\r\n250 DSN\r\n")
        assert session.ready
        assert session.banner_name == "mx.example.com"
        peer = session.extensions
        assert (peer.pipelining, peer.size, peer.size_bytes, peer.starttls, peer.dsn) == (True, True, 42, True, True)
        assert not any((peer.eightbitmime, peer.smtputf8, peer.chunking, peer.binarymime))

    @pytest.mark.parametrize("ehlo", [b"500 what?\r\n", b"502 no\r\n", b"550 no\r\n"])
    def test_falls_back_to_helo_when_ehlo_is_rejected(self, ehlo):
        """See RFC 5321 §3.2."""
        session = ClientSession("out.test")
        session.receive_data(b"220 mx\r\n")
        sent(session)
        session.receive_data(ehlo)
        assert sent(session) == b"HELO out.test\r\n"
        session.receive_data(b"250 mx\r\n")
        assert session.ready
        assert not session.extensions.pipelining

    @pytest.mark.parametrize(
        ("replies", "state", "code"),
        [
            ([b"554 5.7.1 go away\r\n"], "intro", 554),
            ([b"421 4.3.2 later\r\n"], "intro", 421),
            ([b"450 busy\r\n"], "intro", 450),
            ([b"250 this is no greeting\r\n"], "intro", 250),
            ([b"220 mx\r\n", b"450 later\r\n"], "ehlo", 450),
            ([b"220 mx\r\n", b"421 later\r\n"], "ehlo", 421),
            ([b"220 mx\r\n", b"502 no EHLO\r\n", b"550 no HELO\r\n"], "ehlo", 550),
        ],
    )
    def test_rejection_at_greeting_or_ehlo_is_recorded(self, replies, state, code):
        session = ClientSession("out.test")
        for reply in replies:
            sent(session)
            session.receive_data(reply)
        assert session.rejection is not None
        assert (session.rejection.state, session.rejection.reply.code) == (state, code)
        assert session.closing
        with pytest.raises(LocalProtocolError):
            session.begin(transaction())

    def test_unsolicited_reply_after_greeting_is_a_protocol_error(self):
        session = ClientSession("out.test")
        with pytest.raises(RemoteProtocolError):
            session.receive_data(b"220 mx\r\n250 you are welcome\r\n")
        assert session.closing

    def test_data_received_while_idle_is_a_protocol_error(self):
        session = open_session()
        with pytest.raises(RemoteProtocolError):
            session.receive_data(b"4")
        assert not session.ready

    def test_quit_is_sent_even_after_rejection(self):
        session = ClientSession("out.test")
        session.receive_data(b"554 no\r\n")
        session.quit()
        assert sent(session) == b"QUIT\r\n"
        session.receive_data(b"221 bye\r\n")
        assert not session.pending


class TestTls:
    EHLO = b"250-mx\r\n250-PIPELINING\r\n250 STARTTLS\r\n"

    def test_ehlo_is_repeated_after_tls_handshake(self):
        """See RFC 3207 §4.2."""
        session = open_session(self.EHLO)
        session.start_tls()
        assert sent(session) == b"STARTTLS\r\n"
        assert session.step[1:] == ("tls", "starttls")
        session.receive_data(b"220 go\r\n")
        assert session.tls_reply is not None
        assert session.tls_reply.code == 220
        session.tls_started()
        assert not session.ready
        assert not session.extensions.pipelining
        assert sent(session) == b"EHLO out.test\r\n"
        session.receive_data(b"250-mx\r\n250 SIZE\r\n")
        assert session.ready
        assert session.extensions.size

    def test_plaintext_after_starttls_reply_is_a_protocol_error(self):
        session = open_session(self.EHLO)
        session.start_tls()
        sent(session)
        with pytest.raises(RemoteProtocolError):
            session.receive_data(b"220 go\r\n250-mx\r\n250 AUTH PLAIN\r\n")

    def test_rejected_starttls_leaves_plaintext_session_usable(self):
        session = open_session(self.EHLO)
        session.start_tls()
        sent(session)
        session.receive_data(b"454 4.7.0 not now\r\n")
        assert session.tls_reply is not None
        assert session.tls_reply.code == 454
        assert session.ready


class TestPipelined:
    def test_envelope_and_data_commands_are_sent_in_one_write(self):
        """See RFC 2920."""
        session = open_session()
        session.begin(transaction(BOB, CEM))
        assert session.data_to_send() == (
            b"MAIL FROM:<ada@example.org> SIZE=21\r\nRCPT TO:<bob@example.com>\r\nRCPT TO:<cem@example.com>\r\nDATA\r\n"
        )
        assert session.data_to_send() == b""
        session.receive_data(b"250 ok\r\n250 ok\r\n250 ok\r\n354 go\r\n")
        assert session.data_to_send() == STUFFED
        assert session.step[1:] == ("dot", "message")
        session.receive_data(b"250 2.0.0 queued as 42\r\n")
        assert all(answer is not None and answer.accepted for answer in session.replies)
        assert session.ready

    def test_each_recipient_gets_its_own_reply(self):
        session = open_session()
        begun(session, BOB, CEM, DAN)
        session.receive_data(b"250 ok\r\n250 ok\r\n550 5.1.1 who?\r\n452 4.5.3 later\r\n354 go\r\n")
        assert sent(session) == STUFFED
        session.receive_data(b"250 ok\r\n")
        assert codes(session) == [("message", 250), ("rcptto", 550), ("rcptto", 452)]

    def test_recipient_limit_stops_further_rcpt_commands(self):
        """The recipients accepted so far still get the message."""
        session = open_session()
        many = [Address(f"p{number}", "example.com") for number in range(3 * MAX_PIPELINED)]
        assert begun(session, *many).count(b"RCPT") == MAX_PIPELINED - 1
        session.receive_data(b"250 ok\r\n" * 4 + b"452 4.5.3 enough\r\n" * (MAX_PIPELINED - 4))
        assert sent(session) == b"DATA\r\n"
        session.receive_data(b"354 go on\r\n")
        assert sent(session) == STUFFED
        session.receive_data(b"250 2.0.0 ok\r\n")
        assert codes(session) == [("message", 250)] * 3 + [("rcptto", 452)] * (len(many) - 3)
        assert session.ready

    def test_452_for_first_recipient_is_not_a_recipient_limit(self):
        session = open_session(b"250 mx.test\r\n")
        assert begun(session, BOB, CEM).startswith(b"MAIL")
        session.receive_data(b"250 ok\r\n")
        assert sent(session) == b"RCPT TO:<bob@example.com>\r\n"
        session.receive_data(b"452 full\r\n")
        assert sent(session) == b"RCPT TO:<cem@example.com>\r\n"

    @pytest.mark.parametrize(
        ("line", "full"),
        [
            (b"452 4.5.3 too many recipients", True),
            (b"452 too many", True),
            (b"552 too many", True),
            (b"550 5.5.3 limit reached", True),
            (b"452 4.3.0 Error: too many recipients", True),
            (b"452 4.2.2 mailbox full", False),
            (b"450 4.7.1 Error: too many recipients from 192.0.2.1", False),
            (b"550 no such user", False),
        ],
    )
    def test_recognizes_too_many_recipients_replies(self, line, full):
        (reply,) = ReplyParser().feed(line + b"\r\n")
        assert is_recipient_limit(reply) is full

    def test_lone_dot_is_sent_if_data_is_accepted_without_recipients(self):
        """See RFC 2920 §3.1."""
        session = open_session()
        begun(session, BOB, CEM)
        session.receive_data(b"250 ok\r\n550 no\r\n550 no\r\n354 go\r\n")
        assert sent(session) == b".\r\n"
        session.receive_data(b"250 took it\r\n")
        assert codes(session) == [("rcptto", 550), ("rcptto", 550)]
        assert not any(answer is not None and answer.accepted for answer in session.replies)
        assert session.ready

    def test_rset_is_sent_after_recipients_and_data_were_rejected(self):
        session = open_session()
        begun(session, BOB)
        session.receive_data(b"250 ok\r\n450 4.7.1 greylisted\r\n554 no recipients\r\n")
        assert codes(session) == [("rcptto", 450)]
        assert begun(session, CEM).startswith(b"RSET\r\nMAIL FROM:<ada@example.org>")

    def test_mail_from_rejection_applies_to_all_recipients(self):
        session = open_session()
        begun(session, BOB, CEM)
        session.receive_data(b"550 5.1.8 bad sender\r\n503 no MAIL\r\n503 no MAIL\r\n503 no RCPT\r\n")
        assert codes(session) == [("mailfrom", 550), ("mailfrom", 550)]
        assert session.ready

    def test_data_rejection_applies_to_accepted_recipients(self):
        session = open_session()
        begun(session, BOB, CEM)
        session.receive_data(b"250 ok\r\n250 ok\r\n550 no\r\n451 4.3.0 disk\r\n")
        assert codes(session) == [("data", 451), ("rcptto", 550)]

    @pytest.mark.parametrize("code", [451, 552, 554])
    def test_rejection_after_final_dot_applies_to_accepted_recipients(self, code):
        session = open_session()
        begun(session)
        session.receive_data(b"250 ok\r\n250 ok\r\n354 go\r\n")
        sent(session)
        session.receive_data(b"%d no\r\n" % code)
        assert codes(session) == [("message", code)]
        assert session.ready

    def test_no_rset_after_successful_transaction(self):
        session = open_session()
        begun(session)
        session.receive_data(b"250 ok\r\n250 ok\r\n354 go\r\n")
        sent(session)
        session.receive_data(b"250 ok\r\n")
        assert begun(session, CEM).startswith(b"MAIL FROM:<ada@example.org>")

    @pytest.mark.parametrize(
        ("replies", "expected"),
        [
            (b"421 4.3.2 bye\r\n", [("mailfrom", 421), ("mailfrom", 421)]),
            (b"250 ok\r\n421 bye\r\n", [("rcptto", 421), ("rcptto", 421)]),
            (b"250 ok\r\n550 no\r\n421 bye\r\n", [("rcptto", 550), ("rcptto", 421)]),
            (b"250 ok\r\n250 ok\r\n250 ok\r\n421 bye\r\n", [("data", 421), ("data", 421)]),
        ],
    )
    def test_421_applies_to_all_outstanding_recipients(self, replies, expected):
        """See RFC 5321 §3.8."""
        session = open_session()
        begun(session, BOB, CEM)
        session.receive_data(replies)
        assert codes(session) == expected
        assert session.closing
        assert not session.pending
        assert sent(session) == b""

    def test_421_after_final_dot_defers_message_and_closes_session(self):
        session = open_session()
        begun(session)
        session.receive_data(b"250 ok\r\n250 ok\r\n354 go\r\n")
        sent(session)
        session.receive_data(b"421 4.7.0 too much\r\n")
        assert codes(session) == [("message", 421)]
        assert session.closing

    def test_extra_reply_after_acceptance_does_not_change_result(self):
        session = open_session()
        begun(session)
        session.receive_data(b"250 ok\r\n250 ok\r\n354 go\r\n")
        sent(session)
        with pytest.raises(RemoteProtocolError):
            session.receive_data(b"250 queued\r\n250 queued again\r\n")
        assert codes(session) == [("message", 250)]
        assert session.closing

    @pytest.mark.parametrize(
        "replies",
        [
            b"354 go\r\n",
            b"250 ok\r\n354 go\r\n",
            b"250 ok\r\n250 ok\r\n250 no 354\r\n",
            b"250 ok\r\nnonsense\r\n",
        ],
    )
    def test_unexpected_reply_class_is_a_protocol_error(self, replies):
        session = open_session()
        begun(session)
        with pytest.raises(RemoteProtocolError):
            session.receive_data(replies)
        assert codes(session) == [None]
        assert session.closing

    def test_250_before_content_is_sent_is_a_protocol_error(self):
        session = open_session()
        begun(session)
        with pytest.raises(RemoteProtocolError):
            session.receive_data(b"250 ok\r\n250 ok\r\n354 go\r\n250 queued\r\n")
        assert codes(session) == [None]


class TestStepByStep:
    EHLO = b"250 mx\r\n"

    def test_without_pipelining_each_command_waits_for_its_reply(self):
        session = open_session(self.EHLO)
        session.begin(transaction(BOB, CEM))
        dialog = [
            (b"MAIL FROM:<ada@example.org>\r\n", b"250 ok\r\n"),
            (b"RCPT TO:<bob@example.com>\r\n", b"550 no\r\n"),
            (b"RCPT TO:<cem@example.com>\r\n", b"250 ok\r\n"),
            (b"DATA\r\n", b"354 go\r\n"),
            (STUFFED, b"250 ok\r\n"),
        ]
        for ours, theirs in dialog:
            assert session.data_to_send() == ours
            assert session.data_to_send() == b""
            session.receive_data(theirs)
        assert codes(session) == [("rcptto", 550), ("message", 250)]
        assert session.ready

    def test_rejected_sender_ends_transaction(self):
        session = open_session(self.EHLO)
        session.begin(transaction())
        sent(session)
        session.receive_data(b"451 later\r\n")
        assert sent(session) == b""
        assert session.ready
        session.begin(transaction())
        assert sent(session) == b"RSET\r\n"

    def test_data_is_not_sent_if_all_recipients_are_rejected(self):
        session = open_session(self.EHLO)
        session.begin(transaction())
        sent(session)
        session.receive_data(b"250 ok\r\n")
        sent(session)
        session.receive_data(b"550 no\r\n")
        assert sent(session) == b""
        assert session.ready

    def test_timeout_phase_follows_current_command(self):
        """See RFC 5321 §4.5.3.2."""
        session = open_session(self.EHLO)
        session.begin(transaction())
        seen = []
        for reply in (b"250 ok\r\n", b"250 ok\r\n", b"354 go\r\n", b"250 ok\r\n"):
            sent(session)
            seen.append(session.step[1:])
            session.receive_data(reply)
        assert seen == [("mail", "mailfrom"), ("rcpt", "rcptto"), ("data", "data"), ("dot", "message")]


class TestContent:
    def test_large_message_is_sent_in_blocks(self):
        session = open_session()
        content = b"x" * 1000 + b"\r\n"
        begun(session, content=content * 600)
        session.receive_data(b"250 ok\r\n250 ok\r\n354 go\r\n")
        blocks = []
        while session.sending_content:
            assert session.step[1:] == ("block", "data")
            blocks.append(session.data_to_send())
        assert b"".join(blocks) == content * 600 + b".\r\n"
        assert all(len(block) <= BLOCK_BYTES for block in blocks)
        assert len(blocks) == 3
        assert session.step[1:] == ("dot", "message")
        assert session.content_bytes_sent == len(content) * 600 + 3

    def test_rejection_during_transfer_stops_sending_and_closes_session(self):
        session = open_session()
        begun(session, content=b"y" * 900_000 + b"\r\n")
        session.receive_data(b"250 ok\r\n250 ok\r\n354 go\r\n")
        session.data_to_send()
        session.receive_data(b"552 5.3.4 enough\r\n")
        assert codes(session) == [("data", 552)]
        assert sent(session) == b""
        assert session.closing

    def test_acceptance_during_transfer_is_a_protocol_error(self):
        session = open_session()
        begun(session, content=b"y" * 900_000 + b"\r\n")
        session.receive_data(b"250 ok\r\n250 ok\r\n354 go\r\n")
        session.data_to_send()
        with pytest.raises(RemoteProtocolError):
            session.receive_data(b"250 thanks\r\n")
        assert codes(session) == [None]
        assert session.closing

    def test_binarymime_content_is_sent_with_bdat(self):
        """See RFC 3030 §3."""
        session = open_session(b"250-mx\r\n250-PIPELINING\r\n250-CHUNKING\r\n250 BINARYMIME\r\n")
        content = b"\x00.\r\n.\n\r.\r\n"
        commands = begun(session, BOB, CEM, content=content, body="binarymime")
        assert commands == (
            b"MAIL FROM:<ada@example.org> BODY=BINARYMIME\r\nRCPT TO:<bob@example.com>\r\nRCPT TO:<cem@example.com>\r\n"
        )
        session.receive_data(b"250 ok\r\n550 no\r\n250 ok\r\n")
        assert sent(session) == b"BDAT 10 LAST\r\n" + content
        session.receive_data(b"250 ok\r\n")
        assert codes(session) == [("rcptto", 550), ("message", 250)]

    def test_bdat_is_not_sent_if_all_recipients_are_rejected(self):
        session = open_session(b"250-mx\r\n250-PIPELINING\r\n250-CHUNKING\r\n250 BINARYMIME\r\n")
        begun(session, content=b"\x00", body="binarymime")
        session.receive_data(b"250 ok\r\n550 no\r\n")
        assert sent(session) == b""
        assert session.ready


class TestLogin:
    """SMTP AUTH (RFC 4954)."""

    def offered(self, mechanisms: bytes) -> ClientSession:
        return open_session(b"250-mx.test\r\n250-PIPELINING\r\n250 AUTH " + mechanisms + b"\r\n")

    def test_auth_plain_uses_initial_response(self):
        session = self.offered(b"LOGIN PLAIN")
        assert session.log_in("ada", "s\xe9cret")
        assert sent(session) == b"AUTH PLAIN AGFkYQBzw6ljcmV0\r\n"
        assert (session.step.phase, session.mechanism) == ("auth", "PLAIN")
        assert not session.ready
        session.receive_data(b"235 2.7.0 welcome\r\n")
        assert session.ready
        assert session.login_reply is not None
        assert session.login_reply.code == 235

    def test_auth_login_answers_two_challenges(self):
        session = self.offered(b"LOGIN")
        assert session.log_in("ada", "secret")
        lines = [sent(session)]
        for challenge in (b"334 VXNlcm5hbWU6\r\n", b"334 UGFzc3dvcmQ6\r\n"):
            session.receive_data(challenge)
            lines.append(sent(session))
        assert lines == [b"AUTH LOGIN\r\n", b"YWRh\r\n", b"c2VjcmV0\r\n"]
        session.receive_data(b"235 ok\r\n")
        assert session.ready

    def test_long_plain_credentials_are_sent_on_a_separate_line(self):
        """A command line is limited to 512 octets."""
        session = self.offered(b"PLAIN")
        session.log_in("ada", "x" * 500)
        assert sent(session) == b"AUTH PLAIN\r\n"
        session.receive_data(b"334 \r\n")
        assert len(sent(session)) > 600

    @pytest.mark.parametrize("reply", [b"535 5.7.8 no\r\n", b"454 4.7.0 later\r\n", b"421 4.3.2 bye\r\n"])
    def test_auth_failure_reply_is_recorded(self, reply):
        session = self.offered(b"PLAIN")
        session.log_in("ada", "wrong")
        sent(session)
        session.receive_data(reply)
        assert session.login_reply is not None
        assert session.login_reply.code == int(reply[:3])

    def test_auth_is_not_attempted_without_common_mechanism(self):
        session = self.offered(b"CRAM-MD5 GSSAPI")
        assert not session.log_in("ada", "secret")
        assert sent(session) == b""

    @pytest.mark.parametrize("mechanisms", [b"PLAIN", b"LOGIN"])
    def test_unexpected_auth_challenge_is_a_protocol_error(self, mechanisms):
        session = self.offered(mechanisms)
        session.log_in("ada", "secret")
        for _ in range({b"PLAIN": 0, b"LOGIN": 2}[mechanisms]):
            sent(session)
            session.receive_data(b"334 more\r\n")
        sent(session)
        with pytest.raises(RemoteProtocolError):
            session.receive_data(b"334 more\r\n")


def test_only_reply_to_content_counts_as_acceptance():
    session = open_session()
    begun(session)
    session.receive_data(b"250 ok\r\n250 ok\r\n354 go\r\n")
    sent(session)
    session.receive_data(b"250 ok\r\n")
    [answer] = session.replies
    assert isinstance(answer, HostReply)
    assert answer.accepted
    assert not HostReply("rcptto", answer.reply).accepted


DIALOG = b"220 mx\r\n" + EHLO + b"250 ok\r\n250 ok\r\n550 5.1.1 no\r\n354 go\r\n250 2.0.0 done\r\n"


def drive(blocks: list[bytes]) -> tuple[object, ...]:
    """Feed *blocks* to a session, and return its output and results."""
    session, written, error = ClientSession("out.test"), b"", False
    for block in blocks:
        try:
            session.receive_data(block)
        except RemoteProtocolError:
            error = True
            break
        if session.ready and not session.replies:
            session.begin(transaction(BOB, CEM))
        written += sent(session)
    return written, codes(session), error, session.rejection, session.closing


def paced(data: bytes) -> list[bytes]:
    """Split *data* where a server would wait for the client."""
    ends = [data.index(b"220 mx\r\n") + 8, data.index(b"8BITMIME\r\n") + 10, data.index(b"354 go\r\n") + 8, len(data)]
    return [data[start:end] for start, end in zip([0, *ends], ends, strict=False)]


def test_session_result_is_the_same_when_fed_byte_by_byte():
    whole = drive(paced(DIALOG))
    assert whole[1] == [("message", 250), ("rcptto", 550)]
    assert drive([DIALOG[i : i + 1] for i in range(len(DIALOG))]) == whole


@given(st.lists(st.one_of(st.binary(max_size=30), st.sampled_from(DIALOG.splitlines(keepends=True))), max_size=25))
def test_arbitrary_replies_never_cause_false_acceptance(blocks):
    written, answers, *_ = drive(blocks)
    accepted = [answer for answer in answers if answer == ("message", 250)]
    assert not accepted or written.endswith(b".\r\n")
