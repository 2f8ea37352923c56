"""Decide what a parsed report says about one recipient."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from mtaq.feedback.records import Feedback, extract_domain, find_addresses
from mtaq.protocols.reports import Report
from mtaq.protocols.reports.categories import MAX_MATCH_CHARS, RECIPIENT_CATEGORIES, categorize_reply

MAX_DESCRIPTION_CHARS = 1000

_SMTP_DIAGNOSTIC = re.compile(
    r"(?:[\w-]+\s*;\s*)?(?:([245][0-9]{2})[ -])?(?:([245]\.[0-9]{1,3}\.[0-9]{1,3}) )?(.*)", re.S
)
_STATUS = re.compile(r"[245]\.[0-9]{1,3}\.[0-9]{1,3}")
#: A temporary error that lasted too long: RFC 3463 §3.5, and Exchange's "550 5.4.300 Message expired -> 450 ...".
_EXPIRED_STATUS = re.compile(r"4\.|5\.4\.(?:7|3[0-9]{2})\b")
#: Exim gives an alias as the final recipient, and its dead target only here. The DSN may be inside another message.
_FAILED_RECIPIENTS = re.compile(rb"^x-failed-recipients:(.*(?:\n[ \t].*)*)", re.IGNORECASE | re.MULTILINE)
_MAX_SCANNED_BYTES = 64 * 1024
#: A placeholder, or a hash in hexadecimal or base64.
_is_redacted = re.compile(r"redacted|[x*]{4,}|[0-9a-f]{32,}|[a-z0-9+/]{20,}={1,2}|", re.IGNORECASE).fullmatch


def list_reported_recipients(report: Report) -> list[str]:
    """Return the lowercase addresses that a report names."""
    properties = report.properties
    addresses = [address for entry in properties.get("recipients", ()) for address in _list_addresses(entry)]
    addresses += [*properties.get("original-rcpt-to", ()), *_list_addresses(properties)]
    return list(dict.fromkeys(address.lower() for address in addresses))


def _list_addresses(entry: Mapping[str, Any]) -> list[str]:
    return [entry[name].lower() for name in ("final-recipient", "original-recipient") if name in entry]


def classify_report(report: Report | None, address: str = "", content: bytes = b"") -> Feedback:
    """Return the feedback in a report on mail to *address*. A DSN may name a forwarding target instead.

    Args:
        content: The message that *report* was parsed from.
    """
    if report is None:
        return Feedback("other", "an automatic reply or another message that is not a report")
    if report.type == "arf":
        feedback_type = str(report.properties.get("feedback-type", "other"))
        if feedback_type in ("abuse", "fraud"):
            reporters = [_undo_redaction(name, address) for name in report.properties.get("original-rcpt-to", ())]
            return Feedback("complaint", f"reported as {feedback_type}", addresses=tuple(filter(None, reporters)))
        return Feedback("other", f"a feedback report of the type {feedback_type}")
    entries = report.properties.get("recipients", ()) if report.type == "dsn" else ()
    named = [entry["final-recipient"] for entry in entries if "final-recipient" in entry]
    for value in _FAILED_RECIPIENTS.findall(content, 0, _MAX_SCANNED_BYTES):
        named += value.decode(errors="replace").replace(",", " ").split()
    entries = [entry for entry in entries if address in _list_addresses(entry)] or entries
    if not entries:
        return Feedback("other", f"a report of the type {report.type}")
    # Prefer a failure, and the recipient's own to that of an address that it forwards to.
    entry = min(entries, key=lambda entry: (entry.get("action") != "failed", _is_forwarded(entry, address)))
    return _classify_recipient(entry, address, named)


def _undo_redaction(name: str, address: str) -> str:
    """Return *address* if *name* may be its redacted form (RFC 6590), otherwise *name* if that is an address."""
    local_part, at_sign, _ = name.rpartition("@")
    if not at_sign:
        return ""
    return address if _is_redacted(local_part) and extract_domain(name) == extract_domain(address) else name


def _is_forwarded(entry: Mapping[str, str], address: str) -> bool:
    return entry.get("final-recipient", address).lower() != address


def _classify_recipient(entry: Mapping[str, str], address: str, named: list[str]) -> Feedback:
    match = _SMTP_DIAGNOSTIC.fullmatch(entry.get("diagnostic-code", ""))
    assert match is not None
    status_match = _STATUS.match(entry.get("status", ""))
    status = match[2] or (status_match[0] if status_match else None)
    code, text = int(match[1]) if match[1] else None, match[3][:MAX_DESCRIPTION_CHARS]
    action = entry.get("action")
    if action == "delayed":
        return Feedback("delay", f"a delay notice: {text}".rstrip(": "))
    if action in ("delivered", "relayed", "expanded"):
        return Feedback("success", f"a notice that the message was {action}")
    if action != "failed":
        return Feedback("other", "a DSN that does not say what happened")
    is_expired = (code or 500) < 500 or any(map(_EXPIRED_STATUS.match, (status or "", entry.get("status", ""))))
    category = categorize_reply(code or (450 if is_expired else 554), status, text)
    addresses = (*(name.strip("<>") for name in named), *find_addresses(match[3][:MAX_MATCH_CHARS]))
    feedback = Feedback("bounce", text or "the bounce gives no reason", code, status, category, addresses)
    # Only a permanent error proves that, and an alias with one dead target may have others.
    if category in RECIPIENT_CATEGORIES and (is_expired or (address and feedback.names_other_address(address))):
        return feedback._replace(category="other")
    return feedback
