"""The RADIUS backend: requests, replies and forged replies."""

from __future__ import annotations

import hashlib
import hmac

import pytest

from mtaq.model.login import AuthVerdict
from mtaq.receive.auth.radius import AccessRequest, RadiusBackend, hide_password

ACCEPTED, REFUSED = AuthVerdict.ACCEPTED, AuthVerdict.REFUSED

SECRET = b"shared"
ACCEPT, REJECT, CHALLENGE = 2, 3, 11


def request(password: str = "secret") -> AccessRequest:
    """Return an Access-Request for the user ada."""
    return AccessRequest("ada", password, SECRET, identifier="mtaq", client_ip="192.0.2.1")


def reply_to(packet: bytes, code: int = ACCEPT, *, attributes: bytes = b"", signed: bool = True,
             secret: bytes = SECRET, number: int | None = None) -> bytes:  # fmt: skip
    """A server's reply (RFC 2865 §3, RFC 3579 §3.2)."""
    body = (b"\x50\x12" + bytes(16) if signed else b"") + attributes
    head = bytes((code, packet[1] if number is None else number)) + (20 + len(body)).to_bytes(2)
    if signed:
        signature = hmac.digest(secret, head + packet[4:20] + body, "md5")
        body = b"\x50\x12" + signature + attributes
    return head + hashlib.md5(head + packet[4:20] + body + secret).digest() + body


def attributes_of(packet: bytes) -> list[tuple[int, bytes]]:
    """Return the packet's (type, value) pairs."""
    found, rest = [], packet[20:]
    while rest:
        found.append((rest[0], rest[2 : rest[1]]))
        rest = rest[rest[1] :]
    return found


def test_request_is_signed_and_hides_password():
    packet = request().packet
    assert packet[0] == 1
    assert int.from_bytes(packet[2:4]) == len(packet)
    found = attributes_of(packet)
    assert [kind for kind, _ in found] == [80, 1, 2, 6, 32, 31]
    assert dict(found)[1] == b"ada"
    assert dict(found)[31] == b"192.0.2.1"
    assert b"secret" not in packet
    unsigned = packet[:22] + bytes(16) + packet[38:]
    assert found[0][1] == hmac.digest(SECRET, unsigned, "md5")


def test_each_request_has_a_unique_authenticator():
    assert request().packet[4:20] != request().packet[4:20]


def test_password_hiding_matches_rfc_example():
    """See RFC 2865 §7.1."""
    authenticator = bytes.fromhex("0f403f9473978057bd83d5cb98f4227a")
    assert hide_password(b"arctangent", b"xyzzy5461", authenticator).hex() == "0dbe708d93d413ce3196e43f782a0aee"


def test_long_password_blocks_are_chained():
    """See RFC 2865 §5.2."""
    authenticator = bytes(range(16))
    whole = hide_password(b"x" * 40, SECRET, authenticator)
    assert len(whole) == 48
    assert whole[:16] == hide_password(b"x" * 16, SECRET, authenticator)
    assert whole[16:32] == hide_password(b"x" * 16, SECRET, whole[:16])


@pytest.mark.parametrize("code", [ACCEPT, REJECT, CHALLENGE])
def test_signed_reply_is_valid_despite_extra_attributes_or_padding(code):
    access_request = request()
    assert access_request.is_valid_reply(reply_to(access_request.packet, code))
    assert access_request.is_valid_reply(reply_to(access_request.packet, code, attributes=b"\x12\x07hello"))
    assert access_request.is_valid_reply(reply_to(access_request.packet, code) + b"padding")


def test_reply_without_message_authenticator_is_invalid():
    """Such a reply can be forged (CVE-2024-3596)."""
    access_request = request()
    assert not access_request.is_valid_reply(reply_to(access_request.packet, signed=False))
    assert not access_request.is_valid_reply(
        reply_to(access_request.packet, signed=False, attributes=b"\x12\x12" + bytes(16))
    )


def test_forged_or_corrupted_reply_is_invalid():
    access_request, other = request(), request()
    good = reply_to(access_request.packet, attributes=b"\x12\x07hello")
    assert not access_request.is_valid_reply(reply_to(access_request.packet, secret=b"guessed"))
    assert not access_request.is_valid_reply(reply_to(other.packet, number=access_request.packet[1]))
    assert not access_request.is_valid_reply(reply_to(access_request.packet, number=access_request.packet[1] ^ 1))
    assert not any(
        access_request.is_valid_reply(reply_to(access_request.packet, code)) for code in (0, 1, 4, 5, 12, 255)
    )
    for position in range(len(good)):
        changed = bytes((*good[:position], good[position] ^ 1, *good[position + 1 :]))
        assert not access_request.is_valid_reply(changed), position


def test_reject_altered_to_accept_is_invalid():
    access_request = request()
    assert not access_request.is_valid_reply(b"\x02" + reply_to(access_request.packet, REJECT)[1:])


@pytest.mark.parametrize("attributes", [b"\x12", b"\x12\x00", b"\x12\x01", b"\x12\x09hello", b"\x50\x12" + bytes(16),
                                        b"\x50\x03x"])  # fmt: skip
def test_reply_with_malformed_attributes_is_invalid(attributes):
    access_request = request()
    if attributes == b"\x50\x03x":
        assert not access_request.is_valid_reply(reply_to(access_request.packet, signed=False, attributes=attributes))
    else:
        assert not access_request.is_valid_reply(reply_to(access_request.packet, attributes=attributes))


def test_truncated_reply_is_invalid():
    access_request = request()
    good = reply_to(access_request.packet)
    assert not any(access_request.is_valid_reply(good[:length]) for length in range(len(good)))


@pytest.mark.parametrize(
    ("code", "verdict"),
    [(ACCEPT, ACCEPTED), (REJECT, REFUSED), (CHALLENGE, REFUSED)],
)
async def test_only_access_accept_authenticates_user(code, verdict):
    async def exchange(host, port, datagram, *, is_response, retransmit_s, timeout_s):
        assert not is_response(reply_to(datagram, ACCEPT, signed=False))
        reply = reply_to(datagram, code)
        assert is_response(reply)
        return reply

    server = RadiusBackend("host", 1812, "mtaq", SECRET.decode(), exchange=exchange)
    assert await server.check("ada", "secret", "192.0.2.1") is verdict
    assert server.name == "radius://mtaq@host:1812"


async def test_error_distinguishes_unsigned_replies_from_timeout():
    async def forged(host, port, datagram, *, is_response, retransmit_s, timeout_s):
        is_response(reply_to(datagram, signed=False))
        raise TimeoutError

    async def silent(host, port, datagram, *, is_response, retransmit_s, timeout_s):
        raise TimeoutError

    with pytest.raises(OSError, match="Message-Authenticator"):
        await RadiusBackend("host", 1812, "mtaq", "s", exchange=forged).check("ada", "secret", "192.0.2.1")
    with pytest.raises(TimeoutError):
        await RadiusBackend("host", 1812, "mtaq", "s", exchange=silent).check("ada", "secret", "192.0.2.1")


@pytest.mark.parametrize(("user", "password"), [("a" * 254, "x"), ("ada", "x" * 129)])
async def test_oversized_credentials_are_rejected_without_request(user, password):
    server = RadiusBackend("host", 1812, "mtaq", "s", exchange=None)
    assert await server.check(user, password, "192.0.2.1") is REFUSED
