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

from mtaq.model.address import Address
from mtaq.protocols.mime.headers import header_end
from mtaq.protocols.reports.original import summarize_original
from mtaq.protocols.reports.parts import ReportPart
from mtaq.protocols.reports.report import NotAReport, Report
from mtaq.protocols.reports.verp import decode_verp_recipient

#: Input limits for flufl.bounce, some of whose patterns are quadratic in the line length.
MAX_SCAN_BYTES = 32 * 1024
MAX_LINE_BYTES = 400

MAX_RECIPIENTS = 100

#: Common mailer daemon names. A substring test rules out most mail before the regex runs.
_DAEMON_NAMES = (b"mailer-daemon", b"mailerdaemon", b"postmaster", b"mail delivery", b"postoffice", b"post_office")
_is_from_daemon = re.compile(rb"^from:(?:.|\n[ \t])*(?:" + b"|".join(_DAEMON_NAMES) + rb")", re.MULTILINE).search
_is_auto_reply = re.compile(rb"^auto-submitted:[ \t]*auto-replied", re.MULTILINE).search
#: The marks of an automatic response (RFC 3834 §5 and its predecessors). Mail servers put them on bounces too.
_is_automatic = re.compile(
    rb"^(?:auto-submitted:[ \t]*auto-|x-auto-?(?:reply|respond|response-suppress)|precedence:[ \t]*auto.?reply)",
    re.MULTILINE,
).search
_has_auto_reply_subject = re.compile(
    rb"^subject:[ \t]*(?:auto(?:matic|mated)?[ -]?(?:reply|response)|auto:|out of (?:the )?office)", re.MULTILINE
).search
_has_delay_subject = re.compile(
    rb"^subject:[ \t]*(?:warning: (?:could not send|.{0,80}delayed)|delayed|deliver\w* delay"
    rb"|delivery status notification \(delay)",
    re.MULTILINE,
).search
_is_address = re.compile(r"[A-Za-z0-9.!#$%&'*+/=?^_`|~-]{1,64}@[A-Za-z0-9._-]{1,255}").fullmatch
_LONG_LINE = re.compile(rb"([^\n]{%d})[^\n]+" % MAX_LINE_BYTES)


class _BounceScanner(Protocol):
    def __call__(self, msg: Any) -> tuple[Iterable[bytes], Iterable[bytes]]: ...


@cache
def _load_scanner() -> _BounceScanner | None:
    """Return the flufl.bounce scanner, or ``None`` if it is not installed."""
    try:
        from flufl.bounce import all_failures  # optional dependency
    except ImportError:
        return None
    logging.getLogger("flufl.bounce").setLevel(logging.CRITICAL + 1)  # it logs every unparsable message
    scanner: _BounceScanner = all_failures
    return scanner


def lowercase_header(content: bytes) -> bytes:
    """Return the start of the header section in lowercase, for keyword searches."""
    return content[: header_end(content, MAX_SCAN_BYTES)].lower()


def may_be_bounce(header: bytes, envelope: str) -> bool:
    """Return whether the message has the null sender or is from a mailer daemon. *header* must be lowercase."""
    return not envelope or (any(word in header for word in _DAEMON_NAMES) and _is_from_daemon(header) is not None)


def parse_nonstandard_bounce(content: bytes, parts: Iterable[ReportPart], recipient: Address | None) -> Report:
    """Parse a non-standard bounce. The caller must first check the message with ``may_be_bounce``.

    Raises:
        NotAReport: The format is not recognized.
    """
    if _is_personal_auto_reply(lowercase_header(content)):
        raise NotAReport("an automatic reply")
    temporary_failures, permanent_failures = _scan_failures(content)
    if _has_delay_subject(lowercase_header(content)):  # flufl.bounce takes some warnings for failures
        temporary_failures, permanent_failures = sorted({*temporary_failures, *permanent_failures}), []
    recipients = [_make_recipient_entry(address, "delayed") for address in temporary_failures]
    recipients += [_make_recipient_entry(address, "failed") for address in permanent_failures]
    properties: dict[str, Any] = {"recipients": recipients, "recognised-by": "flufl.bounce"}
    if not recipients:
        verp_address = _recipient_from_verp(content, recipient)
        properties = {"recipients": [{"final-recipient": verp_address}], "recognised-by": "verp"}
    original_summary = summarize_original(list(parts))
    if original_summary is not None:
        properties["original"] = original_summary
    return Report("dsn", properties)


def _is_personal_auto_reply(header: bytes) -> bool:
    """Return whether this is a mailbox's automatic reply, whose text may name addresses that did not fail."""
    if b"x-failed-recipients:" in header:
        return False
    return bool(_has_auto_reply_subject(header) or (_is_automatic(header) and not _is_from_daemon(header)))


def _make_recipient_entry(address: str, action: str) -> dict[str, str]:
    return {"final-recipient": address, "action": action}


def _recipient_from_verp(content: bytes, recipient: Address | None) -> str:
    """Return the recipient encoded in the VERP address, if the message is from a mailer daemon."""
    header = lowercase_header(content)
    verp_address = decode_verp_recipient(recipient)
    if verp_address is None or not _is_from_daemon(header) or _is_auto_reply(header):
        raise NotAReport("unrecognized bounce format")
    return verp_address


def _scan_failures(content: bytes) -> tuple[list[str], list[str]]:
    scan = _load_scanner()
    if scan is None:
        return [], []
    excerpt = _LONG_LINE.sub(rb"\1", content[:MAX_SCAN_BYTES])
    try:
        temporary_failures, permanent_failures = scan(email.message_from_bytes(excerpt))
    except Exception as error:  # third-party parsers can raise anything on malformed mail
        raise NotAReport(f"flufl.bounce: {error}") from error
    return _filter_valid_addresses(temporary_failures), _filter_valid_addresses(permanent_failures)


def _filter_valid_addresses(candidates: Iterable[bytes]) -> list[str]:
    decoded_addresses = sorted(address.decode("ascii", "replace") for address in candidates)
    return [text for text in decoded_addresses if _is_address(text)][:MAX_RECIPIENTS]
