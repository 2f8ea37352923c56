"""SMTP AUTH in the server state machine."""

from __future__ import annotations

import re
from base64 import b64encode
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.errors import LocalProtocolError
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.server_events import Event, PasswordLogin, ScramFinished, ScramKeysRequest, StartTls
from mtaq.protocols.smtp.server_session import ServerSession
from tests.support.dialog import DEFAULT_OPTIONS, SCRAM_KEYS, SCRAM_NONCE, respond
from tests.unit.protocols.smtp.test_scram import CLIENT_FINAL, CLIENT_FIRST

pytestmark = pytest.mark.compiled

OPTIONS = replace(
    DEFAULT_OPTIONS, auth_mechanisms=("PLAIN", "LOGIN", "SCRAM-SHA-256"), dsn=True, requiretls=True, limits=True
)


def base64(octets: bytes) -> bytes:
    return b64encode(octets)


PLAIN = b"AUTH PLAIN " + base64(b"\0user\0pencil") + b"\r\n"
WRONG = b"AUTH PLAIN " + base64(b"\0user\0guess") + b"\r\n"
SCRAM = b"AUTH SCRAM-SHA-256 " + base64(CLIENT_FIRST) + b"\r\n"
SCRAM_FINAL = base64(CLIENT_FINAL) + b"\r\n"


def session_after_ehlo(**changes: object) -> ServerSession:
    session = ServerSession(replace(OPTIONS, **changes), secure=True)  # type: ignore[arg-type]  # as the tests name them
    session.greet()
    session.receive_data(b"EHLO c.test\r\n")
    assert session.next_event() is None
    session.data_to_send()
    return session


def play(session: ServerSession, *blocks: bytes) -> tuple[list[str], list[Event]]:
    """Feed blocks; return code and enhanced code of each reply, and the events."""
    events, output = [], b""
    for block in blocks:
        session.receive_data(block)
        while (event := session.next_event()) is not None or session.must_send:
            if event is not None:
                events.append(event)
                respond(session, event)
            output += session.data_to_send()
        output += session.data_to_send()
    return re.findall(r"^(\d{3}(?: \d\.\d+\.\d+)?) ", output.decode(), re.MULTILINE), events


def test_successful_auth_sets_user_until_tls_reset() -> None:
    session = session_after_ehlo()
    replies, events = play(session, PLAIN)
    assert replies == ["235 2.7.0"]
    assert events == [PasswordLogin("PLAIN", "user", "pencil")]
    assert session.user == "user"
    session.reset_for_tls()
    assert session.user is None


def test_failed_auth_can_be_retried() -> None:
    session = session_after_ehlo()
    assert play(session, WRONG)[0] == ["535 5.7.8"]
    assert session.user is None
    assert play(session, PLAIN)[0] == ["235 2.7.0"]


def test_failed_logins_count_toward_error_limit() -> None:
    session = session_after_ehlo(max_errors=2)
    assert play(session, WRONG * 4)[0] == ["535 5.7.8", "535 5.7.8", "421 4.7.0"]
    assert session.state == "finished"


def test_backend_outage_does_not_count_toward_error_limit() -> None:
    session = session_after_ehlo(max_errors=1)
    unavailable = b"AUTH PLAIN " + base64(b"\0away\0x") + b"\r\n"
    assert play(session, unavailable * 3)[0] == ["454 4.7.0"] * 3
    assert session.user is None


def test_scram_exchange_authenticates_user() -> None:
    session = session_after_ehlo()
    replies, events = play(session, SCRAM, SCRAM_FINAL, b"\r\n")
    assert replies == ["334", "334", "235 2.7.0"]
    assert events == [ScramKeysRequest("SCRAM-SHA-256", "user"), ScramFinished("SCRAM-SHA-256", "user", ok=True)]
    assert session.user == "user"


