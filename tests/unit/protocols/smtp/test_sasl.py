"""Server-side SASL mechanisms."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.sasl import MECHANISMS, Mechanism, SaslError, ScramSha256
from mtaq.protocols.smtp.server_events import PasswordLogin, ScramFinished, ScramKeysRequest
from tests.unit.protocols.smtp.test_scram import CLIENT_FINAL, CLIENT_FIRST, PENCIL, SERVER_FINAL, SERVER_NONCE

pytestmark = pytest.mark.compiled


def refusal(mechanism: Mechanism, response: bytes) -> str:
    with pytest.raises(SaslError) as caught:
        mechanism.respond(response)
    return f"{caught.value.reply.code} {caught.value.reply.status}"


def plain() -> Mechanism:
    return MECHANISMS["PLAIN"]()


def test_plain_yields_user_and_password() -> None:
    """See RFC 4616."""
    mechanism = plain()
    assert mechanism.respond(None) == b""
    assert mechanism.respond(b"\0tim\0tanstaaftanstaaf") == PasswordLogin("PLAIN", "tim", "tanstaaftanstaaf")


def test_plain_accepts_utf8_credentials() -> None:
    assert plain().respond("\0tím\0\U0001f511 ".encode()) == PasswordLogin("PLAIN", "tím", "\U0001f511 ")


def test_plain_accepts_authzid_equal_to_user() -> None:
    assert plain().respond(b"tim\0tim\0x") == PasswordLogin("PLAIN", "tim", "x")


@pytest.mark.parametrize(
    ("response", "code"),
    [
        *((response, "501 5.5.2") for response in (b"", b"tim", b"\0tim", b"\0tim\0x\0", b"a\0b\0c\0d")),
        *((response, "501 5.5.2") for response in (b"\0\xff\0x", b"\0tim\0\xff", b"\0ti\nm\0x", b"\0tim\0x\r\ny")),
        *((response, "501 5.5.2") for response in (b"\0tim\0\x1b[2J", b"\0\xc2\x85\0x", "\0a\u2028\0x".encode())),
        *((response, "535 5.7.8") for response in (b"kurt\0tim\0x", b"\0\0x", b"\0tim\0", b"\0\0")),
        (b"\0" + b"x" * 256 + b"\0x", "535 5.7.8"),
    ],
)
def test_plain_rejects_malformed_response_or_other_authzid(response: bytes, code: str) -> None:
    assert refusal(plain(), response) == code


def test_login_prompts_for_user_then_password() -> None:
    mechanism = MECHANISMS["LOGIN"]()
    assert mechanism.respond(None) == b"Username:"
    assert mechanism.respond(b"tim") == b"Password:"
    assert mechanism.respond(b"x") == PasswordLogin("LOGIN", "tim", "x")


@pytest.mark.parametrize(
    ("user", "password", "code"),
    [(b"", b"x", "535 5.7.8"), (b"tim", b"", "535 5.7.8"), (b"a\0b", b"x", "501 5.5.2"), (b"a", b"\n", "501 5.5.2")],
)
def test_login_rejects_empty_or_malformed_credentials(user: bytes, password: bytes, code: str) -> None:
    mechanism = MECHANISMS["LOGIN"]()
    assert mechanism.respond(user) == b"Password:"
    assert refusal(mechanism, password) == code


def start_scram() -> ScramSha256:
    mechanism = ScramSha256()
    assert mechanism.respond(CLIENT_FIRST) == ScramKeysRequest("SCRAM-SHA-256", "user")
    assert mechanism.provide_keys(PENCIL, nonce=SERVER_NONCE).startswith(b"r=")
    return mechanism


def test_scram_exchange_succeeds() -> None:
    mechanism = start_scram()
    assert mechanism.respond(CLIENT_FINAL) == SERVER_FINAL
    assert mechanism.respond(b"") == ScramFinished("SCRAM-SHA-256", "user", ok=True)


def test_scram_without_initial_response_sends_empty_challenge() -> None:
    assert ScramSha256().respond(None) == b""


def test_wrong_scram_proof_fails_without_server_signature() -> None:
    assert start_scram().respond(CLIENT_FINAL.replace(b"p=dHz", b"p=eHz")) == ScramFinished(
        "SCRAM-SHA-256", "user", ok=False
    )


def test_scram_rejects_nonempty_final_response() -> None:
    mechanism = start_scram()
    mechanism.respond(CLIENT_FINAL)
    assert refusal(mechanism, b"x") == "501 5.5.2"


@pytest.mark.parametrize(
    ("response", "code"),
    [(b"", "501 5.5.2"), (b"p=tls-exporter,,n=a,r=b", "504 5.5.4"), (b"n,,n=" + b"x" * 256 + b",r=b", "535 5.7.8")],
)
def test_scram_rejects_invalid_first_message(response: bytes, code: str) -> None:
    assert refusal(ScramSha256(), response) == code


def test_malformed_scram_final_message_is_a_syntax_error() -> None:
    assert refusal(start_scram(), b"c=biws") == "501 5.5.2"


@given(st.sampled_from(sorted(MECHANISMS)), st.lists(st.binary(max_size=30), max_size=4))
def test_arbitrary_responses_raise_only_sasl_error(name: str, responses: list[bytes]) -> None:
    mechanism = MECHANISMS[name]()
    with contextlib.suppress(SaslError):
        for response in responses:
            following = mechanism.respond(response)
            if isinstance(following, ScramKeysRequest):
                assert isinstance(mechanism, ScramSha256)
                mechanism.provide_keys(PENCIL, nonce=SERVER_NONCE)
            elif not isinstance(following, bytes):
                assert following != ScramFinished("SCRAM-SHA-256", "user", ok=True)
                return


def test_error_does_not_echo_client_input() -> None:
    with pytest.raises(SaslError) as caught:
        plain().respond(b"secret")
    assert caught.value.reply is codes.BAD_RESPONSE
    assert "secret" not in str(caught.value)
