"""Recognize non-standard bounces with the optional flufl.bounce package, or by their VERP address.

Only mail with the null sender or from a mailer daemon is examined. The result lists just the recipients and whether
each failure is temporary.
"""

from __future__ import annotations

import email
import logging
import re
from collections.abc import Iterable
from functools import cache
from typing import Any, Protocol

from mtaq.mime.headers import header_end
from mtaq.model.address import Address
from mtaq.reports.original import original_of
from mtaq.reports.parts import Part
from mtaq.reports.report import NotAReport, Report
from mtaq.reports.verp import verp_recipient

#: Input limits for flufl.bounce, some of whose patterns are quadratic in the line length.
SHOWN_BYTES = 32 * 1024
LINE_BYTES = 400

RECIPIENTS_LIMIT = 100

#: Common mailer daemon names. A substring test rules out most mail before the regex runs.
_SYSTEMS = (b"mailer-daemon", b"mailerdaemon", b"postmaster", b"mail delivery", b"postoffice", b"post_office")
_is_from_system = re.compile(rb"^from:[^\n]*(?:" + b"|".join(_SYSTEMS) + rb")", re.MULTILINE).search
_is_automatic_answer = re.compile(rb"^auto-submitted:[ \t]*auto-replied", re.MULTILINE).search
_is_address = re.compile(r"[A-Za-z0-9.!#$%&'*+/=?^_`|~-]{1,64}@[A-Za-z0-9._-]{1,255}").fullmatch
_LONG_LINE = re.compile(rb"([^\n]{%d})[^\n]+" % LINE_BYTES)


class _Scan(Protocol):
    def __call__(self, msg: Any) -> tuple[Iterable[bytes], Iterable[bytes]]: ...


@cache
def _scan() -> _Scan | None:
    """Return the flufl.bounce scanner, or ``None`` if it is not installed."""
    try:
        from flufl.bounce import all_failures  # optional dependency
    except ImportError:
        return None
    logging.getLogger("flufl.bounce").setLevel(logging.CRITICAL + 1)  # it logs every unparsable message
    found: _Scan = all_failures
    return found


def lowered_header(content: bytes) -> bytes:
    """Return the start of the header section in lowercase, for keyword searches."""
    return content[: header_end(content, SHOWN_BYTES)].lower()


def may_be_bounce(header: bytes, envelope: str) -> bool:
    """Return whether the message has the null sender or its lowercase *header* names a mailer daemon."""
    return not envelope or (any(word in header for word in _SYSTEMS) and _is_from_system(header) is not None)


def read_odd(content: bytes, parts: Iterable[Part], recipient: Address | None) -> Report:
    """Parse a message for which ``may_be_bounce`` is true.

    Raises:
        NotAReport: The format is not recognized.
    """
    temporary, permanent = _failures(content)
    found = [_recipient(address, "delayed") for address in temporary]
    found += [_recipient(address, "failed") for address in permanent]
    properties: dict[str, Any] = {"recipients": found, "recognised-by": "flufl.bounce"}
    if not found:
        named = _named(content, recipient)
        properties = {"recipients": [{"final-recipient": named}], "recognised-by": "verp"}
    original = original_of(list(parts))
    if original is not None:
        properties["original"] = original
    return Report("dsn", properties)


def _recipient(address: str, action: str) -> dict[str, str]:
    return {"final-recipient": address, "action": action}


def _named(content: bytes, recipient: Address | None) -> str:
    """Return the recipient encoded in the VERP address, if the message is from a mailer daemon."""
    header = lowered_header(content)
    named = verp_recipient(recipient)
    if named is None or not _is_from_system(header) or _is_automatic_answer(header):
        raise NotAReport("unrecognized bounce format")
    return named


def _failures(content: bytes) -> tuple[list[str], list[str]]:
    scan = _scan()
    if scan is None:
        return [], []
    shown = _LONG_LINE.sub(rb"\1", content[:SHOWN_BYTES])
    try:
        temporary, permanent = scan(email.message_from_bytes(shown))
    except Exception as error:  # third-party parsers can raise anything on malformed mail
        raise NotAReport(f"flufl.bounce: {error}") from error
    return _addresses(temporary), _addresses(permanent)


def _addresses(found: Iterable[bytes]) -> list[str]:
    texts = sorted(address.decode("ascii", "replace") for address in found)
    return [text for text in texts if _is_address(text)][:RECIPIENTS_LIMIT]
