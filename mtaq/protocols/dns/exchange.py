"""Send one DNS query to one server over UDP, falling back to TCP on truncation.

Each query uses its own ID and connected socket. Responses that are malformed or do not match the query are ignored. To
limit CPU abuse, responses with too many records are rejected unparsed, and large ones are parsed in a single background
thread.

The timeout starts once the query is sent. The socket is polled again when it expires, since a busy process may not have
noticed a timely response.
"""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager
from typing import TypeVar

import dns.exception
import dns.flags
import dns.inet
import dns.message

from mtaq.telemetry.metrics import counter

#: A UDP payload size that avoids fragmentation (DNS flag day 2020).
EDNS_PAYLOAD = 1232
#: Maximum records per response. Each takes 0.1 ms to parse, and much longer with long names.
MAX_RECORDS = 500

TRUNCATED = counter("mtaq_dns_truncated", "Truncated DNS responses that were retried over TCP.")

_HEADER = struct.Struct("!HHHHHH")
_PARSER_THREAD = ThreadPoolExecutor(1, "dns-reader")

T = TypeVar("T")

TimeoutFactory = Callable[[], AbstractAsyncContextManager[object]]
"""Creates a context manager that raises ``TimeoutError`` when a response takes too long."""


class InvalidDnsResponse(Exception):
    """The server sent a malformed or oversized response."""


async def exchange(
    query: dns.message.QueryMessage, server: tuple[str, int], *, wait_for_restart: bool, make_timeout: TimeoutFactory
) -> dns.message.QueryMessage:
    """Send *query* to *server* and return its response, whatever the response code.

    Args:
        wait_for_restart: Keep waiting after "connection refused", so that a restarting server gets the retry.
        make_timeout: Entered once the query is sent, and again for each TCP step.

    Raises:
        InvalidDnsResponse: The TCP response is malformed, or the response has too many records.
        TimeoutError: No response arrived in time.
        OSError: The server is unreachable or closed the connection, or no socket could be opened.
    """
    query_bytes = query.to_wire()
    response = await _query_udp(query, query_bytes, server, wait_for_restart, make_timeout)
    if response is None:
        TRUNCATED.inc()
        data = await _query_tcp(query_bytes, server, make_timeout)
        response = await _parse_response(data, query) if _matches_query(data, query) else None
    if response is None:
        raise InvalidDnsResponse(f"invalid response from {server[0]}")
    return response


async def _query_udp(
    query: dns.message.QueryMessage,
    query_bytes: bytes,
    server: tuple[str, int],
    wait_for_restart: bool,
    make_timeout: TimeoutFactory,
) -> dns.message.QueryMessage | None:
    """Return the response, or ``None`` if it was truncated."""
    with _create_socket(socket.SOCK_DGRAM, server) as sock:
        sock.connect(server)  # the kernel now drops datagrams from other hosts
        await asyncio.get_running_loop().sock_sendall(sock, query_bytes)
        try:
            async with make_timeout():
                return await _receive_udp_response(sock, query, wait_for_restart)
        except TimeoutError:
            return await _receive_udp_response(sock, query, wait_for_restart, is_final_poll=True)


async def _receive_udp_response(
    sock: socket.socket, query: dns.message.QueryMessage, wait_for_restart: bool, *, is_final_poll: bool = False
) -> dns.message.QueryMessage | None:
    while True:
        try:
            data = sock.recv(65_535)
        except BlockingIOError:
            if is_final_poll:
                raise TimeoutError from None
            await _wait_ready(sock)
            continue
        except ConnectionRefusedError:
            if not wait_for_restart:
                raise
            continue
        if not _matches_query(data, query):
            continue
        if _is_truncated(data, query):
            return None
        response = await _parse_response(data, query)
        if response is not None:
            return response


