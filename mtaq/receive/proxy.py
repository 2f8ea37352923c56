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

from mtaq.model.ip import parse_unmapped_ip
from mtaq.model.message import TlsInfo

#: Maximum version 1 line length including CRLF, from the specification.
V1_MAX_BYTES = 107

#: The fixed part of a version 2 header: signature, version and command, family, and length.
V2_FIXED_BYTES = 16

#: Addresses need at most 216 bytes and HAProxy's TLVs a few hundred more. nginx uses the same limit.
V2_MAX_PAYLOAD_BYTES = 4096

#: Maximum size of any header.
MAX_BYTES = V2_FIXED_BYTES + V2_MAX_PAYLOAD_BYTES

_V1_START = b"PROXY "
_V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
_COMMAND_LOCAL, _COMMAND_PROXY = 0x20, 0x21
_UNSPEC, _TCP4, _TCP6, _UNIX = 0x00, 0x11, 0x21, 0x31
#: Address block size for each family and transport.
_ADDRESS_BYTES = {_UNSPEC: 0, _TCP4: 12, _TCP6: 36, _UNIX: 216}

_TYPE_CRC32C, _TYPE_SSL = 0x03, 0x20
_SSL_VERSION, _SSL_CN, _SSL_CIPHER = 0x21, 0x22, 0x23
_CLIENT_SSL = 0x01

