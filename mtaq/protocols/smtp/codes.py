# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The SMTP server's standard replies (RFC 5321 §4.2, RFC 3463, RFC 2034).

The texts reveal no more to an untrusted client than the codes do; details go to the log.
"""

from __future__ import annotations

from binascii import b2a_base64
from functools import cache
from typing import Final

from mtaq.model.reply import Reply, reply

# 2yz, 3yz
OK: Final = reply(250, "2.0.0", "ok")
RESET: Final = reply(250, "2.0.0", "reset")
AUTH_SUCCEEDED: Final = reply(235, "2.7.0", "authentication successful")
SENDER_OK: Final = reply(250, "2.1.0", "sender ok")
RECIPIENT_OK: Final = reply(250, "2.1.5", "recipient ok")
ACCEPTED: Final = reply(250, "2.6.0", "accepted")
START_TLS: Final = reply(220, "2.0.0", "ready to start TLS")
GOODBYE: Final = reply(221, "2.0.0", "goodbye")
CANNOT_VERIFY: Final = reply(252, "2.0.0", "cannot verify user, but will attempt delivery")
HELP_TEXT: Final = reply(214, "2.0.0", "EHLO HELO STARTTLS AUTH MAIL RCPT DATA BDAT RSET NOOP VRFY QUIT")
START_INPUT: Final = reply(354, None, "end with <CRLF>.<CRLF>")

# 4yz: transient failures
SHUTTING_DOWN: Final = reply(421, "4.3.2", "shutting down, try again later")
UNAVAILABLE: Final = reply(421, "4.3.2", "service unavailable, try again later")
TIMEOUT: Final = reply(421, "4.4.2", "timeout exceeded")
TOO_MANY_CONNECTIONS: Final = reply(421, "4.7.0", "too many connections, try again later")
TOO_MANY_FROM_CLIENT: Final = reply(421, "4.7.0", "too many connections from your address, try again later")
TOO_MANY_LOGINS: Final = reply(421, "4.7.0", "too many failed logins, try again later")
TEMPORARILY_BLOCKED: Final = reply(421, "4.7.0", "your IP address is temporarily blocked, try again later")
TOO_MANY_ERRORS: Final = reply(421, "4.7.0", "too many errors")
DNS_TEMPORARY_FAILURE: Final = reply(451, "4.4.3", "temporary DNS lookup failure, try again later")
RATE_EXCEEDED: Final = reply(450, "4.7.1", "too many messages from your address, try again later")
SPAM_DEFERRED: Final = reply(451, "4.7.1", "message deferred by the spam filter, try again later")
TRY_LATER: Final = reply(451, "4.3.0", "temporary local error, try again later")
NO_MEMORY: Final = reply(452, "4.3.1", "too many concurrent messages, try again later")
NO_STORAGE: Final = reply(452, "4.3.1", "insufficient system storage, try again later")
TOO_MANY_RECIPIENTS: Final = reply(452, "4.5.3", "too many recipients, send the others in another transaction")
AUTH_TEMPORARY_FAILURE: Final = reply(454, "4.7.0", "temporary authentication failure, try again later")

# 5yz: syntax and command sequence
LINE_TOO_LONG: Final = reply(500, "5.5.2", "line too long")
BARE_LF_IN_COMMAND: Final = reply(500, "5.5.2", "bare LF received; lines must end with CRLF (try nc -C)")
CONTROL_CHARACTERS: Final = reply(500, "5.5.2", "control characters in a command")
AUTH_LINE_TOO_LONG: Final = reply(500, "5.5.6", "authentication exchange line too long")
UNKNOWN_COMMAND: Final = reply(500, "5.5.1", "command not recognised")
BAD_ARGUMENT: Final = reply(501, "5.5.4", "invalid argument")
BAD_MAIL: Final = reply(501, "5.5.4", "syntax: MAIL FROM:<user@example.org>, with angle brackets")
BAD_RCPT: Final = reply(501, "5.5.4", "syntax: RCPT TO:<user@example.org>, with angle brackets")
BAD_PARAMETER: Final = reply(501, "5.5.4", "invalid parameter")
BAD_BASE64: Final = reply(501, "5.5.2", "invalid base64")
BAD_RESPONSE: Final = reply(501, "5.5.2", "malformed authentication response")
AUTH_CANCELLED: Final = reply(501, "5.7.0", "authentication cancelled")
BAD_CHUNK_SIZE: Final = reply(501, "5.5.4", "invalid chunk size, closing connection")
# RFC 2034 §4: replies to HELO and EHLO have no enhanced status code.
BAD_HELO: Final = reply(501, None, "a domain or address literal is required")
NOT_IMPLEMENTED: Final = reply(502, "5.5.1", "not implemented")
NOT_HTTP: Final = reply(502, "5.7.0", "this is not HTTP")
NEED_HELO: Final = reply(503, "5.5.1", "send EHLO first")
NEED_MAIL: Final = reply(503, "5.5.1", "send MAIL first")
NEED_RECIPIENT: Final = reply(503, "5.5.1", "send RCPT first")
IN_TRANSACTION: Final = reply(503, "5.5.1", "mail transaction already in progress")
BDAT_IN_PROGRESS: Final = reply(503, "5.5.1", "BDAT transfer in progress")
NEED_BDAT: Final = reply(503, "5.5.1", "BODY=BINARYMIME requires BDAT")
TLS_ALREADY_ACTIVE: Final = reply(503, "5.5.1", "TLS already active")
ALREADY_AUTHENTICATED: Final = reply(503, "5.5.1", "already authenticated")
UNKNOWN_MECHANISM: Final = reply(504, "5.5.4", "authentication mechanism not supported")
NO_CHANNEL_BINDING: Final = reply(504, "5.5.4", "channel binding not supported")
UNKNOWN_PARAMETER: Final = reply(555, "5.5.4", "parameter not recognised")

# 5yz: policy and content
NEED_TLS: Final = reply(530, "5.7.0", "send STARTTLS first")  # RFC 3207 §4
AUTH_REQUIRED: Final = reply(530, "5.7.0", "authentication required")
LOGIN_FAILED: Final = reply(535, "5.7.8", "authentication credentials invalid")
AUTH_NEEDS_TLS: Final = reply(538, "5.7.11", "encryption required: send STARTTLS first")
BAD_SENDER_DOMAIN: Final = reply(550, "5.1.8", "sender domain does not exist or does not accept mail")
BAD_RECIPIENT_DOMAIN: Final = reply(550, "5.1.2", "recipient domain does not exist or does not accept mail")
UNKNOWN_MAILBOX: Final = reply(550, "5.1.1", "mailbox does not exist")
RELAY_DENIED: Final = reply(550, "5.7.1", "relaying denied")
BARE_LINE_END: Final = reply(550, "5.6.11", "message contains a bare CR or LF; lines must end with CRLF")
LONG_CONTENT_LINE: Final = reply(550, "5.6.0", "message contains a line longer than 998 octets")
NUL_IN_CONTENT: Final = reply(550, "5.6.0", "message contains a NUL byte, which requires BODY=BINARYMIME")
SPAM: Final = reply(550, "5.7.1", "message rejected as spam")
TOO_BIG: Final = reply(552, "5.3.4", "message too big")
NEED_SMTPUTF8: Final = reply(553, "5.6.7", "non-ASCII address requires SMTPUTF8")
NO_RECIPIENTS: Final = reply(554, "5.5.1", "no valid recipients")
BLOCKED: Final = reply(554, "5.7.1", "your IP address is blocked")
EARLY_TALKER: Final = reply(554, "5.5.1", "protocol error: command sent before the greeting")
NOT_ALLOWED: Final = reply(554, "5.7.1", "access denied")
PROBES_ONLY: Final = reply(554, "5.7.1", "this sender is restricted to address verification")
MAIL_LOOP: Final = reply(554, "5.4.6", "mail loop detected: too many Received headers")  # RFC 5321 §6.3


@cache
def greeting(hostname: str) -> Reply:
    """Return the 220 greeting (RFC 5321 §4.2), which has no enhanced status code (RFC 2034 §4)."""
    return reply(220, None, f"{hostname} ESMTP mtaq")


@cache
def helo_reply(hostname: str) -> Reply:
    """Return the reply to HELO (RFC 5321 §4.1.1.1), which has no enhanced status code (RFC 2034 §4)."""
    return reply(250, None, hostname)


def bad_sender(reason: str) -> Reply:
    """Return the rejection for a malformed sender address."""
    return reply(501, "5.1.7", reason)


def bad_recipient(reason: str) -> Reply:
    """Return the rejection for a malformed recipient address."""
    return reply(501, "5.1.3", reason)


def spf_failed(reason: str) -> Reply:
    """Return the rejection for an SPF failure (RFC 7372 §3.2)."""
    return reply(550, "5.7.23", reason)


def dmarc_failed(domain: str | None) -> Reply:
    """Return the rejection for a DMARC failure (RFC 7489 §10.3).

    Args:
        domain: The From domain, or ``None`` if it cannot be determined.
    """
    if domain is None:
        return reply(550, "5.7.1", "cannot evaluate DMARC: missing or invalid From header")
    return reply(550, "5.7.1", f"rejected per DMARC policy for {domain}")


def chunk_received(size_bytes: int) -> Reply:
    """Return the reply to a BDAT chunk that is not the last (RFC 3030 §4.2)."""
    return reply(250, "2.0.0", f"{size_bytes} octets received")


def challenge(octets: bytes) -> Reply:
    """Return a 334 AUTH challenge, which asks for the client's next response (RFC 4954 §4)."""
    return reply(334, None, b2a_base64(octets, newline=False).decode("ascii"))