async def _query_tcp(query_bytes: bytes, server: tuple[str, int], make_timeout: TimeoutFactory) -> bytes:
    with _create_socket(socket.SOCK_STREAM, server) as sock:
        try:
            sock.connect(server)
        except BlockingIOError:
            await _retry_nonblocking(sock, lambda: _finish_connecting(sock), make_timeout, for_writing=True)
        await asyncio.get_running_loop().sock_sendall(sock, len(query_bytes).to_bytes(2, "big") + query_bytes)
        data = bytearray()
        return await _retry_nonblocking(sock, lambda: _receive_tcp_message(sock, data), make_timeout)


def _finish_connecting(sock: socket.socket) -> None:
    error = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if error:
        raise OSError(error, os.strerror(error))
    try:
        sock.getpeername()
    except OSError:
        raise BlockingIOError from None


def _receive_tcp_message(sock: socket.socket, data: bytearray) -> bytes:
    """Read a length-prefixed DNS message into the buffer, and return it once complete (RFC 1035 §4.2.2)."""
    while len(data) < 2 or len(data) < 2 + int.from_bytes(data[:2], "big"):
        chunk = sock.recv(65_537 - len(data))
        if not chunk:
            raise ConnectionResetError("connection closed in the middle of a response")
        data += chunk
    return bytes(data[2:])


async def _retry_nonblocking(
    sock: socket.socket, operation: Callable[[], T], make_timeout: TimeoutFactory, *, for_writing: bool = False
) -> T:
    """Retry a non-blocking socket operation until it succeeds, with one last try after the timeout."""
    try:
        async with make_timeout():
            while True:
                try:
                    return operation()
                except BlockingIOError:
                    await _wait_ready(sock, for_writing=for_writing)
    except TimeoutError:
        try:
            return operation()
        except BlockingIOError:
            raise TimeoutError from None


async def _wait_ready(sock: socket.socket, *, for_writing: bool = False) -> None:
    """Wait until *sock* is readable or writable. Reads nothing, so cancellation loses no data."""
    loop = asyncio.get_running_loop()
    ready_future: asyncio.Future[None] = loop.create_future()
    add_callback, remove_callback = (
        (loop.add_writer, loop.remove_writer) if for_writing else (loop.add_reader, loop.remove_reader)
    )
    add_callback(sock.fileno(), _set_ready, ready_future)
    try:
        await ready_future
    finally:
        remove_callback(sock.fileno())


def _set_ready(ready_future: asyncio.Future[None]) -> None:
    if not ready_future.done():
        ready_future.set_result(None)


def _create_socket(socket_type: int, server: tuple[str, int]) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in server[0] else socket.AF_INET, socket_type)
    sock.setblocking(False)
    return sock


def _matches_query(data: bytes, query: dns.message.QueryMessage) -> bool:
    """Check the header before parsing: it must be a response with *query*'s ID and one question."""
    if len(data) < _HEADER.size:
        return False
    id_, flags, question_count, *_ = _HEADER.unpack_from(data)
    return id_ == query.id and bool(flags & dns.flags.QR) and question_count == 1


def _is_truncated(data: bytes, query: dns.message.QueryMessage) -> bool:
    return bool(_HEADER.unpack_from(data)[1] & dns.flags.TC) and _parse(data, query, question_only=True) is not None


async def _parse_response(data: bytes, query: dns.message.QueryMessage) -> dns.message.QueryMessage | None:
    """Parse *data*; return ``None`` if it is malformed or does not match *query*.

    Raises:
        InvalidDnsResponse: The response has too many records.
    """
    if sum(_HEADER.unpack_from(data)[3:]) > MAX_RECORDS:
        if _parse(data, query, question_only=True) is not None:
            raise InvalidDnsResponse("the DNS response has too many records")
        return None
    if len(data) <= EDNS_PAYLOAD:
        return _parse(data, query)
    return await asyncio.get_running_loop().run_in_executor(_PARSER_THREAD, _parse, data, query)


def _parse(
    data: bytes, query: dns.message.QueryMessage, question_only: bool = False
) -> dns.message.QueryMessage | None:
    try:
        response = dns.message.from_wire(data, question_only=question_only)
    except (dns.exception.DNSException, ValueError):
        return None
    return response if isinstance(response, dns.message.QueryMessage) and query.is_response(response) else None
