"""Generate the Received-SPF header (RFC 7208 §9.1).

Client-supplied values are sanitized so that they cannot end a line, a quoted string or the header.
"""

from __future__ import annotations

import re

from mtaq.model.address import format_address
from mtaq.protocols.mailauth.spf import MAX_HELO_LENGTH, SpfResult

#: In bytes. Even fully escaped, a value fits a 998-byte line (RFC 5322 §2.1.1).
_MAX_VALUE_LENGTH = 450
_MAX_COMMENT_LENGTH = 300

_is_dot_atom = re.compile(r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]+(?:\.[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]+)*").fullmatch
# C0, DEL, C1, the line and paragraph separators, lone surrogates.
_UNSAFE_CHARS = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")
_UNSAFE_COMMENT = re.compile(r"[^ -~]|[()\\]")
_CHARS_TO_ESCAPE = re.compile(r'(["\\])')


def format_received_spf(result: SpfResult) -> bytes:
    """Return the folded header, including its final CRLF.

    A non-ASCII envelope sender is written as UTF-8, like the other headers of such a message (RFC 6532 §3.2).
    """
    pairs = [
        ("client-ip", result.client_ip),
        ("envelope-from", format_address(result.envelope)),
        ("helo", result.helo[:MAX_HELO_LENGTH]),
        ("receiver", result.receiver),
        ("identity", "helo" if result.mail_from is None else "mailfrom"),
    ]
    if result.identity.mechanism is not None:
        pairs.append(("mechanism", result.identity.mechanism))
    comment = _UNSAFE_COMMENT.sub("?", f"{result.receiver}: {result.explanation}"[:_MAX_COMMENT_LENGTH])
    lines = [f"Received-SPF: {result.result} ({comment})", *(f"{key}={_format_value(text)};" for key, text in pairs)]
    lines[-1] = lines[-1].removesuffix(";")
    return ("\r\n\t".join(lines) + "\r\n").encode()


def _format_value(text: str) -> str:
    text = _UNSAFE_CHARS.sub("?", text).encode()[:_MAX_VALUE_LENGTH].decode("utf-8", "ignore")
    if _is_dot_atom(text):
        return text
    escaped_text = _CHARS_TO_ESCAPE.sub(r"\\\1", text)
    return f'"{escaped_text}"'
