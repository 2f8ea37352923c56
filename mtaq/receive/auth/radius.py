"""The ``radius://`` backend: a PAP Access-Request (RFC 2865).

Requests start with a Message-Authenticator, and replies without a valid one are dropped (RFC 3579 §3.2), because the
RFC 2865 authenticator alone can be forged within minutes (CVE-2024-3596). An eavesdropper with the shared secret can
read passwords, so use a trusted network.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import struct
from collections.abc import Awaitable, Callable, Iterator

from mtaq.model.login import AuthVerdict
from mtaq.net import streams
from mtaq.receive.auth.backend import TIMEOUT_S

_ACCESS_REQUEST, _ACCESS_ACCEPT, _ACCESS_REJECT, _ACCESS_CHALLENGE = 1, 2, 3, 11
_USER_NAME, _USER_PASSWORD, _SERVICE_TYPE, _CALLING_STATION, _NAS_IDENTIFIER, _MESSAGE_AUTHENTICATOR = (
    1, 2, 6, 31, 32, 80,
)  # fmt: skip
_AUTHENTICATE_ONLY = struct.pack("!I", 8)
_HEADER = struct.Struct("!BBH16s")
_MAX_PACKET_BYTES = 4096
_MAX_VALUE_BYTES = 253
_MAX_PASSWORD_BYTES = 128  # RFC 2865 §5.2
_RETRANSMIT_INTERVAL_S = 2.5
_REPLY_TIMEOUT_S = TIMEOUT_S - 1  # leaves time to report the cause of a timeout


class RadiusBackend:
    """Authenticates against a RADIUS server."""

    max_concurrency = 32

    def __init__(
        self,
        host: str,
        port: int,
        identifier: str,
        secret: str,
        *,
        exchange: Callable[..., Awaitable[bytes]] = streams.udp_exchange,
    ) -> None:
        self._host = host
        self._port = port
        self._identifier = identifier
        self._secret = secret.encode()
        self._udp_exchange = exchange

    @property
    def name(self) -> str:
        """The backend URL without the secret."""
        host = f"[{self._host}]" if ":" in self._host else self._host
        return f"radius://{self._identifier}@{host}:{self._port}"

    async def check(self, user: str, password: str, client_ip: str) -> AuthVerdict:
        """Send an Access-Request, retransmitting until a reply arrives."""
        if len(user.encode()) > _MAX_VALUE_BYTES or len(password.encode()) > _MAX_PASSWORD_BYTES:
            return AuthVerdict.REFUSED  # too long for RADIUS
        request = AccessRequest(user, password, self._secret, identifier=self._identifier, client_ip=client_ip)
        try:
            reply = await self._udp_exchange(
                self._host, self._port, request.packet,
                is_response=request.is_valid_reply, retransmit_s=_RETRANSMIT_INTERVAL_S, timeout_s=_REPLY_TIMEOUT_S,
            )  # fmt: skip
        except TimeoutError as error:
            raise request.explain_timeout(error) from error
        return AuthVerdict.ACCEPTED if reply[0] == _ACCESS_ACCEPT else AuthVerdict.REFUSED

    async def close(self) -> None:
        """Do nothing; there are no resources to release."""


class AccessRequest:
    """A RADIUS Access-Request packet, with methods to validate the server's reply.

    Attributes:
        packet: The encoded request.
    """

    def __init__(self, user: str, password: str, secret: bytes, *, identifier: str, client_ip: str) -> None:
        self._secret = secret
        self._packet_id = secrets.randbelow(256)
        self._authenticator = secrets.token_bytes(16)
        self._invalid_reply_count = 0
        attributes = [
            (_MESSAGE_AUTHENTICATOR, bytes(16)),
            (_USER_NAME, user.encode()),
            (_USER_PASSWORD, hide_password(password.encode(), secret, self._authenticator)),
            (_SERVICE_TYPE, _AUTHENTICATE_ONLY),
            (_NAS_IDENTIFIER, identifier.encode()),
            (_CALLING_STATION, client_ip.encode()),
        ]
        body = b"".join(bytes((attribute_type, 2 + len(value))) + value for attribute_type, value in attributes)
        unsigned_packet = (
            _HEADER.pack(_ACCESS_REQUEST, self._packet_id, _HEADER.size + len(body), self._authenticator) + body
        )
        start = _HEADER.size + 2
        self.packet = (
            unsigned_packet[:start] + hmac.digest(secret, unsigned_packet, "md5") + unsigned_packet[start + 16 :]
        )

    def is_valid_reply(self, datagram: bytes) -> bool:
        """Return whether *datagram* is a complete, authentic reply.

        An Access-Challenge is a valid reply, and is treated as a rejection.
        """
        if len(datagram) < _HEADER.size:
            return False
        code, packet_id, length, authenticator = _HEADER.unpack_from(datagram)
        if packet_id != self._packet_id or not _HEADER.size <= length <= min(len(datagram), _MAX_PACKET_BYTES):
            return False
        if code not in (_ACCESS_ACCEPT, _ACCESS_REJECT, _ACCESS_CHALLENGE):
            return False
        if not self._is_authentic(datagram[:length], authenticator):
            self._invalid_reply_count += 1
            return False
        return True

    def explain_timeout(self, error: TimeoutError) -> OSError:
        """Return a more specific error than the timeout if invalid replies were received."""
        if not self._invalid_reply_count:
            return error
        return OSError("the server's replies lack a valid Message-Authenticator; check the shared secret")

    def _is_authentic(self, reply: bytes, authenticator: bytes) -> bool:
        head, body = reply[:4], reply[_HEADER.size :]
        expected_authenticator = hashlib.md5(
            head + self._authenticator + body + self._secret, usedforsecurity=False
        ).digest()
        signature_offsets = [
            start
            for attribute_type, start, end in _iter_attributes(body)
            if attribute_type == _MESSAGE_AUTHENTICATOR and end - start == 16
        ]
        if not hmac.compare_digest(authenticator, expected_authenticator) or len(signature_offsets) != 1:
            return False
        start, end = signature_offsets[0], signature_offsets[0] + 16
        unsigned_packet = head + self._authenticator + body[:start] + bytes(16) + body[end:]
        return hmac.compare_digest(body[start:end], hmac.digest(self._secret, unsigned_packet, "md5"))


def hide_password(password: bytes, secret: bytes, authenticator: bytes) -> bytes:
    """Obfuscate a password of 1 to 128 bytes (RFC 2865 §5.2)."""
    padded_password = password + bytes(-len(password) % 16)
    result, previous_block = b"", authenticator
    for start in range(0, len(padded_password), 16):
        mask = hashlib.md5(secret + previous_block, usedforsecurity=False).digest()
        previous_block = bytes(a ^ b for a, b in zip(padded_password[start : start + 16], mask, strict=True))
        result += previous_block
    return result


def _iter_attributes(body: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield the type, start and end of each attribute value; nothing if *body* is malformed."""
    attributes, position = [], 0
    while position < len(body):
        length = body[position + 1] if position + 1 < len(body) else 0
        if length < 2 or position + length > len(body):
            return
        attributes.append((body[position], position + 2, position + length))
        position += length
    yield from attributes
