"""Parser for the HAProxy PROXY protocol, versions 1 and 2.

The listener decides which peers may send a header. Parsing is strict, because the header determines the client's
identity: any deviation raises ``MalformedHeader``.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address

from mtaq.model.ip import plain_address
from mtaq.model.message import TlsFacts

#: Maximum version 1 line length including CRLF, from the specification.
V1_MAX_BYTES = 107

#: The fixed part of a version 2 header: signature, version and command, family, and length.
V2_FIXED_BYTES = 16

#: Addresses need at most 216 bytes and HAProxy's TLVs a few hundred more. nginx uses the same limit.
V2_MAX_REST_BYTES = 4096

#: Maximum size of any header.
MAX_BYTES = V2_FIXED_BYTES + V2_MAX_REST_BYTES

_V1_START = b"PROXY "
_V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
_LOCAL, _PROXY = 0x20, 0x21
_UNSPEC, _TCP4, _TCP6, _UNIX = 0x00, 0x11, 0x21, 0x31
#: Address block size for each family and transport.
_ADDRESS_BYTES = {_UNSPEC: 0, _TCP4: 12, _TCP6: 36, _UNIX: 216}

_TYPE_CRC32C, _TYPE_SSL = 0x03, 0x20
_SSL_VERSION, _SSL_CN, _SSL_CIPHER = 0x21, 0x22, 0x23
_CLIENT_SSL, _CLIENT_CERT = 0x01, 0x02 | 0x04

_parse_v1 = re.compile(
    rb"PROXY (?:(UNKNOWN)(?: [^\r\n]*)?|(TCP[46]) ([0-9A-Fa-f:.]+) ([0-9A-Fa-f:.]+)"
    rb" (0|[1-9][0-9]{0,4}) (0|[1-9][0-9]{0,4}))\r\n"
).fullmatch
_is_word = re.compile(r"[!-~]{1,100}").fullmatch


class MalformedHeader(ValueError):
    """The input is not a valid PROXY header."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProxyHeader:
    """A parsed PROXY header.

    Attributes:
        is_local: Whether this is the proxy's own connection, such as a health check.
        source: The client's IP and port; if ``None``, the proxy's are used.
        destination: The IP and port that the client connected to; ``None`` if ``source`` is.
        tls: TLS details between client and proxy, if reported. The cipher may be empty.
        client_name: Common name of the client certificate, if the proxy verified one.
    """

    is_local: bool = False
    source: tuple[str, int] | None = None
    destination: tuple[str, int] | None = None
    tls: TlsFacts | None = None
    client_name: str | None = None


class HeaderParser:
    """Incremental PROXY header parser; ``header`` is ``None`` until it is complete."""

    def __init__(self) -> None:
        self.header: ProxyHeader | None = None
        self._start = bytearray()

    @property
    def begun(self) -> bool:
        """Whether any input has been received."""
        return bool(self._start)

    def feed(self, data: bytes) -> int:
        """Parse more input and return how many bytes of *data* belong to the header.

        Raises:
            MalformedHeader: The input cannot be a valid header.
        """
        known = len(self._start)
        self._start += data
        end = _end(self._start)
        if end is None:
            return len(data)
        self.header = _parsed(bytes(self._start[:end]))
        return end - known


def _end(start: bytearray) -> int | None:
    """Return the length of the header at the start of *data*, or ``None`` if it is incomplete."""
    if _V2_SIGNATURE.startswith(start[: len(_V2_SIGNATURE)]):
        return _end_of_v2(start)
    if _V1_START.startswith(start[: len(_V1_START)]):
        return _end_of_v1(start)
    raise MalformedHeader("no PROXY header")


def _end_of_v1(start: bytearray) -> int | None:
    end = start.find(b"\n", 0, V1_MAX_BYTES) + 1
    if end:
        return end
    if len(start) >= V1_MAX_BYTES:
        raise MalformedHeader(f"no end of line within {V1_MAX_BYTES} bytes")
    return None


def _end_of_v2(start: bytearray) -> int | None:
    if len(start) > 12 and start[12] not in (_LOCAL, _PROXY):
        raise MalformedHeader(f"unknown version and command {start[12]:#04x}")
    if len(start) < V2_FIXED_BYTES:
        return None
    rest_bytes = int.from_bytes(start[14:16], "big")
    if rest_bytes > V2_MAX_REST_BYTES:
        raise MalformedHeader(f"header length {rest_bytes} exceeds the limit of {V2_MAX_REST_BYTES} bytes")
    end = V2_FIXED_BYTES + rest_bytes
    return end if len(start) >= end else None


def _parsed(header: bytes) -> ProxyHeader:
    return _parsed_v1(header) if header.startswith(_V1_START) else _parsed_v2(header)


