"""The LDAP backend: bind requests, responses and DN escaping."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from mtaq.model.login import AuthVerdict
from mtaq.receive.auth.ldap import LdapBackend, build_bind_request, escape_dn_value, parse_bind_result

ACCEPTED, REFUSED, UNAVAILABLE = AuthVerdict.ACCEPTED, AuthVerdict.REFUSED, AuthVerdict.UNAVAILABLE

SUCCESS = bytes.fromhex("300c02010161070a010004000400")


def response(code: int) -> bytes:
    """A bind response with *code*."""
    return SUCCESS[:9] + bytes((code,)) + SUCCESS[10:]


@pytest.mark.parametrize(
    ("name", "wanted"),
    [
        ("ada", "ada"),
        ("ada.l-1_x@example.org", "ada.l-1_x@example.org"),
        ("x,dc=evil", "x\\2cdc\\3devil"),
        ("*)(uid=", "\\2a\\29\\28uid\\3d"),
        ("#41", "\\2341"),
        (" a ", "\\20a\\20"),
        ('"+;<>\\', "\\22\\2b\\3b\\3c\\3e\\5c"),
        ("a\0b", "a\\00b"),
        ("é", "\\c3\\a9"),
    ],
)
def test_special_characters_in_dn_are_escaped(name, wanted):
    assert escape_dn_value(name) == wanted


def test_builds_ldapv3_simple_bind_request():
    assert (
        build_bind_request("uid=a,dc=x", "pw") == bytes.fromhex("3018020101 6013 020103 040a") + b"uid=a,dc=x\x80\x02pw"
    )


def test_long_request_uses_multibyte_length():
    request = build_bind_request("uid=a,dc=x", "p" * 300)
    assert request[:4] == bytes.fromhex("30820146")
    assert request.endswith(b"\x80\x82\x01\x2c" + b"p" * 300)


def backend_receiving(*pieces: bytes):
    """Return a backend whose server sends *pieces* and closes the connection."""

    class Writer:
        def write(self, data: bytes) -> None:
            pass

        async def drain(self) -> None:
            pass

    @asynccontextmanager
    async def connect(host, port, *, tls, timeout_s):
        reader = asyncio.StreamReader()
        for piece in pieces:
            reader.feed_data(piece)
        reader.feed_eof()
        yield reader, Writer()

    return LdapBackend("host", 389, "dc=x", tls=False, connect=connect)


async def verdict(*pieces: bytes) -> AuthVerdict:
    """Return the verdict for a server response."""
    try:
        return await backend_receiving(*pieces).check("ada", "secret", "192.0.2.1")
    except OSError:
        return UNAVAILABLE


LONG_FORM = bytes.fromhex("308400000010 020101 618400000007 0a0100 0400 0400")
WITH_MORE = bytes.fromhex("3012 020101 6109 0a0100 0400 0400 8700 a002 3000")
NOT_REQUESTED = bytes.fromhex("300c 020100 6107 0a0100 0400 0400")
DISCONNECTION = bytes.fromhex("3024 020100 781f 0a0134 0400 0400 8a16") + b"1.3.6.1.4.1.1466.20036"


@pytest.mark.parametrize("message", [SUCCESS, LONG_FORM, WITH_MORE])
async def test_success_response_is_accepted_whole_or_byte_by_byte(message):
    assert await verdict(message) is ACCEPTED
    assert await verdict(*(message[n : n + 1] for n in range(len(message)))) is ACCEPTED


@pytest.mark.parametrize(
    ("code", "wanted"),
    [(0, ACCEPTED), (49, REFUSED), (32, REFUSED), (34, REFUSED), (48, REFUSED),
     (53, REFUSED), (19, REFUSED), (50, REFUSED), (8, UNAVAILABLE),
     (10, UNAVAILABLE), (14, UNAVAILABLE), (51, UNAVAILABLE), (52, UNAVAILABLE),
     (80, UNAVAILABLE), (1, UNAVAILABLE), (128, UNAVAILABLE)],
)  # fmt: skip
async def test_result_codes_map_to_verdicts(code, wanted):
    assert await verdict(response(code)) is wanted


@pytest.mark.parametrize("length", range(len(SUCCESS)))
async def test_truncated_ldap_response_is_a_temporary_failure(length):
    assert await verdict(SUCCESS[:length]) is UNAVAILABLE


@pytest.mark.parametrize("position", [0, 1, 2, 3, 5, 6, 7, 8, 10, 11, 12, 13])
@pytest.mark.parametrize("octet", [0x01, 0x7F, 0x80, 0x84, 0x85, 0xFF])
async def test_corrupted_response_is_never_accepted(position, octet):
    message = bytearray(SUCCESS)
    message[position] = octet
    damaged = bytes(message)
    if damaged != SUCCESS:
        assert await verdict(damaged + bytes(200)) is not ACCEPTED


@pytest.mark.parametrize(
    "message",
    [
        DISCONNECTION,
        NOT_REQUESTED,
        SUCCESS[:4] + b"\x02" + SUCCESS[5:],
        b"\x30\x80" + SUCCESS[2:] + b"\0\0",
        b"\x30\x84\xff\xff\xff\xff",
        b"\x30\x85\0\0\0\0\x0c" + SUCCESS[2:],
        b"HTTP/1.1 200 OK\r\n\r\n",
    ],
)
async def test_unexpected_ldap_message_is_a_temporary_failure(message):
    assert await verdict(message) is UNAVAILABLE


def test_malformed_bind_result_raises_os_error():
    for data in (
        b"",
        b"\x02",
        b"\x02\x01",
        b"\x02\x85\1\1\1\1\1",
        b"\x02\x81",
        b"\x02\x01\x01\x61\x84\xff\xff\xff\xff",
    ):
        with pytest.raises(OSError, match="invalid LDAP"):
            parse_bind_result(data)


async def test_empty_password_is_rejected_without_binding():
    """LDAP servers treat it as an anonymous bind and report success."""
    assert await backend_receiving(SUCCESS).check("ada", "", "192.0.2.1") is REFUSED
