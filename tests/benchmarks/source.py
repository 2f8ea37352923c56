"""A load generator for STARTTLS and mixed mail, which smtp-source lacks: ``source.py LOAD.json HOST:PORT``.

LOAD.json has ``sessions``, ``starttls`` and ``messages``, a list of body sizes in bytes and recipient counts. Like
``smtp-source -d``, the program reuses its connections and waits for each reply. It prints nothing unless it fails.
"""

from __future__ import annotations

import contextlib
import functools
import json
import socket
import ssl
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

_HEADER = (
    b"From: <sender@load.test>\r\nTo: <recipient@destination.test>\r\nSubject: Message %d\r\n"
    b"Date: Mon, 1 Jan 2024 12:00:00 +0000\r\nMessage-ID: <%d@load.test>\r\n\r\n"
)


def _exchange(connection: socket.socket, command: bytes, code: bytes) -> None:
    connection.sendall(command)
    reply = b""
    while not reply.endswith(b"\n") or reply.splitlines()[-1][3:4] == b"-":
        if not (data := connection.recv(4096)):
            raise ConnectionError("the server closed the connection")
        reply += data
    if not reply.startswith(code):
        raise ConnectionError(f"expected {code!r}, not {reply!r}")


@functools.cache
def _body(size_bytes: int) -> bytes:
    return (b"X" * 78 + b"\r\n") * (size_bytes // 80) + b".\r\n"


def _session(address: tuple[str, int], messages: Iterator[tuple[int, list[int]]], starttls: bool) -> None:
    with contextlib.ExitStack() as stack:
        connection = stack.enter_context(socket.create_connection(address))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        _exchange(connection, b"", b"220")
        _exchange(connection, b"EHLO load.test\r\n", b"250")
        if starttls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            _exchange(connection, b"STARTTLS\r\n", b"220")
            connection = stack.enter_context(context.wrap_socket(connection))
            _exchange(connection, b"EHLO load.test\r\n", b"250")
        for number, (size_bytes, recipients) in messages:
            _exchange(connection, b"MAIL FROM:<sender@load.test>\r\n", b"250")
            for recipient in range(recipients):
                _exchange(connection, b"RCPT TO:<recipient%d@destination.test>\r\n" % recipient, b"250")
            _exchange(connection, b"DATA\r\n", b"354")
            _exchange(connection, _HEADER % (number, number) + _body(size_bytes), b"250")
        _exchange(connection, b"QUIT\r\n", b"221")


def main() -> None:
    """Send the messages in order, shared among the sessions."""
    load = json.loads(Path(sys.argv[1]).read_text())
    host, _, port = sys.argv[2].rpartition(":")
    arguments = (host, int(port)), enumerate(load["messages"]), load["starttls"]
    with ThreadPoolExecutor(load["sessions"]) as executor:
        for session in [executor.submit(_session, *arguments) for _ in range(load["sessions"])]:
            session.result()


if __name__ == "__main__":
    main()
