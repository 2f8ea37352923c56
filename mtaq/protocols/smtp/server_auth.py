"""SMTP AUTH framing (RFC 4954 §4).

Each client line produces a challenge, an event for the caller, or a rejection. The mechanisms are in
``mtaq.protocols.smtp.sasl``; the session decides when AUTH is allowed and counts failures.
"""

from __future__ import annotations

from binascii import Error as Base64Error
from binascii import a2b_base64

from mtaq.model.errors import LocalProtocolError
from mtaq.model.reply import Reply
from mtaq.protocols.smtp import codes, scram
from mtaq.protocols.smtp.sasl import MECHANISMS, SaslError, ScramSha256
from mtaq.protocols.smtp.server_events import PasswordLogin, ScramFinished, ScramKeysRequest

#: RFC 4954 §4: maximum response line including CRLF. The AUTH command itself has the normal command limit.
MAX_RESPONSE_BYTES = 12288

#: A 334 reply continues the exchange; any other reply ends it.
AuthStep = Reply | PasswordLogin | ScramKeysRequest | ScramFinished


class AuthExchange:
    """One AUTH exchange, using a mechanism from ``MECHANISMS``."""

    def __init__(self, mechanism: str) -> None:
        self._mechanism = MECHANISMS[mechanism]()

    def begin(self, initial_response: bytes) -> AuthStep:
        """Start the exchange with the AUTH command's optional initial response."""
        if not initial_response:
            return self._process_response(None)
        # RFC 4954 §4: "=" is an empty response.
        return self._decode(b"" if initial_response == b"=" else initial_response)

    def respond(self, line: bytes) -> AuthStep:
        """Process the client's next line."""
        if len(line) + 2 > MAX_RESPONSE_BYTES:
            return codes.AUTH_LINE_TOO_LONG
        return codes.AUTH_CANCELLED if line == b"*" else self._decode(line)

    def provide_keys(self, keys: scram.ScramKeys, *, nonce: str | None) -> Reply:
        """Supply the keys for a ``ScramKeysRequest`` and return the next challenge.

        Raises:
            LocalProtocolError: No keys were requested.
        """
        if not isinstance(self._mechanism, ScramSha256):
            raise LocalProtocolError("SCRAM keys were not requested")
        return codes.challenge(self._mechanism.provide_keys(keys, nonce=nonce or scram.new_nonce()))

    def _decode(self, text: bytes) -> AuthStep:
        try:
            response = a2b_base64(text.rstrip(b" \t"), strict_mode=True)  # some devices add trailing whitespace
        except Base64Error:
            return codes.BAD_BASE64
        return self._process_response(response)

    def _process_response(self, response: bytes | None) -> AuthStep:
        try:
            step = self._mechanism.respond(response)
        except SaslError as error:
            return error.reply
        return codes.challenge(step) if isinstance(step, bytes) else step