_match_v1 = re.compile(
    rb"PROXY (?:(UNKNOWN)(?: [^\r\n]*)?|(TCP[46]) ([0-9A-Fa-f:.]+) ([0-9A-Fa-f:.]+)"
    rb" (0|[1-9][0-9]{0,4}) (0|[1-9][0-9]{0,4}))\r\n"
).fullmatch
_is_token = re.compile(r"[!-~]{1,100}").fullmatch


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
    """

    is_local: bool = False
    source: tuple[str, int] | None = None
    destination: tuple[str, int] | None = None
    tls: TlsInfo | None = None


class HeaderParser:
    """Incremental PROXY header parser; ``header`` is ``None`` until it is complete."""

    def __init__(self) -> None:
        self.header: ProxyHeader | None = None
        self._buffer = bytearray()

    @property
    def has_input(self) -> bool:
        """Whether any input has been received."""
        return bool(self._buffer)

    def feed(self, data: bytes) -> int:
        """Parse more input and return how many bytes of *data* belong to the header.

        Raises:
            MalformedHeader: The input cannot be a valid header.
        """
        buffered_bytes = len(self._buffer)
        self._buffer += data
        end = _parse_header_length(self._buffer)
        if end is None:
            return len(data)
        self.header = _parse_header(bytes(self._buffer[:end]))
        return end - buffered_bytes


def _parse_header_length(data: bytearray) -> int | None:
    """Return the length of the header at the start of *data*, or ``None`` if it is incomplete."""
    if _V2_SIGNATURE.startswith(data[: len(_V2_SIGNATURE)]):
        return _parse_v2_length(data)
    if _V1_START.startswith(data[: len(_V1_START)]):
        return _parse_v1_length(data)
    raise MalformedHeader("no PROXY header")


def _parse_v1_length(data: bytearray) -> int | None:
    end = data.find(b"\n", 0, V1_MAX_BYTES) + 1
    if end:
        return end
    if len(data) >= V1_MAX_BYTES:
        raise MalformedHeader(f"the PROXY header has no line ending within {V1_MAX_BYTES} bytes")
    return None


def _parse_v2_length(data: bytearray) -> int | None:
    if len(data) > 12 and data[12] not in (_COMMAND_LOCAL, _COMMAND_PROXY):
        raise MalformedHeader(f"unknown PROXY version and command {data[12]:#04x}")
    if len(data) < V2_FIXED_BYTES:
        return None
    payload_bytes = int.from_bytes(data[14:16], "big")
    if payload_bytes > V2_MAX_PAYLOAD_BYTES:
        raise MalformedHeader(f"header length {payload_bytes} exceeds the limit of {V2_MAX_PAYLOAD_BYTES} bytes")
    end = V2_FIXED_BYTES + payload_bytes
    return end if len(data) >= end else None


def _parse_header(header: bytes) -> ProxyHeader:
    return _parse_v1_header(header) if header.startswith(_V1_START) else _parse_v2_header(header)


def _parse_v1_header(line: bytes) -> ProxyHeader:
    match = _match_v1(line)
    if match is None:
        raise MalformedHeader("malformed PROXY version 1 header")
    if match[1]:  # the rest of an UNKNOWN line must be ignored
        return ProxyHeader()
    address_class = IPv4Address if match[2] == b"TCP4" else IPv6Address
    try:
        source, destination = (str(parse_unmapped_ip(address_class(ip.decode("ascii")))) for ip in (match[3], match[4]))
    except ValueError:
        raise MalformedHeader("invalid address for the address family") from None
    source_port, destination_port = int(match[5]), int(match[6])
    if max(source_port, destination_port) > 65535:
        raise MalformedHeader("port number out of range")
    return ProxyHeader(source=(source, source_port), destination=(destination, destination_port))


def _parse_v2_header(header: bytes) -> ProxyHeader:
    if header[12] == _COMMAND_LOCAL:  # all other fields of a LOCAL header must be ignored
        return ProxyHeader(is_local=True)
    family = header[13]
    if family not in _ADDRESS_BYTES:
        raise MalformedHeader(f"unsupported family and transport {family:#04x}; expected TCP")
    if family == _UNSPEC:  # the address length is unknown, so TLVs cannot be located
        return ProxyHeader()
    tlvs_start = V2_FIXED_BYTES + _ADDRESS_BYTES[family]
    if len(header) < tlvs_start:
        raise MalformedHeader("truncated address block")
    source, destination = _parse_endpoints(family, header[V2_FIXED_BYTES:tlvs_start])
    tls = None
    for tlv_type, start, value in _iter_tlvs(header, tlvs_start):
        if tlv_type == _TYPE_CRC32C:
            _verify_checksum(header, start, value)
        elif tlv_type == _TYPE_SSL:
            tls = _parse_tls_tlv(value)
    return ProxyHeader(source=source, destination=destination, tls=tls)


def _parse_endpoints(family: int, block: bytes) -> tuple[tuple[str, int] | None, tuple[str, int] | None]:
    if family == _UNIX:
        return None, None
    address_class = IPv4Address if family == _TCP4 else IPv6Address
    address_bytes = (len(block) - 4) // 2
    source_port, destination_port = struct.unpack("!HH", block[2 * address_bytes :])
    return (str(parse_unmapped_ip(address_class(block[:address_bytes]))), source_port), (
        str(parse_unmapped_ip(address_class(block[address_bytes : 2 * address_bytes]))),
        destination_port,
    )


def _iter_tlvs(block: bytes, position: int) -> Iterator[tuple[int, int, bytes]]:
    """Yield the type, value offset and value of each TLV from *position* to the end of *block*."""
    while position < len(block):
        if position + 3 > len(block):
            raise MalformedHeader("truncated TLV")
        tlv_type, size = struct.unpack_from("!BH", block, position)
        position += 3
        if position + size > len(block):
            raise MalformedHeader("TLV length exceeds the available data")
        yield tlv_type, position, block[position : position + size]
        position += size


def _parse_tls_tlv(block: bytes) -> TlsInfo | None:
    if len(block) < 5:
        raise MalformedHeader("truncated TLS TLV")
    client_flags = block[0]
    values_by_type = {
        tlv_type: _decode_text(value)
        for tlv_type, _, value in _iter_tlvs(block, 5)
        if tlv_type in (_SSL_VERSION, _SSL_CN, _SSL_CIPHER)
    }
    if not client_flags & _CLIENT_SSL:
        return None
    version, cipher = values_by_type.get(_SSL_VERSION, ""), values_by_type.get(_SSL_CIPHER, "")
    if not _is_token(version) or (cipher and not _is_token(cipher)):
        raise MalformedHeader("invalid TLS version or cipher")
    return TlsInfo(version=version, cipher=cipher)


def _decode_text(value: bytes) -> str:
    try:
        return value.decode("utf-8")
    except UnicodeDecodeError:
        raise MalformedHeader("a TLV value is not UTF-8") from None


def _verify_checksum(header: bytes, start: int, value: bytes) -> None:
    """Verify the CRC, which covers the whole header with the checksum field zeroed."""
    if len(value) != 4 or crc32c(header[:start] + bytes(4) + header[start + 4 :]) != int.from_bytes(value, "big"):
        raise MalformedHeader("checksum mismatch")


def crc32c(data: bytes) -> int:
    """Return the CRC-32C (Castagnoli) of *data*. At about 0.1 µs per byte, this is fast enough for headers."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc = _CRC_TABLE[(crc ^ byte) & 0xFF] ^ (crc >> 8)
    return crc ^ 0xFFFFFFFF


def _compute_crc_table_entry(byte: int) -> int:
    for _ in range(8):
        byte = (byte >> 1) ^ (0x82F63B78 if byte & 1 else 0)
    return byte


_CRC_TABLE = tuple(_compute_crc_table_entry(byte) for byte in range(256))
