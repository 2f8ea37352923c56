"""An example aiosmtpd handler that rejects unwanted EHLO names, senders, recipients and content.

    smtp-hook: python://aiosmtpd_policy:Policy

The directory of this file must be in ``PYTHONPATH``. Accepted messages go to the inbox.
"""

from __future__ import annotations

from aiosmtpd.smtp import SMTP, Envelope, Session

DOMAINS = {"example.com", "example.net"}
ALIASES = {"info@example.com": "ada@example.com"}


class Policy:
    """Each method returns the reply to its command. As aiosmtpd requires, it fills in the envelope when it accepts."""

    async def handle_EHLO(
        self, server: SMTP, session: Session, envelope: Envelope, hostname: str, responses: list[str]
    ) -> list[str]:
        """Reject clients that claim to be localhost."""
        if hostname == "localhost":
            return ["550 5.7.1 that is my name"]
        session.host_name = hostname
        return responses

    async def handle_MAIL(
        self, server: SMTP, session: Session, envelope: Envelope, address: str, mail_options: list[str]
    ) -> str:
        """Reject a blocked sender domain."""
        if address.endswith("@spam.example"):
            return "550 5.7.1 not from there"
        envelope.mail_from = address
        envelope.mail_options.extend(mail_options)
        return "250 2.1.0 sender ok"

    async def handle_RCPT(
        self, server: SMTP, session: Session, envelope: Envelope, address: str, rcpt_options: list[str]
    ) -> str:
        """Accept mail for the listed domains, and resolve aliases."""
        if address.rpartition("@")[2] not in DOMAINS and not session.authenticated:
            return "550 5.7.1 relaying denied"
        envelope.rcpt_tos.append(ALIASES.get(address, address))
        return "250 2.1.5 recipient ok"

    async def handle_DATA(self, server: SMTP, session: Session, envelope: Envelope) -> str:
        """Reject messages that contain a keyword."""
        if b"lottery" in (envelope.original_content or b""):
            return "554 5.7.1 you have won nothing"
        return "250 2.0.0 accepted"