def test_scram_for_unknown_user_fails_only_at_final_step() -> None:
    first = b"AUTH SCRAM-SHA-256 " + base64(b"n,,n=nobody,r=abc") + b"\r\n"
    challenges = []
    for _ in range(2):
        session = session_after_ehlo()
        session.receive_data(first)
        assert session.next_event() == ScramKeysRequest("SCRAM-SHA-256", "nobody")
        session.provide_scram_keys(None, nonce=SCRAM_NONCE)
        challenges.append(session.data_to_send())
        final = base64(b"c=biws,r=abc%b,p=%b" % (SCRAM_NONCE.encode(), base64(b"x" * 32)))
        replies, events = play(session, final + b"\r\n")
        assert replies == ["535 5.7.8"]
        assert events == [ScramFinished("SCRAM-SHA-256", "nobody", ok=False)]
    assert challenges[0] == challenges[1]


def test_each_scram_exchange_has_a_new_nonce() -> None:
    challenges = set()
    for _ in range(2):
        session = session_after_ehlo()
        session.receive_data(SCRAM)
        session.next_event()
        session.provide_scram_keys(SCRAM_KEYS["user"])
        challenges.add(session.data_to_send())
    assert len(challenges) == 2


def test_scram_key_lookup_failure_ends_exchange_with_454() -> None:
    session = session_after_ehlo()
    first = b"AUTH SCRAM-SHA-256 " + base64(b"n,,n=away,r=abc") + b"\r\nNOOP\r\n"
    assert play(session, first)[0] == ["454 4.7.0", "250 2.0.0"]


@pytest.mark.parametrize("answer", [codes.AUTH_SUCCEEDED, codes.OK])
def test_server_code_cannot_send_auth_success_without_valid_scram_proof(answer: codes.Reply) -> None:
    session = session_after_ehlo()
    session.receive_data(SCRAM)
    session.next_event()
    with pytest.raises(LocalProtocolError):
        session.answer(answer)
    session.provide_scram_keys(SCRAM_KEYS["user"], nonce=SCRAM_NONCE)
    session.receive_data(SCRAM_FINAL.replace(b"Yz1i", b"Yz1j"))
    assert session.next_event() == ScramFinished("SCRAM-SHA-256", "user", ok=False)
    with pytest.raises(LocalProtocolError):
        session.answer(answer)
    session.answer(codes.LOGIN_FAILED)
    assert session.user is None


def test_server_session_raises_if_given_scram_keys_it_did_not_request() -> None:
    with pytest.raises(LocalProtocolError):
        session_after_ehlo().provide_scram_keys(SCRAM_KEYS["user"])


def test_session_can_be_shut_down_during_auth() -> None:
    for stream in (b"AUTH LOGIN\r\n", SCRAM, PLAIN):
        session = session_after_ehlo()
        session.receive_data(stream)
        session.next_event()
        session.reject(codes.SHUTTING_DOWN)
        assert (session.state, session.pending_event) == ("finished", None)


def test_auth_responses_have_a_higher_line_limit_than_commands() -> None:
    response = base64(b"\0user\0" + b"x" * 9205)
    assert len(response) == 12288 - 4  # leaves room for CRLF; base64 length is a multiple of four
    for blocks in ((response + b"\r\n",), octets(response + b"\r\n")):
        session = session_after_ehlo()
        assert play(session, b"AUTH PLAIN\r\n")[0] == ["334"]
        assert play(session, *blocks)[0] == ["535 5.7.8"]
        assert play(session, b"NOOP " + b"x" * 2042 + b"\r\n")[0] == ["500 5.5.2"]
        assert play(session, b"NOOP " + b"x" * 2041 + b"\r\n")[0] == ["250 2.0.0"]
    assert play(session_after_ehlo(), b"AUTH PLAIN " + response + b"\r\n")[0] == ["500 5.5.2"]


@pytest.mark.parametrize("size", [12287, 12288, 100_000])
def test_overlong_auth_response_aborts_exchange(size: int) -> None:
    for blocks in ((b"A" * size + b"\r\nNOOP\r\n",), octets(b"A" * size + b"\r\nNOOP\r\n")):
        session = session_after_ehlo()
        play(session, b"AUTH PLAIN\r\n")
        assert play(session, *blocks)[0] == ["500 5.5.6", "250 2.0.0"]
        assert session.buffered_bytes == 0


