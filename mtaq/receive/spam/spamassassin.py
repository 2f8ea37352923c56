"""A SpamAssassin client, using version 1.5 of the spamd protocol (``spamd/PROTOCOL``).

Return-Path and our Received header are prepended, because spamd's rules read the client's details from them.
"""

from __future__ import annotations

import asyncio
import contextlib
import re

from mtaq.model.address import format_address
from mtaq.net.streams import open_stream
from mtaq.protocols.mailauth.origin import Origin
from mtaq.protocols.mailauth.spam import SpamResult
from mtaq.protocols.mime.received import build_received_header, build_return_path_header

#: About spamc's default limit of 500 KB; larger messages take spamd many seconds.
MAX_BYTES = 512 * 1024
_MAX_RESPONSE_BYTES = 64 * 1024

_STATUS_LINE_PATTERN = re.compile(r"SPAMD/[0-9.]{1,8} ([0-9]{1,3})(?: .*)?")
_NUMBER = r"(-?[0-9]{1,9}(?:\.[0-9]{1,9})?)"
_SPAM_HEADER_PATTERN = re.compile(
    rf"spam[ \t]*:[ \t]*(true|yes|false|no)[ \t]*;[ \t]*{_NUMBER}[ \t]*/[ \t]*{_NUMBER}", re.IGNORECASE
)


class SpamAssassin:
    """A client for one spamd server."""

    name = "spamassassin"
    max_bytes = MAX_BYTES

    def __init__(self, host: str, port: int) -> None:
        """Use the server at *host* and *port*."""
        self._host = host
        self._port = port

    async def scan(self, content: bytes, origin: Origin, *, timeout_s: float) -> SpamResult:
        """Scan *content*. Raises ``OSError`` if the request fails or the response is invalid."""
        message = build_trace_headers(origin) + content
        header = f"SYMBOLS SPAMC/1.5\r\nContent-length: {len(message)}\r\n\r\n".encode("ascii")
        async with open_stream(self._host, self._port, tls=False, timeout_s=timeout_s) as (reader, writer):
            writer.write(header)
            writer.write(message)
            writer.write_eof()  # otherwise spamd waits for the last line to end
            with contextlib.suppress(ConnectionError):  # spamd may send an error and close early
                await writer.drain()
            return parse_response(await _read_to_end(reader))


def build_trace_headers(origin: Origin) -> bytes:
    """Return the trace headers that final delivery would prepend (RFC 5321 §4.4)."""
    fields = build_return_path_header(format_address(origin.envelope))
    if origin.client_ip is None:
        return fields
    needs_smtputf8 = not all(text.isascii() for text in (format_address(origin.envelope), *origin.recipients))
    return fields + build_received_header(
        helo=origin.helo,
        remote_ip=origin.client_ip,
        hostname=origin.receiver,
        esmtp=True,
        tls=None,
        is_authenticated=origin.user is not None,
        smtputf8=needs_smtputf8,
        transaction_id=origin.queue_id,
        recipient="",
        now=origin.received_at,
        client_name=origin.client_name,
    )


async def _read_to_end(reader: asyncio.StreamReader) -> bytes:
    response = bytearray()
    while chunk := await reader.read(_MAX_RESPONSE_BYTES):
        response += chunk
        if len(response) > _MAX_RESPONSE_BYTES:
            raise OSError("the response from spamd is too long")
    return bytes(response)


def parse_response(response: bytes) -> SpamResult:
    """Parse spamd's complete response to SYMBOLS. Raises ``OSError`` if it is invalid."""
    header, _, body = response.decode("latin-1").partition("\r\n\r\n")
    status_line, *fields = header.split("\r\n")
    status_match = _STATUS_LINE_PATTERN.fullmatch(status_line)
    if status_match is None:
        raise OSError("invalid response from spamd")
    if int(status_match[1]) != 0:
        raise OSError(f"spamd returned error {status_match[1]}")  # EX_… of sysexits.h
    score_match = next((match for field in fields if (match := _SPAM_HEADER_PATTERN.fullmatch(field.strip()))), None)
    if score_match is None:
        raise OSError("the response from spamd has no score")
    is_spam = score_match[1].lower() in ("true", "yes")
    rules = (rule.strip() for rule in body.split(","))
    return SpamResult.from_score(
        "spam" if is_spam else "ham",
        "spamassassin",
        score=float(score_match[2]),
        threshold=float(score_match[3]),
        rules=rules,
    )
