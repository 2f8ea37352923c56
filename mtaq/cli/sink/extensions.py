"""Disable SMTP extensions: hide them in the EHLO reply and reject their commands and parameters.

This works on the raw bytes, because ``ServerSession`` always supports every extension.
"""

from __future__ import annotations

import re

from mtaq.model.reply import Reply, reply
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.dsn import decode_xtext

#: The commands, or MAIL and RCPT parameters, that belong to each extension.
EXTENSIONS: dict[str, tuple[bytes, ...]] = {
    "EHLO": (b"EHLO",),
    "PIPELINING": (),
    "SIZE": (b"SIZE",),
    "8BITMIME": (b"BODY",),
    "SMTPUTF8": (b"SMTPUTF8",),
    "CHUNKING": (b"BDAT",),
    "BINARYMIME": (),
    "ENHANCEDSTATUSCODES": (),
    "DSN": (b"RET", b"ENVID", b"NOTIFY", b"ORCPT"),
    "REQUIRETLS": (b"REQUIRETLS",),
    "STARTTLS": (b"STARTTLS",),
}
PIPELINING_NOT_OFFERED = reply(503, "5.5.0", "PIPELINING was not announced: wait for each reply")

_match_parameters = re.compile(rb"(?i:MAIL FROM|RCPT TO): ?<[^>]*>(.*)", re.DOTALL).match
_find_auth_parameter = re.compile(rb"(?i: AUTH)=(\S+)").search


def filter_ehlo_reply(ehlo_reply: bytes, disabled_extensions: frozenset[str]) -> bytes:
    """Remove the disabled extensions from a positive EHLO reply."""
    if not disabled_extensions:
        return ehlo_reply
    unavailable_extensions = _add_dependent_extensions(disabled_extensions)
    lines = [line[4:] for line in ehlo_reply.splitlines()]
    kept_lines = [
        lines[0],
        *(line for line in lines[1:] if line.partition(b" ")[0].decode("latin-1") not in unavailable_extensions),
    ]
    last_index = len(kept_lines) - 1
    return b"".join(
        b"250%b%b\r\n" % (b" " if index == last_index else b"-", line) for index, line in enumerate(kept_lines)
    )


def check_disabled_extensions(line: bytes, disabled_extensions: frozenset[str]) -> Reply | None:
    """Return an error reply if the SMTP command uses a disabled extension, otherwise ``None``."""
    if not disabled_extensions:
        return None
    verb = line[:8].split(b" ", 1)[0].strip().upper()
    unavailable_extensions = _add_dependent_extensions(disabled_extensions)
    if any(verb in EXTENSIONS[name] for name in unavailable_extensions):
        return codes.UNKNOWN_COMMAND
    return (
        codes.UNKNOWN_PARAMETER
        if any(_find_extension(parameter) in unavailable_extensions for parameter in _split_parameters(line))
        else None
    )


def _add_dependent_extensions(disabled_extensions: frozenset[str]) -> frozenset[str]:
    # RFC 3030 §3: BINARYMIME requires BDAT.
    return disabled_extensions | {"BINARYMIME"} if "CHUNKING" in disabled_extensions else disabled_extensions


def _split_parameters(line: bytes) -> list[bytes]:
    match = _match_parameters(line)
    return match[1].split() if match is not None else []


def _find_extension(parameter: bytes) -> str:
    """Return the SMTP extension that defines a MAIL or RCPT parameter."""
    name, _, value = parameter.upper().partition(b"=")
    if (name, value) == (b"BODY", b"BINARYMIME"):
        return "BINARYMIME"
    return next((extension for extension, keywords in EXTENSIONS.items() if name in keywords), "")


def parse_auth_parameter(line: bytes) -> str | None:
    """Return the AUTH= parameter of a MAIL command (RFC 4954 §5), which may be ``<>``, or ``None`` if absent."""
    match = _find_auth_parameter(line)
    if match is None:
        return None
    try:
        return decode_xtext(match[1]).decode("utf-8", "replace") if match[1] != b"<>" else "<>"
    except ValueError:
        return None