def _parsed_v1(line: bytes) -> ProxyHeader:
    match = _parse_v1(line)
    if match is None:
        raise MalformedHeader("malformed version 1 header")
    if match[1]:  # the rest of an UNKNOWN line must be ignored
        return ProxyHeader()
    family = IPv4Address if match[2] == b"TCP4" else IPv6Address
    try:
        source, destination = (str(plain_address(family(ip.decode("ascii")))) for ip in (match[3], match[4]))
    except ValueError:
        raise MalformedHeader("invalid address for the address family") from None
    source_port, destination_port = int(match[5]), int(match[6])
    if max(source_port, destination_port) > 65535:
        raise MalformedHeader("a port is above 65535")
    return ProxyHeader(source=(source, source_port), destination=(destination, destination_port))


def _parsed_v2(header: bytes) -> ProxyHeader:
    if header[12] == _LOCAL:  # all other fields of a LOCAL header must be ignored
        return ProxyHeader(is_local=True)
    family = header[13]
    if family not in _ADDRESS_BYTES:
        raise MalformedHeader(f"unsupported family and transport {family:#04x}; expected TCP")
    if family == _UNSPEC:  # the address length is unknown, so TLVs cannot be located
        return ProxyHeader()
    tlvs_start = V2_FIXED_BYTES + _ADDRESS_BYTES[family]
    if len(header) < tlvs_start:
        raise MalformedHeader("truncated address block")
    source, destination = _endpoints(family, header[V2_FIXED_BYTES:tlvs_start])
    tls, client_name = None, None
    for kind, start, value in _tlvs(header, tlvs_start):
        if kind == _TYPE_CRC32C:
            _check_sum(header, start, value)
        elif kind == _TYPE_SSL:
            tls, client_name = _tls_facts(value)
    return ProxyHeader(source=source, destination=destination, tls=tls, client_name=client_name)


def _endpoints(family: int, block: bytes) -> tuple[tuple[str, int] | None, tuple[str, int] | None]:
    if family == _UNIX:
        return None, None
    ip = IPv4Address if family == _TCP4 else IPv6Address
    size = (len(block) - 4) // 2
    source_port, destination_port = struct.unpack("!HH", block[2 * size :])
    return (str(plain_address(ip(block[:size]))), source_port), (
        str(plain_address(ip(block[size : 2 * size]))),
        destination_port,
    )


def _tlvs(block: bytes, position: int) -> Iterator[tuple[int, int, bytes]]:
    """Yield the type, value offset and value of each TLV from *position* to the end of *block*."""
    while position < len(block):
        if position + 3 > len(block):
            raise MalformedHeader("truncated TLV")
        kind, size = struct.unpack_from("!BH", block, position)
        position += 3
        if position + size > len(block):
            raise MalformedHeader("TLV length exceeds the available data")
        yield kind, position, block[position : position + size]
        position += size


def _tls_facts(block: bytes) -> tuple[TlsFacts | None, str | None]:
    if len(block) < 5:
        raise MalformedHeader("truncated TLS TLV")
    client, verify = struct.unpack_from("!BI", block)
    told = {kind: _text(value) for kind, _, value in _tlvs(block, 5) if kind in (_SSL_VERSION, _SSL_CN, _SSL_CIPHER)}
    if not client & _CLIENT_SSL:
        return None, None
    version, cipher = told.get(_SSL_VERSION, ""), told.get(_SSL_CIPHER, "")
    if not _is_word(version) or (cipher and not _is_word(cipher)):
        raise MalformedHeader("invalid TLS version or cipher")
    # ``verify`` is also 0 when the client sent no certificate.
    verified = client & _CLIENT_CERT and verify == 0
    return TlsFacts(version=version, cipher=cipher), told.get(_SSL_CN) if verified else None


def _text(value: bytes) -> str:
    try:
        return value.decode("utf-8")
    except UnicodeDecodeError:
        raise MalformedHeader("a TLV value is not UTF-8") from None


def _check_sum(header: bytes, start: int, value: bytes) -> None:
    """Verify the CRC, which covers the whole header with the checksum field zeroed."""
    if len(value) != 4 or crc32c(header[:start] + bytes(4) + header[start + 4 :]) != int.from_bytes(value, "big"):
        raise MalformedHeader("checksum mismatch")


def crc32c(data: bytes) -> int:
    """Return the CRC-32C (Castagnoli) of *data*. At about 0.1 µs per byte, this is fast enough for headers."""
    crc = 0xFFFFFFFF
    for octet in data:
        crc = _CRC_TABLE[(crc ^ octet) & 0xFF] ^ (crc >> 8)
    return crc ^ 0xFFFFFFFF


def _crc_row(octet: int) -> int:
    for _ in range(8):
        octet = (octet >> 1) ^ (0x82F63B78 if octet & 1 else 0)
    return octet


_CRC_TABLE = tuple(_crc_row(octet) for octet in range(256))
