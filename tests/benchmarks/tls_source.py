"""A load generator for STARTTLS, which smtp-source lacks: ``tls_source.py SESSIONS MESSAGES BYTES HOST:PORT``.

Like ``smtp-source -d``, it reuses its connections and waits for each reply. It prints nothing unless it fails.
"""

from __future__ import annotations

import socket
import ssl
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor


def _exchange(connection: socket.socket, command: bytes, code: bytes) -> None:
    connection.sendall(command)
    reply = b""
    while not reply.endswith(b"\n") or reply.splitlines()[-1][3:4] == b"-":
        if not (data := connection.recv(4096)):
            raise ConnectionError("the server closed the connection")
        reply += data
    if not reply.startswith(code):
        raise ConnectionError(f"expected {code!r}, not {reply!r}")


def _session(address: tuple[str, int], numbers: Iterator[int], content: bytes) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    plain = socket.create_connection(address)
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for command, code in ((b"", b"220"), (b"EHLO load.test\r\n", b"250"), (b"STARTTLS\r\n", b"220")):
        _exchange(plain, command, code)
    with context.wrap_socket(plain) as connection:
        _exchange(connection, b"EHLO load.test\r\n", b"250")
        for _ in numbers:
            _exchange(connection, b"MAIL FROM:<sender@load.test>\r\n", b"250")
            _exchange(connection, b"RCPT TO:<recipient@destination.test>\r\n", b"250")
            _exchange(connection, b"DATA\r\n", b"354")
            _exchange(connection, content, b"250")
        _exchange(connection, b"QUIT\r\n", b"221")


def main() -> None:
    """Send the messages, shared among the sessions."""
    sessions, messages, size_bytes = map(int, sys.argv[1:4])
    host, _, port = sys.argv[4].rpartition(":")
    header = b"From: <sender@load.test>\r\nTo: <recipient@destination.test>\r\n\r\n"
    content = header + (b"X" * 78 + b"\r\n") * (size_bytes // 80) + b".\r\n"
    numbers = iter(range(messages))
    with ThreadPoolExecutor(sessions) as executor:
        for session in [executor.submit(_session, (host, int(port)), numbers, content) for _ in range(sessions)]:
            session.result()


if __name__ == "__main__":
    main()
