"""A sink that counts recipients and can require STARTTLS: ``recipient_sink.py PORT [CERTIFICATE]``.

It prints smtp-sink's counter, but counts each recipient as a message, however the relay groups them in transactions.
With a certificate, it rejects mail that has no DKIM signature.
"""

from __future__ import annotations

import contextlib
import os
import socket
import ssl
import sys
import threading


class _Sink:
    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._recipients = 0
        self._lock = threading.Lock()

    def serve(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError), connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.sendall(b"220 sink.test ESMTP\r\n")
            if self._converse(connection, needs_tls=self._tls is not None) and self._tls is not None:
                with self._tls.wrap_socket(connection, server_side=True) as secure:
                    self._converse(secure, needs_tls=False)

    def _converse(self, connection: socket.socket, *, needs_tls: bool) -> bool:
        """Answer commands; return whether the client asked for TLS."""
        pending, recipients = b"", 0
        while True:
            while b"\r\n" not in pending:
                if not (data := connection.recv(65536)):
                    return False
                pending += data
            *lines, pending = pending.split(b"\r\n")
            command, replies = b"", []
            for line in lines:
                command = line[:4].upper()
                recipients = 0 if command == b"MAIL" else recipients + (command == b"RCPT")
                replies.append(_reply(command, needs_tls))
            connection.sendall(b"".join(replies))
            if command in (b"QUIT", b"STAR"):
                return command == b"STAR"
            if command == b"DATA" and not needs_tls:
                pending = self._receive(connection, recipients)

    def _receive(self, connection: socket.socket, recipients: int) -> bytes:
        """Read and count a message; return the commands that were pipelined after it."""
        tail, is_acceptable = b"\r\n", self._tls is None
        while (end := tail.find(b"\r\n.\r\n")) < 0:
            if not (data := connection.recv(262144)):
                raise ConnectionError
            tail = tail[-4:] + data
            is_acceptable = is_acceptable or b"DKIM-Signature:" in tail
        if not is_acceptable:
            connection.sendall(b"550 5.7.20 No DKIM signature\r\n")
            return tail[end + 5 :]
        with self._lock:
            self._recipients += recipients
            os.write(1, b"mesg=%d\r" % self._recipients)
        connection.sendall(b"250 2.0.0 Ok\r\n")
        return tail[end + 5 :]


def _reply(command: bytes, needs_tls: bool) -> bytes:
    if command == b"EHLO":
        return b"250-sink.test\r\n250-PIPELINING\r\n" + b"250-STARTTLS\r\n" * needs_tls + b"250 8BITMIME\r\n"
    if command == b"QUIT":
        return b"221 2.0.0 Bye\r\n"
    if needs_tls:
        return b"220 2.0.0 Ready\r\n" if command == b"STAR" else b"530 5.7.0 STARTTLS first\r\n"
    return b"354 Go ahead\r\n" if command == b"DATA" else b"250 2.0.0 Ok\r\n"


def main() -> None:
    """Serve each connection in a thread, until killed."""
    tls = None
    if sys.argv[2:]:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(sys.argv[2])
    sink = _Sink(tls)
    with socket.create_server(("127.0.0.1", int(sys.argv[1])), backlog=1000) as listener:
        while True:
            threading.Thread(target=sink.serve, args=(listener.accept()[0],), daemon=True).start()


if __name__ == "__main__":
    main()