def test_unterminated_auth_response_is_not_buffered() -> None:
    session = session_after_ehlo()
    play(session, b"AUTH PLAIN\r\n")
    for _ in range(100):
        play(session, b"A" * 10_000)
        assert session.buffered_bytes < 13_000


def test_reconfigured_options_apply_to_later_commands() -> None:
    session = session_after_ehlo(dsn=False)
    assert play(session, b"MAIL FROM:<a@b.test> RET=FULL\r\n")[0] == ["555 5.5.4"]
    play(session, PLAIN)
    session.reconfigure(OPTIONS)
    session.receive_data(b"EHLO c.test\r\n")
    assert session.next_event() is None
    assert b"250-DSN\r\n" in session.data_to_send()
    assert session.user == "user"
    assert play(session, b"MAIL FROM:<a@b.test> RET=FULL\r\n")[0] == ["250 2.1.0"]


def test_repr_does_not_contain_password_or_scram_secret() -> None:
    session = session_after_ehlo(scram_secret=b"hush-hush")
    session.receive_data(PLAIN)
    event = session.next_event()
    assert repr(event) == "PasswordLogin(mechanism='PLAIN', user='user')"
    for thing in (event, session, session.options):
        assert "pencil" not in repr(thing)
        assert "hush" not in repr(thing)


# Arbitrary input


def octets(data: bytes) -> list[bytes]:
    return [data[i : i + 1] for i in range(len(data))]


_LINES = [
    *(b"EHLO c.test", b"HELO c", b"AUTH PLAIN", b"AUTH LOGIN", b"AUTH SCRAM-SHA-256", b"AUTH X", b"AUTH", b"*", b"="),
    *(PLAIN.strip(), WRONG.strip(), SCRAM.strip(), SCRAM_FINAL.strip(), b"", base64(b"user"), base64(b"pencil")),
    *(b"AUTH LOGIN dXNlcg==", b"AUTH PLAIN =", b"NOOP", b"MAIL FROM:<a@b.test> AUTH=<> REQUIRETLS", b"RSET", b"A" * 70),
    *(b"MAIL FROM:<a@b.test> RET=FULL ENVID=a+2Bb", b"RCPT TO:<c@d.test> NOTIFY=NEVER ORCPT=rfc822;x", b"QUIT"),
    *(b"AUTH PLAIN \xff", b"dXNlcg=", b"STARTTLS", b"DATA", b"."),
]
streams = st.one_of(
    st.lists(st.sampled_from(_LINES), max_size=25).map(lambda lines: b"EHLO c\r\n" + b"\r\n".join(lines) + b"\r\n"),
    st.lists(st.sampled_from([*_LINES, b"\r\n", b"\n", b"\0"]), max_size=15).map(b"".join),
)


@given(streams, st.data())
def test_auth_result_is_the_same_however_input_is_split(stream: bytes, data: st.DataObject) -> None:
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=6)))
    blocks = [stream[a:b] for a, b in zip([0, *cuts], [*cuts, len(stream)], strict=True)]
    whole = session_after_ehlo(max_errors=8, max_line_bytes=200)
    expected = play(whole, stream)
    for cut in (octets(stream), blocks):
        session = session_after_ehlo(max_errors=8, max_line_bytes=200)
        assert play(session, *cut) == expected
        assert (session.user, session.state, session.transaction) == (whole.user, whole.state, whole.transaction)


@given(streams)
def test_auth_is_never_attempted_without_tls(stream: bytes) -> None:
    session = ServerSession(OPTIONS)
    session.greet()
    _, events = play(session, stream.replace(b"STARTTLS", b"NOOP"))
    assert not any(isinstance(event, PasswordLogin | ScramKeysRequest | ScramFinished | StartTls) for event in events)
    assert session.user is None
