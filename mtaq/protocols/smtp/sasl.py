"""Server-side SASL mechanisms: PLAIN (RFC 4616), LOGIN and SCRAM-SHA-256 (RFC 5802, RFC 7677).

Credentials are returned as events for the caller to verify; ``mtaq.protocols.smtp.server_auth`` handles the SMTP
framing. An authorization identity other than the user is rejected. Usernames and passwords must be UTF-8 without
control characters, to prevent injection into logs and backends. Invalid responses raise ``SaslError``.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Protocol

from mtaq.model.errors import RemoteProtocolError
from mtaq.model.reply import Reply
from mtaq.protocols.smtp import codes, scram
from mtaq.protocols.smtp.server_events import PasswordLogin, ScramFinished, ScramKeysRequest

#: RFC 4616 §2 requires support for 255 octets; longer names are kept out of the logs.
MAX_USER_BYTES = 255

# C0, DEL, C1, the line and paragraph separators.
_find_control_char = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029]").search

#: The result of a client response: a challenge to send, or an event for the caller.
SaslStep = bytes | PasswordLogin | ScramKeysRequest | ScramFinished


class SaslError(RemoteProtocolError):
    """A malformed or disallowed SASL response. ``reply`` is always set."""

    reply: Reply


class Mechanism(Protocol):
    """The state of one SASL exchange."""

    def respond(self, response: bytes | None) -> SaslStep:
        """Process a client response; ``None`` starts an exchange with no initial response.

        Raises:
            SaslError: The exchange failed.
        """


class PlainMechanism:
    """PLAIN: authorization identity, username and password in one response (RFC 4616)."""

    def respond(self, response: bytes | None) -> SaslStep:
        """See ``Mechanism``."""
        if response is None:
            return b""
        parts = response.split(b"\0")
        if len(parts) != 3:
            raise _make_syntax_error()
        authzid, user, password = parts
        if authzid not in (b"", user):
            raise SaslError("authorization identity differs from the username", codes.LOGIN_FAILED)
        return _build_login("PLAIN", user, password)


class LoginMechanism:
    """LOGIN: nonstandard but widely used. The username may be sent as the initial response."""

    def __init__(self) -> None:
        self._user: bytes | None = None

    def respond(self, response: bytes | None) -> SaslStep:
        """See ``Mechanism``."""
        if response is None:
            return b"Username:"
        if self._user is None:
            self._user = response
            return b"Password:"
        return _build_login("LOGIN", self._user, response)


class ScramSha256:
    """SCRAM-SHA-256 challenge-response authentication; see ``mtaq.protocols.smtp.scram``."""

    def __init__(self) -> None:
        self._exchange: scram.ServerExchange | None = None
        self._is_verified = False

    def respond(self, response: bytes | None) -> SaslStep:
        """See ``Mechanism``."""
        if response is None:
            return b""
        try:
            return (
                self._handle_client_first(response)
                if self._exchange is None
                else self._handle_client_final(self._exchange, response)
            )
        except scram.ChannelBindingRequired as error:
            raise SaslError(str(error), codes.NO_CHANNEL_BINDING) from error
        except ValueError as error:
            raise _make_syntax_error() from error

    def provide_keys(self, keys: scram.ScramKeys, *, nonce: str) -> bytes:
        """Supply the keys for a ``ScramKeysRequest`` and return the next challenge."""
        assert self._exchange is not None
        return self._exchange.server_first(keys, nonce=nonce)

    def _handle_client_first(self, response: bytes) -> ScramKeysRequest:
        exchange = scram.ServerExchange(response)
        _check_user(exchange.user)
        self._exchange = exchange
        return ScramKeysRequest(scram.MECHANISM, exchange.user)

    def _handle_client_final(self, exchange: scram.ServerExchange, response: bytes) -> bytes | ScramFinished:
        if self._is_verified:
            if response:
                raise _make_syntax_error()
            return ScramFinished(scram.MECHANISM, exchange.user, ok=True)
        signature = exchange.server_final(response)
        if signature is None:
            return ScramFinished(scram.MECHANISM, exchange.user, ok=False)
        self._is_verified = True
        return signature


#: Keyed by the name advertised in EHLO.
MECHANISMS: dict[str, Callable[[], Mechanism]] = {
    "PLAIN": PlainMechanism,
    "LOGIN": LoginMechanism,
    scram.MECHANISM: ScramSha256,
}


def _build_login(mechanism: str, user: bytes, password: bytes) -> PasswordLogin:
    try:
        password_login = PasswordLogin(mechanism, user.decode("utf-8"), password.decode("utf-8"))
    except UnicodeDecodeError:
        raise _make_syntax_error() from None
    if _find_control_char(password_login.password):
        raise _make_syntax_error()
    _check_user(password_login.user)
    if not password:
        # Some LDAP servers treat an empty password as a successful anonymous bind (RFC 4513 §5.1.2).
        raise SaslError("empty password", codes.LOGIN_FAILED)
    return password_login


def _check_user(user: str) -> None:
    if _find_control_char(user):
        raise _make_syntax_error()
    if not user or len(user.encode()) > MAX_USER_BYTES:
        raise SaslError("username is empty or too long", codes.LOGIN_FAILED)


def _make_syntax_error() -> SaslError:
    return SaslError("malformed SASL response", codes.BAD_RESPONSE)
