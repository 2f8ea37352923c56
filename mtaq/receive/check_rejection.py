"""Reject messages that fail SPF, DMARC or spam checks (``smtp-check-reject``).

Only definite failures are rejected, never ``temperror``. Authenticated users and ``smtp-check-exempt-range`` are exempt
from SPF and DMARC, but not from the spam check, because they can be compromised. Rspamd's ``soft reject``, which its
greylisting and rate limits use, defers the message unless another check rejects it.
"""

from __future__ import annotations

import re

from mtaq.config.message_checks import RejectingCheck
from mtaq.config.ranges import IpRanges
from mtaq.model.reply import Reply
from mtaq.protocols.mailauth.dmarc import DmarcResult
from mtaq.protocols.mailauth.origin import Origin
from mtaq.protocols.mailauth.spam import SpamResult
from mtaq.protocols.mailauth.spf import SpfResult
from mtaq.protocols.smtp import codes
from mtaq.receive.check_report import CheckReport

_is_domain_name = re.compile(r"(?=.{1,253}\Z)[a-z0-9_-]{1,63}(?:\.[a-z0-9_-]{1,63})*", re.IGNORECASE).fullmatch

_SENDER_CHECKS = frozenset(("spf", "dmarc"))


def find_check_rejection(
    report: CheckReport, enforced_checks: tuple[RejectingCheck, ...], origin: Origin, exempt: IpRanges | None = None
) -> tuple[Reply, str] | None:
    """Return the SMTP reply and the reason to log, or ``None`` if the message passes."""
    is_exempt = origin.user is not None or bool(exempt and origin.client_ip and exempt.contains(origin.client_ip))
    for check in enforced_checks:
        if check in _SENDER_CHECKS and is_exempt:
            continue
        rejection = _find_rejection(report.results.get(check))
        if rejection is not None:
            return rejection
    spam_result = report.results.get("spam") if "spam" in enforced_checks else None
    if isinstance(spam_result, SpamResult) and spam_result.action == "soft reject":
        return codes.SPAM_DEFERRED, f"spam: soft reject from {spam_result.engine}"
    return None


def _find_rejection(result: object) -> tuple[Reply, str] | None:
    match result:
        case SpfResult(result="fail"):
            return codes.spf_failed(result.reply_text), f"SPF: {result.explanation}"
        case DmarcResult(disposition="reject"):
            domain = result.domain if result.domain is not None and _is_domain_name(result.domain) else None
            return codes.dmarc_failed(domain), f"DMARC: {result.reason or result.result}"
        case SpamResult(result="spam"):
            return codes.SPAM, f"spam: {result.engine} score {result.score}, threshold {result.threshold}"
    return None
