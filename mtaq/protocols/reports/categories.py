"""Categorize a negative SMTP reply, from a delivery attempt or from a bounce.

Unambiguous enhanced status codes are checked first, then the reply text, the other status codes, and the reply code.
The first matching table row wins. ``tests/conformance`` checks the tables against real bounces.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

#: The categories for which scripts suppress the recipient.
RECIPIENT_CATEGORIES = ("bad-mailbox", "bad-domain")

#: A bare "try again later", which is typical of greylisting.
_TRY_LATER = re.compile(r"\b(?:try|come|retry)\b[ \w,]{0,20}\b(?:again|back|later)\b", re.IGNORECASE)
_SERVER_PROBLEM = re.compile(
    r"local (?:problem|error)|system (?:problem|error)|internal|look-?up|\bdns\b", re.IGNORECASE
)

#: Only this many characters of a reply are matched.
MAX_MATCH_CHARS = 2000

#: An echoed address, whose words (``bulk@``, ``quota@``) mean nothing. T-Online's contact address marks its IP blocks.
ADDRESS = re.compile(r"(?<![\w.+=%'-])(?!tosa@rx\.)[\w.+=%'-]+@[\w-]+(?:\.[\w-]+)*")
#: A return path at ``feedback-address``; see ``mtaq.feedback.tokens``.
_SIGNED_RETURN_PATH = re.compile(r"\+[a-z2-7]{36}@", re.IGNORECASE)
#: Postfix puts this before any reason that it gives at RCPT.
_RCPT_PREFIX = re.compile(r"recipient address rejected", re.IGNORECASE)

RELAY_DENIED = (
    r"relay(?:ing)? (?:access |is )?(?:denied|prohibited|not (?:permitted|allowed))"
    r"|(?:unable|not (?:permitted|allowed)) to relay|do(?: not|n't) relay|no relaying|allowed rcpthosts"
)
_SENDER_REJECTED = (
    r"send ?as ?denied|send as this|not (?:allowed|authori[sz]ed|permitted) to send|not owned by|sender identity"
    r"|\b(?:sender|mail from|envelope.from|from.? (?:address|domain|header)|return.path|reverse.path|originator)\b"
    r"[^.;]{0,40}(?:verif|callout|invalid|unknown|unrout|disabled|blocked|suspended|unavailable|no such"
    r"|n[o']t (?:allowed|permitted|authori|found|valid|exist))"
    r"|(?:invalid|unknown|bad|unroute?able|unverified|no such|verify) (?:envelope )?(?:sender|from\b|return.path)"
    r"|sender address has null mx"
)
ACCOUNT_BLOCKED = (
    r"(?:your|sending|smtp) account .{0,30}(?:suspended|disabled|blocked|locked|paused|not (?:yet )?activ)"
    r"|sending (?:is |has been )?(?:suspended|paused|disabled)"
)
_SENDING_QUOTA = (
    r"(?:daily|hourly|monthly|send(?:ing|er)?|submission|relay|outgoing|outbound) ?(?:(?!size)\w+ ){0,3}(?:quota|limit)"
    r"|(?:mails?|messages?|recipients?) per (?:hour|day|month)|credits exceeded|(?:insufficient|out of) credits"
    r"|storedrv\.submission.{0,80}quota"
)

#: Status codes, without the class, that outrank the text: Gmail calls missing authentication "rate limited".
_PRECISE_STATUSES = {
    "1.7": "policy", "7.26": "auth", "7.500": "rate", "7.652": "rate", "7.708": "reputation",
}  # fmt: skip
#: Gmail's use of these codes differs from the IANA registry, so the text must agree.
_GMAIL_STATUSES = {"7.27": ("SPF", "auth"), "7.29": ("TLS", "tls"), "7.30": ("DKIM", "auth"), "7.40": ("DMARC", "auth")}

_PRIMARY_RULES: Sequence[tuple[str, str]] = (
    ("reputation", r"\bTSS?09\b"),
    ("rate", _SENDING_QUOTA),
    ("spam", r"\bUBE\b"),
    ("greylist", r"gr[ea]y-?list|try again later from \["),
    ("network", r"too many hops|mail loop|routing loop|looping"),
    (
        "rate",
        r"\brate\b|throttl|too (?:many|fast|much|quickly)|slow down|(?:excessive|unexpected) volume|frequency limited"
        r"|limits? (?:for|on) how many|connections? from your"
        r"|(?:message|connection)s? per (?:connection|hour|day|minute)"
        r"|concurrent connections|temporarily deferred",
    ),
    (
        "quota",
        r"quota|mail ?box (?:is |was )?full|storage (?:allocation|space|limit)|insufficient (?:disk|system)? ?storage",
    ),
    (
        "content",
        r"not rfc ?[0-9]* ?[0-9]* ?compliant|multiple (?:\w+ )?(?:addresses in from|headers?)|header error"
        r"|virus detected|malware|message content|its content presents|attachment"
        r"|(?:message|size|length) (?:\w+ )?(?:too (?:big|large|long)|exceeds)",
    ),
    (
        "reputation",
        r"reputation|(?:block|black|deny) ?-?list|spamhaus|dnsbl|\brbl\b|\bCDRBL\b|spamcop|barracuda|sorbs"
        r"|(?:is|are) listed|banned|\bip .{0,40}blocked|blocked .{0,20}\bip\b|service refused|not accepting connections"
        r"|client host .{0,80}blocked|tosa@rx\.t-online\.de",
    ),
    (
        "auth",
        r"\bdmarc\b|\bdkim\b|\bspf\b|unauthenticated|not authenticated|required authentication level"
        r"|authentication (?:information|required|failed|credentials)|mismatches client ip|purported responsible"
        r"|basic authentication",
    ),
    ("tls", r"starttls|\btls\b.{0,30}(?:required|needed|must)|(?:requires?|must use) (?:a )?(?:\btls\b|encrypt)"),
    ("spam", r"\bspam|spam\b|MCSpam|\bjunk\b|unsolicited|\bbulk\b|\bUBE\b|content (?:filter|reject)|\[CS01\]"),
    ("content", r"virus"),
    (
        "policy",
        r"sender (?:address )?.{0,60}(?:rejected|does not exist|refused|denied)|domain of sender|not verified"
        r"|reverse (?:dns|hostname)|\bptr\b|client host rejected|helo command rejected|for policy reasons|by policy"
        r"|policy (?:restriction|violation|reject)|local policy|security polic",
    ),
    ("policy", f"{_SENDER_REJECTED}|{RELAY_DENIED}|{ACCOUNT_BLOCKED}"),
)  # fmt: skip
_FALLBACK_RULES: Sequence[tuple[str, str]] = (
    (
        "bad-domain",
        r"(?:domain|host) (?:is )?(?:not found|unknown|not reachable)"
        r"|no such domain|does not accept mail"
        r"|null mx|domain is not reachable",
    ),
    (
        "bad-mailbox",
        r"user unknown|unknown (?:user|recipient|address|mailbox)"
        r"|no such (?:user|recipient|mailbox|address|person|account)"
        r"|(?:does ?n[o']t|does not|not) exist|not our customer|no longer (?:on|at|available|active|valid)|no mailbox"
        r"|(?:recipient|mailbox|user|address|account)(?: address)? (?:is |has been |was )?(?:rejected|unavailable"
        r"|not found|invalid|disabled|blocked|inactive|suspended|closed|refused|discontinued)"
        r"|(?:invalid|inactive|disabled|unrouteable) (?:recipient|mailbox|(?:e-?mail )?address|user|account)"
        r"|recipnotfound|recipientnotfound|user does ?n.t have|recipient preferences|account that you tried to reach",
    ),
)  # fmt: skip


def _compile_rules(rows: Sequence[tuple[str, str]]) -> tuple[tuple[str, re.Pattern[str]], ...]:
    return tuple((category_name, re.compile(pattern, re.IGNORECASE | re.DOTALL)) for category_name, pattern in rows)


_PRIMARY_PATTERNS, _FALLBACK_PATTERNS = _compile_rules(_PRIMARY_RULES), _compile_rules(_FALLBACK_RULES)

#: Status codes from RFC 3463 §3 and the IANA registry, without the class digit. A trailing dot marks a prefix.
_STATUS_CATEGORIES: Sequence[tuple[str, tuple[str, ...]]] = (
    ("bad-mailbox", ("1.1", "1.3", "1.4", "1.6", "2.1", "2.4")),
    ("bad-domain", ("1.2", "1.10", "4.4")),
    ("policy", ("1.7", "1.8", "7.25")),
    ("quota", ("2.2", "3.1")),
    ("content", ("2.3", "3.4", "3.3", "6.")),
    ("rate", ("4.5", "5.3", "7.28")),
    ("network", ("4.",)),
    ("tls", ("7.4", "7.5", "7.10", "7.11", "7.30")),
    ("auth", ("7.8", "7.9", "7.20", "7.21", "7.22", "7.23", "7.24", "7.26", "7.29")),
    ("policy", ("7.",)),
)
#: RFC 5321 §4.2.3, RFC 4954 §6, RFC 3207 §4.
_CODE_CATEGORIES = {
    452: "quota",
    552: "quota",
    454: "tls",
    523: "content",
    530: "auth",
    534: "auth",
    535: "auth",
    538: "tls",
}


def categorize_reply(code: int, status: str | None, text: str) -> str:
    """Return the failure category of a negative SMTP reply."""
    text = text[:MAX_MATCH_CHARS]
    category_name = _match_category(code, status, ADDRESS.sub("", text))
    if category_name in RECIPIENT_CATEGORIES and _SIGNED_RETURN_PATH.search(text):
        return "policy"  # it is our return path that "does not exist"
    return category_name


def _match_category(code: int, status: str | None, text: str) -> str:
    status_suffix = (status or "").partition(".")[2]
    if status_suffix in _PRECISE_STATUSES:
        return _PRECISE_STATUSES[status_suffix]
    if status_suffix in _GMAIL_STATUSES and _GMAIL_STATUSES[status_suffix][0] in text:
        return _GMAIL_STATUSES[status_suffix][1]
    for category_name, pattern in _PRIMARY_PATTERNS:
        if pattern.search(text):
            return category_name
    if code < 500 and _looks_like_greylisting(status, text):
        return "greylist"
    if status_suffix == "1.8":
        return "policy"
    if status_suffix.startswith(("3.", "7.")):
        text = _RCPT_PREFIX.sub("", text)
    for category_name, pattern in _FALLBACK_PATTERNS:
        if pattern.search(text):
            return category_name
    if status in ("4.2.1", "4.4.4"):  # providers use these for any temporary problem
        return "other"
    return _categorize_status(status) or _CODE_CATEGORIES.get(code, "other")


def _looks_like_greylisting(status: str | None, text: str) -> bool:
    subject_code = (status or "4.7.").split(".")[1]
    return subject_code in ("2", "7") and _TRY_LATER.search(text) is not None and not _SERVER_PROBLEM.search(text)


def _categorize_status(status: str | None) -> str | None:
    status_suffix = (status or "").partition(".")[2]
    for category_name, status_suffixes in _STATUS_CATEGORIES:
        if any(
            status_suffix == candidate or (candidate.endswith(".") and status_suffix.startswith(candidate))
            for candidate in status_suffixes
        ):
            return category_name
    return None
