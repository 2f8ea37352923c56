"""Failure categories, compared with Sisimai's classification of real bounces.

The two sets of categories differ, so each Sisimai reason maps to several acceptable ones.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from mtaq.protocols.reports import parse_report
from mtaq.protocols.reports.categories import categorize_reply
from tests.conformance.vectors import cases, home

WORDS = {
    "userunknown": {"bad-mailbox"},
    "filtered": {"bad-mailbox"},
    "suspend": {"bad-mailbox"},
    "hasmoved": {"bad-mailbox"},
    "mailboxfull": {"quota"},
    "blocked": {"reputation", "auth", "policy", "rate"},
    "toomanyconn": {"rate"},
    "policyviolation": {"policy", "content", "auth", "spam"},
    "securityerror": {"policy", "content", "auth", "spam"},
    "rejected": {"policy"},
    "hostunknown": {"bad-domain"},
    "notaccept": {"bad-domain"},
    "norelaying": {"policy"},
    "networkerror": {"network"},
    "expired": {"network"},
    "spamdetected": {"spam"},
    "virusdetected": {"content", "spam"},
    "mesgtoobig": {"content"},
    "exceedlimit": {"content"},
    "systemerror": {"other"},
    "syntaxerror": {"other"},
    "onhold": {"other", "policy"},
}

#: Cases that we classify differently, with the reason.
DEPARTURES = {
    "lhost-postfix-13.eml": "its text says User Unknown: the other recipient's",
    "lhost-postfix-80.eml": "the sender's domain is listed: reputation",
    "rfc3464-01.eml": "its text says User Unknown: the other recipient's",
    "rhost-messagelabs-03.eml": "Rejected, and nothing else",
    "rhost-nttdocomo-02.eml": "its text says Unknown user",
    "rhost-nttdocomo-03.eml": "its text says Unknown user",
    "rhost-spectrum-01.eml": "the sender is rejected: what for stands behind a link",
    "rhost-zoho-04.eml": "5.4.1 is all that it says",
    "lhost-amazonses-01.eml": "Amazon's words around the reply: Unknown address error",
}


class Diagnostic(NamedTuple):
    """An SMTP reply quoted in a bounce, and Sisimai's classification of it."""

    reason: str
    code: int
    status: str | None
    text: str


def diagnostics(case: dict[str, Any]) -> Iterator[Diagnostic]:
    """Yield the SMTP replies that the bounce *case* quotes."""
    report = parse_report((home("reports/sisimai") / case["file"]).read_bytes(), envelope="")
    recipients = report.to_json().get("recipients", []) if report is not None else []
    for number, verdict in enumerate(case["sisimai"]):
        about = [one for one in recipients if verdict["recipient"].lower() in str(one).lower()] or recipients[number:]
        text = about[0].get("diagnostic-code", "") if about else ""
        if verdict["reason"] in WORDS and text.lower().startswith("smtp;"):
            text = text[5:].strip()
            code = re.search(r"\b([45]\d\d)[ -]", text[:60])
            status = re.search(r"\b([45]\.\d+\.\d+)\b", text[:40])
            if code:
                yield Diagnostic(verdict["reason"], int(code[1]), status and status[1], text)


@pytest.mark.slow
def test_bounce_categories_agree_with_sisimai_library_except_for_known_differences() -> None:
    replies = [(case["file"].rpartition("/")[2], one) for case in cases("reports/sisimai") for one in diagnostics(case)]
    assert len(replies) > 130
    differing = {
        name for name, one in replies if categorize_reply(one.code, one.status, one.text) not in WORDS[one.reason]
    }
    assert differing == set(DEPARTURES)
