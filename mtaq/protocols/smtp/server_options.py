# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Options for an SMTP server session."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field
from typing import Final

#: A random per-process fallback.
_DEFAULT_SECRET: Final = secrets.token_bytes(32)


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionOptions:
    """The settings of one ``ServerSession``.

    Attributes:
        hostname: The name in the greeting and the EHLO reply.
        max_size_bytes: The maximum message size, advertised with SIZE.
        max_recipients: The recipient limit per transaction; at least 100 (RFC 5321 §4.5.3.1.8).
        strict_addresses: Use the strict address syntax of ``mtaq.protocols.smtp.grammar``.
        bare_senders: Accept senders without a domain.
        bare_recipients: Accept any recipient without a domain, not just ``postmaster``.
        starttls: Offer STARTTLS on plaintext sessions.
        max_line_bytes: The maximum command length including CRLF. RFC 5321 §4.5.3.1.4 requires 512 plus room for
            extensions; 2048, as in Postfix, covers all registered ones.
        max_errors: The number of bad commands tolerated since the last accepted message.
        timeout_s: The idle timeout, enforced by the caller.
        auth_mechanisms: The SASL mechanisms to offer over TLS, in order (RFC 4954 §3). Empty disables AUTH.
        plaintext_auth: Offer AUTH without TLS as well.
        dsn: Offer DSN (RFC 3461); otherwise its parameters are rejected as unknown.
        requiretls: Offer REQUIRETLS over TLS (RFC 8689 §2).
        limits: Advertise ``max_recipients`` with LIMITS (RFC 9422).
        repairs: Content repairs: ``line-ends`` (bare CR or LF) and ``long-lines`` (accepted unchanged).
        lenient: Accept MAIL without EHLO, ESMTP parameters after HELO, any EHLO name, and trailing dots on
            domains. Also reply immediately to a command ending in a bare LF, so that the client does not hang.
        require_brackets: Require angle brackets around paths even if *strict_addresses* is false.
        intercepted_commands: Commands that emit a ``Command`` event first: any of EHLO, HELO, NOOP, QUIT, RSET, VRFY.
        scram_secret: The seed for unknown users' salts. All processes serving a port should share it, or differing
            salts reveal that a user does not exist.
    """

    hostname: str
    max_size_bytes: int
    max_recipients: int
    strict_addresses: bool
    starttls: bool
    bare_senders: bool = False
    bare_recipients: bool = False
    max_line_bytes: int = 2048
    max_errors: int = 20
    timeout_s: float = 300
    auth_mechanisms: tuple[str, ...] = ()
    plaintext_auth: bool = False
    dsn: bool = False
    requiretls: bool = False
    limits: bool = False
    repairs: tuple[str, ...] = ()
    lenient: bool = False
    require_brackets: bool = False
    intercepted_commands: frozenset[bytes] = frozenset()
    scram_secret: bytes = field(default=_DEFAULT_SECRET, repr=False)

    def offers_starttls(self, secure: bool) -> bool:
        """Return whether STARTTLS is available."""
        return self.starttls and not secure

    def offers_auth(self, secure: bool) -> bool:
        """Return whether AUTH and the AUTH parameter of MAIL are available."""
        return (secure or self.plaintext_auth) and bool(self.auth_mechanisms)

    def offers_requiretls(self, secure: bool) -> bool:
        """Return whether REQUIRETLS is available."""
        return secure and self.requiretls
