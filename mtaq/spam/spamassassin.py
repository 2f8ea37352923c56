"""A SpamAssassin client, using version 1.5 of the spamd protocol (``spamd/PROTOCOL``).

Return-Path and our Received header are prepended, because spamd's rules read the client's details from them.
"""

from __future__ import annotations

import asyncio
import contextlib
import re

from mtaq.mailauth.origin import Origin
from mtaq.mailauth.spam import SpamResult
from mtaq.mime.received import received_field, return_path_field
from mtaq.model.address import address_text
from mtaq.net.streams import connected

#: About spamc's default limit of 500 KB; larger messages take spamd many seconds.
MAX_BYTES = 512 * 1024
_MAX_ANSWER_BYTES = 64 * 1024

_STATUS = re.compile(r"SPAMD/[0-9.]{1,8} ([0-9]{1,3})(?: .*)?")
_NUMBER = r"(-?[0-9]{1,9}(?:\.[0-9]{1,9})?)"
_SPAM = re.compile(rf"spam[ \t]*:[ \t]*(true|yes|false|no)[ \t]*;[ \t]*{_NUMBER}[ \t]*/[ \t]*{_NUMBER}", re.IGNORECASE)


class SpamAssassin:
    """A client for one spamd server."""

    name = "spamassassin"
    max_bytes = MAX_BYTES

    def __init__(self, host: str, port: int) -> None:
        """Use the server at *host* and *port*."""
        self._host = host
        self._port = port

    async def judge(self, content: bytes, origin: Origin, *, timeout_s: float) -> SpamResult:
        """Scan *content*. Raises ``OSError`` if the request fails or the response is invalid."""
        message = trace_fields(origin) + content
        head = f"SYMBOLS SPAMC/1.5\r\nContent-length: {len(message)}\r\n\r\n".encode("ascii")
        async with connected(self._host, self._port, tls=False, timeout_s=timeout_s) as (reader, writer):
            writer.write(head)
            writer.write(message)
            writer.write_eof()  # otherwise spamd waits for the last line to end
            with contextlib.suppress(ConnectionError):  # spamd may send an error and close early
                await writer.drain()
            return read_answer(await _read_to_end(reader))


def trace_fields(origin: Origin) -> bytes:
    """Return the trace headers that final delivery would prepend (RFC 5321 §4.4)."""
    fields = return_path_field(address_text(origin.envelope))
    if origin.client_ip is None:
        return fields
    utf8 = not all(text.isascii() for text in (address_text(origin.envelope), *origin.recipients))
    return fields + received_field(
        helo=origin.helo,
        remote_ip=origin.client_ip,
        hostname=origin.receiver,
        esmtp=True,
        tls=None,
        is_logged_in=origin.user is not None,
        smtputf8=utf8,
        transaction_id=origin.queue_id,
        recipient="",
        now=origin.received_at,
    )


async def _read_to_end(reader: asyncio.StreamReader) -> bytes:
    answer = bytearray()
    while piece := await reader.read(_MAX_ANSWER_BYTES):
        answer += piece
        if len(answer) > _MAX_ANSWER_BYTES:
            raise OSError("the response from spamd is too long")
    return bytes(answer)


def read_answer(answer: bytes) -> SpamResult:
    """Parse spamd's complete response to SYMBOLS. Raises ``OSError`` if it is invalid."""
    head, _, body = answer.decode("latin-1").partition("\r\n\r\n")
    status_line, *fields = head.split("\r\n")
    status = _STATUS.fullmatch(status_line)
    if status is None:
        raise OSError("invalid response from spamd")
    if int(status[1]) != 0:
        raise OSError(f"spamd answered {status[1]}")  # EX_… of sysexits.h
    found = next((match for field in fields if (match := _SPAM.fullmatch(field.strip()))), None)
    if found is None:
        raise OSError("the response from spamd has no score")
    is_spam = found[1].lower() in ("true", "yes")
    rules = (rule.strip() for rule in body.split(","))
    return SpamResult.scored(
        "spam" if is_spam else "ham", "spamassassin", score=float(found[2]), threshold=float(found[3]), rules=rules
    )
