"""An SMTP client that stands in for a server on the Internet."""

from __future__ import annotations

import smtplib
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.waiting import MAX_WAIT_S

UNTRUSTED_IP = "127.0.0.9"


@contextmanager
def untrusted_client(port: int) -> Iterator[smtplib.SMTP]:
    """Connect from ``UNTRUSTED_IP``, and assert that this client cannot relay."""
    with smtplib.SMTP("127.0.0.1", port, "mx.example.net", MAX_WAIT_S, (UNTRUSTED_IP, 0)) as client:
        client.ehlo()
        assert client.mail("eve@example.net")[0] == 250
        assert client.rcpt("victim@elsewhere.example")[0] in (530, 550), "the untrusted client may relay"
        client.rset()
        yield client
