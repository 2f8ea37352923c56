"""An example aiosmtpd handler that stores each message in a Maildir.

    smtp-hook: python://aiosmtpd_store:Store

It also runs under ``aiosmtpd -c aiosmtpd_store.Store``. The directory of this file must be in ``PYTHONPATH``.
``STORE_MAILDIR`` sets the Maildir; the default is ``/var/spool/mtaq-store``.
"""

from __future__ import annotations

import mailbox
import os

from aiosmtpd.smtp import SMTP, Envelope, Session


class Store:
    """Stores one copy of each message per recipient."""

    def __init__(self) -> None:
        self.maildir = mailbox.Maildir(os.environ.get("STORE_MAILDIR", "/var/spool/mtaq-store"))

    async def handle_DATA(self, server: SMTP, session: Session, envelope: Envelope) -> str:
        """Store the message with a ``Delivered-To`` header for each recipient."""
        if not isinstance(envelope.content, bytes):
            return "554 5.6.0 content as bytes is expected"
        for recipient in envelope.rcpt_tos:
            header = f"Delivered-To: {recipient}\r\nX-Peer: {session.host_name}\r\n"
            self.maildir.add(header.encode() + envelope.content)
        return "250 2.0.0 stored"
