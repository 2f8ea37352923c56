"""The ``ldap(s)://`` backend: a simple bind as ``uid=<user>,base_dn`` (RFC 4513 §5.1.3).

Each login uses one connection for a bind and an unbind, BER-encoded here (RFC 4511 §5.1). The authenticator already
rejects empty passwords, but this backend checks again, because LDAP servers report success for a bind with an empty
password (RFC 4513 §5.1.2).
"""

from __future__ import annotations

import asyncio
import errno
import re
import ssl
from collections.abc import Callable
from typing import Any

from mtaq.model.login import AuthVerdict
from mtaq.net.streams import open_stream
from mtaq.receive.auth.backend import TIMEOUT_S

_SEQUENCE, _INTEGER, _ENUMERATED, _OCTET_STRING = 0x30, 0x02, 0x0A, 0x04
_BIND_REQUEST, _BIND_RESPONSE, _UNBIND_REQUEST = 0x60, 0x61, 0x42
_SIMPLE_AUTH, _REFERRAL, _SASL_CREDENTIALS, _CONTROLS = 0x80, 0xA3, 0x87, 0xA0
_MESSAGE_ID = 1
_MAX_MESSAGE_BYTES = 65_536

_SUCCESS = 0
#: constraintViolation (too many tries), noSuchObject, invalidDNSyntax, inappropriateAuthentication (no password),
#: invalidCredentials, insufficientAccessRights, unwillingToPerform (locked): RFC 4511 appendix A.
_REJECTION_CODES = {19, 32, 34, 48, 49, 50, 53}

_escape_bytes = re.compile(rb"[^A-Za-z0-9@._-]").sub


class LdapBackend:
    """Authenticates against an LDAP server."""

    max_concurrency = 32

    def __init__(
        self,
        host: str,
        port: int,
        base_dn: str,
        *,
        tls: bool | ssl.SSLContext,
        connect: Callable[..., Any] = open_stream,
    ) -> None:
        self._host = host
        self._port = port
        self._base_dn = base_dn
        self._tls = tls
        self._connect = connect

    @property
    def name(self) -> str:
        """The backend URL."""
        host = f"[{self._host}]" if ":" in self._host else self._host
        return f"{'ldaps' if self._tls else 'ldap'}://{host}:{self._port}/{self._base_dn}"

    async def check(self, user: str, password: str, client_ip: str) -> AuthVerdict:
        """Attempt a bind with the credentials."""
        if not password:
            return AuthVerdict.REFUSED
        request = build_bind_request(f"uid={escape_dn_value(user)},{self._base_dn}", password)
        async with self._connect(self._host, self._port, tls=self._tls, timeout_s=TIMEOUT_S) as (reader, writer):
            writer.write(request)
            code = parse_bind_result(await _read_message(reader))
            writer.write(_UNBIND)
            await writer.drain()
        if code == _SUCCESS:
            return AuthVerdict.ACCEPTED
        if code in _REJECTION_CODES:
            return AuthVerdict.REFUSED
        raise OSError(f"the LDAP bind failed with result code {code}")

    async def close(self) -> None:
        """Do nothing; there are no resources to release."""


def escape_dn_value(value: str) -> str:
    """Hex-escape the special characters in a DN attribute value (RFC 4514 §2.4)."""
    return _escape_bytes(lambda match: b"\\%02x" % match[0][0], value.encode()).decode()


def build_bind_request(dn: str, password: str) -> bytes:
    """Return a simple bind request (RFC 4511 §4.2)."""
    bind_fields = (
        _encode_tlv(_INTEGER, b"\x03")
        + _encode_tlv(_OCTET_STRING, dn.encode())
        + _encode_tlv(_SIMPLE_AUTH, password.encode())
    )
    return _encode_message(_encode_tlv(_BIND_REQUEST, bind_fields))


def parse_bind_result(message: bytes) -> int:
    """Return the result code from the contents of a bind response LDAPMessage (RFC 4511 §4.2.2).

    Raises:
        OSError: The response is malformed or does not match the request.
    """
    message_id, rest = _split_element(message, _INTEGER)
    response, rest = _split_element(rest, _BIND_RESPONSE)
    _expect_only(rest, _CONTROLS)
    code, rest = _split_element(response, _ENUMERATED)
    _matched_dn, rest = _split_element(rest, _OCTET_STRING)
    _diagnostic, rest = _split_element(rest, _OCTET_STRING)
    _expect_only(rest, _REFERRAL, _SASL_CREDENTIALS)
    if int.from_bytes(message_id) != _MESSAGE_ID or len(code) != 1 or code[0] > 127:
        raise _make_protocol_error()
    return code[0]


async def _read_message(reader: asyncio.StreamReader) -> bytes:
    try:
        tag, length = await reader.readexactly(2)
        if length > 0x80:
            if length > 0x84:
                raise _make_protocol_error()
            length = int.from_bytes(await reader.readexactly(length - 0x80))
        elif length == 0x80:  # the indefinite form is not used in LDAP
            raise _make_protocol_error()
        if tag != _SEQUENCE or length > _MAX_MESSAGE_BYTES:
            raise _make_protocol_error()
        return await reader.readexactly(length)
    except asyncio.IncompleteReadError:
        raise OSError(errno.ECONNRESET, "the LDAP server closed the connection") from None


def _split_element(data: bytes, tag: int) -> tuple[bytes, bytes]:
    """Return the content of the first BER element, which must have the given tag, and the remaining bytes."""
    if len(data) < 2 or data[0] != tag:
        raise _make_protocol_error()
    length, start = data[1], 2
    if length >= 0x80:
        start += length - 0x80
        if not 2 < start <= min(6, len(data)):
            raise _make_protocol_error()
        length = int.from_bytes(data[2:start])
    if start + length > len(data):
        raise _make_protocol_error()
    return data[start : start + length], data[start + length :]


def _expect_only(data: bytes, *tags: int) -> None:
    """Check that every remaining BER element has one of the allowed tags."""
    while data:
        if data[0] not in tags:
            raise _make_protocol_error()
        _, data = _split_element(data, data[0])


def _encode_tlv(tag: int, content: bytes) -> bytes:
    length = len(content)
    if length < 0x80:
        return bytes((tag, length)) + content
    length_bytes = length.to_bytes((length.bit_length() + 7) // 8)
    return bytes((tag, 0x80 + len(length_bytes))) + length_bytes + content


def _encode_message(operation: bytes) -> bytes:
    return _encode_tlv(_SEQUENCE, _encode_tlv(_INTEGER, bytes((_MESSAGE_ID,))) + operation)


def _make_protocol_error() -> OSError:
    return OSError(errno.EPROTO, "invalid LDAP bind response")


_UNBIND = _encode_tlv(_SEQUENCE, _encode_tlv(_INTEGER, bytes((_MESSAGE_ID + 1,))) + _encode_tlv(_UNBIND_REQUEST, b""))
