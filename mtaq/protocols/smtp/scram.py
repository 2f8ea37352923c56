"""Server-side SCRAM-SHA-256 (RFC 5802, RFC 7677).

The caller supplies the keys and nonce. Channel binding is not offered: clients that merely support it (``y``) are
accepted, and clients that require it (``p``) are rejected. Unknown users go through the same exchange with fake keys.
Malformed messages raise ``ValueError``; a wrong proof returns ``None``.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from binascii import Error as Base64Error
from binascii import a2b_base64, b2a_base64
from dataclasses import dataclass, field

from mtaq.protocols.smtp.saslprep import saslprep

MECHANISM = "SCRAM-SHA-256"

#: The RFC 7677 §4 minimum. More would gain little: the exchange runs over TLS, and we hold these passwords in
#: plaintext.
ITERATIONS = 4096

_SALT_BYTES = 16
_KEY_BYTES = 32

# gs2-header, username and nonce. Mandatory extensions (``m=``) are not supported.
_match_client_first = re.compile(
    rb"((n|y|p=[A-Za-z0-9.-]+),(?:a=([^,]+))?,)(n=([^,]+),r=([!-+\--~]+)(?:,.*)?)", re.DOTALL
).fullmatch
_match_client_final = re.compile(
    rb"(c=([A-Za-z0-9+/=]+),r=([!-+\--~]+)(?:,.*)?),p=([A-Za-z0-9+/=]+)", re.DOTALL
).fullmatch
_find_bad_escape = re.compile(r"=(?!2C|3D)").search


class ChannelBindingRequired(ValueError):
    """The client requires channel binding (RFC 5802 §6)."""


@dataclass(frozen=True, slots=True)
class ScramKeys:
    """The server-side password verifier (RFC 5802 §3). It cannot be used to log in elsewhere.

    Attributes:
        salt: Arbitrary octets, constant per user.
        iterations: The key derivation iteration count, at least 4096.
        stored_key: ``H(ClientKey)``.
        server_key: The key that authenticates the server to the client.
    """

    salt: bytes
    iterations: int
    stored_key: bytes = field(repr=False)
    server_key: bytes = field(repr=False)


def derive_keys(password: str, *, salt: bytes, iterations: int = ITERATIONS) -> ScramKeys:
    """Derive the SCRAM keys for a password (RFC 5802 §3). Takes a few milliseconds.

    Raises:
        ValueError: SASLprep rejects the password.
    """
    salted_password = hashlib.pbkdf2_hmac("sha256", saslprep(password).encode(), salt, iterations)
    stored_key = hashlib.sha256(_hmac(salted_password, b"Client Key")).digest()
    return ScramKeys(salt, iterations, stored_key, _hmac(salted_password, b"Server Key"))


def derive_salt(user: str, *, secret: bytes) -> bytes:
    """Derive a stable salt for a user without stored keys. It is unpredictable without *secret*."""
    return _hmac(secret, b"salt\0" + user.encode())[:_SALT_BYTES]


def make_fake_keys(user: str, *, secret: bytes) -> ScramKeys:
    """Return stable, plausible keys for an unknown user. No password matches them."""
    stored_key, server_key = (_hmac(secret, label + user.encode()) for label in (b"stored\0", b"server\0"))
    return ScramKeys(derive_salt(user, secret=secret), ITERATIONS, stored_key, server_key)


def new_nonce() -> str:
    """Return the server's part of a nonce (RFC 5802 §5.1)."""
    return secrets.token_urlsafe(18)


class ServerExchange:
    """One SCRAM exchange.

    Attributes:
        user: The username, normalized with SASLprep.
    """

    __slots__ = ("_auth_message", "_client_first_bare", "_gs2_header", "_keys", "_nonce", "user")

    def __init__(self, client_first: bytes) -> None:
        """Parse the client-first-message (RFC 5802 §7).

        Raises:
            ChannelBindingRequired: The client requires channel binding.
            ValueError: The message is malformed.
        """
        match = _match_client_first(client_first)
        if match is None:
            raise ValueError("malformed SCRAM client-first-message")
        self._gs2_header, channel_binding_flag, authzid, self._client_first_bare, name, self._nonce = match.groups()
        if channel_binding_flag.startswith(b"p"):
            raise ChannelBindingRequired("channel binding is not offered")
        if authzid is not None and authzid != name:
            raise ValueError("authorization identity differs from the username")
        self.user = _decode_saslname(name)
        self._auth_message = b""
        self._keys: ScramKeys | None = None

    def server_first(self, keys: ScramKeys, *, nonce: str) -> bytes:
        """Return the server's first message (RFC 5802 §5)."""
        self._keys = keys
        self._nonce += nonce.encode("ascii")
        message = b"r=%b,s=%b,i=%d" % (self._nonce, _b64encode(keys.salt), keys.iterations)
        self._auth_message = b"%b,%b," % (self._client_first_bare, message)
        return message

    def server_final(self, client_final: bytes) -> bytes | None:
        """Verify the client-final-message.

        Returns:
            The server-final-message, or ``None`` if the password is wrong or the exchange was tampered with.

        Raises:
            ValueError: The message is malformed.
        """
        match = _match_client_final(client_final)
        if match is None:
            raise ValueError("malformed SCRAM client-final-message")
        without_proof, binding, nonce, proof = match.groups()
        is_same_exchange = _b64decode(binding) == self._gs2_header and nonce == self._nonce
        return self._verify_proof(self._auth_message + without_proof, _b64decode(proof)) if is_same_exchange else None

    def _verify_proof(self, auth_message: bytes, proof: bytes) -> bytes | None:
        keys = self._keys
        assert keys is not None
        if len(proof) != _KEY_BYTES:
            return None
        client_signature = _hmac(keys.stored_key, auth_message)
        client_key = bytes(a ^ b for a, b in zip(proof, client_signature, strict=True))
        if not hmac.compare_digest(hashlib.sha256(client_key).digest(), keys.stored_key):
            return None
        return b"v=" + _b64encode(_hmac(keys.server_key, auth_message))


def _decode_saslname(name: bytes) -> str:
    """Decode a saslname (RFC 5802 §5.1)."""
    text = name.decode("utf-8")  # UnicodeDecodeError is a ValueError
    if _find_bad_escape(text):
        raise ValueError("unescaped = in the username")
    user = saslprep(text.replace("=2C", ",").replace("=3D", "="))
    if not user:
        raise ValueError("empty username")
    return user


def _hmac(key: bytes, message: bytes) -> bytes:
    return hmac.digest(key, message, "sha256")


def _b64encode(data: bytes) -> bytes:
    return b2a_base64(data, newline=False)


def _b64decode(text: bytes) -> bytes:
    try:
        return a2b_base64(text, strict_mode=True)
    except Base64Error:  # already a ValueError, but its message contains peer input
        raise ValueError("not base64") from None
