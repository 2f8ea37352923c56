"""Classify a failed attempt: its ``category``, and whether it concerns the message, recipient, host or site.

Unambiguous enhanced status codes are checked first, then the reply text, the other status codes, and the reply code.
The first matching table row wins. Scripts suppress recipients for ``bad-mailbox`` and ``bad-domain``, so those
categories are assigned only if the reply is about the recipient. ``tests/conformance`` checks the tables against real
bounces.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, Literal

from mtaq.config.providers import load_smarthost_providers
from mtaq.deliver.attempt_result import AttemptResult

FailureScope = Literal["message", "recipient", "host", "site", "here"]
"""The scope of a failure: the message, the recipient, one MX host, the whole site, or the local system."""

#: A bare "try again later", which is typical of greylisting.
_TRY_LATER = re.compile(r"\b(?:try|come|retry)\b[ \w,]{0,20}\b(?:again|back|later)\b", re.IGNORECASE)
_SERVER_PROBLEM = re.compile(
    r"local (?:problem|error)|system (?:problem|error)|internal|look-?up|\bdns\b", re.IGNORECASE
)

#: A reply that mentions the client is about our IP; "too many connections" alone may describe the server's load.
_CLIENT_MENTION_PATTERN = re.compile(
    r"\byou(?:r|rs)?\b|\bip\b|\bclient\b|\d+(?:\.\d+){3}|(?:[\da-f]{0,4}:){3,}", re.IGNORECASE
)

#: Only this many characters of a reply are matched.
_MAX_MATCH_CHARS = 2000
#: An ordinary word, as opposed to an address, an ID or a number.
_is_plain_word = re.compile(r"\W?[A-Za-z][a-z']*\W?").fullmatch

_RECIPIENT_CATEGORIES = ("bad-mailbox", "bad-domain")

#: An echoed address, whose words (``bulk@``, ``quota@``) mean nothing. T-Online's contact address marks its IP blocks.
_ADDRESS = re.compile(r"(?<![\w.+=%'-])(?!tosa@rx\.)[\w.+=%'-]+@[\w-]+(?:\.[\w-]+)*")
#: Postfix puts this before any reason that it gives at RCPT.
_RCPT_PREFIX = re.compile(r"recipient address rejected", re.IGNORECASE)
_RECIPIENT_RATE = re.compile(r"receiving (?:e-?)?mail (?:at a rate|too quickly)", re.IGNORECASE)
_RECIPIENT_MENTION = re.compile(
    r"recip|rcpt|\buser|mail ?box|address|account|domain|customer|person|\w@\w", re.IGNORECASE
)
_SENDER_LIMIT = re.compile(
    r"\bsender (?:address|rate|limit|quota)|\b(?:for|from|per)[ -](?:this |the )?sender\b", re.IGNORECASE
)

_RELAY_DENIED = (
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
_ACCOUNT_BLOCKED = (
    r"(?:your|sending|smtp) account .{0,30}(?:suspended|disabled|blocked|locked|paused|not (?:yet )?activ)"
    r"|sending (?:is |has been )?(?:suspended|paused|disabled)"
)
_SENDING_QUOTA = (
    r"(?:daily|hourly|monthly|send(?:ing|er)?|submission|relay|outgoing|outbound) ?(?:(?!size)\w+ ){0,3}(?:quota|limit)"
    r"|(?:mails?|messages?|recipients?) per (?:hour|day|month)|credits exceeded|(?:insufficient|out of) credits"
    r"|storedrv\.submission.{0,80}quota"
)
_SMARTHOST_ACCESS = re.compile(
    rf"{_RELAY_DENIED}|auth(?:entication)? (?:is )?(?:required|needed)|credentials"
    r"|(?:must|please|need to) (?:be )?(?:authenticate|log ?in)|client (?:was )?not authenticated|smtp auth"
    r"|unauthenticated senders|client host rejected",
    re.IGNORECASE,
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
    ("policy", f"{_SENDER_REJECTED}|{_RELAY_DENIED}|{_ACCOUNT_BLOCKED}"),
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


def failure_category(result: AttemptResult, sender: str = "", recipient: str = "") -> str | None:
    """Return the failure category, or ``None`` for success.

    *sender* and *recipient* are used to tell which of the two addresses a reply is about.
    """
    if result.result == "accepted":
        return None
    if result.state == "dns":
        return "network" if result.result == "timeout" or (result.status or "").startswith("4") else "bad-domain"
    if result.state == "starttls":
        return "tls"
    if result.state == "auth":
        return "auth"
    if result.state == "suppression":
        return "policy"
    if result.state == "process" and result.result == "invalid":
        if result.status == "5.1.7":
            return "policy"
        concerns_address = result.status is None or result.status.startswith("5.1.")
        return "bad-mailbox" if concerns_address and not result.suppress_dsn else "other"
    if result.code is None:
        return "network" if result.state not in ("process", "rewrite", "bind") else "other"
    if result.state == "process" and result.result == "timeout":
        return "other"
    category_name = categorize_reply(result.code, result.status, result.description)
    if category_name in _RECIPIENT_CATEGORIES:
        if result.state in ("rewrite", "storage", "bind"):
            return "other"
        addresses = _ADDRESS.findall(result.description[:_MAX_MATCH_CHARS].lower())
        mentions_only_sender = sender.lower() in addresses and recipient.lower() not in addresses
        if mentions_only_sender or result.state in ("intro", "ehlo", "mailfrom"):
            return "policy"
        if result.state in ("data", "message") and not _mentions_recipient(result):
            return "other"  # something else "does not exist"
    return category_name


def _mentions_recipient(result: AttemptResult) -> bool:
    """Return whether a reply refers to a recipient at all, in its text or its status code (RFC 3463 §3.2, §3.3)."""
    if (result.status or "")[1:4] in (".1.", ".2."):
        return True
    return _RECIPIENT_MENTION.search(result.description[:_MAX_MATCH_CHARS]) is not None


def blames_recipient(result: AttemptResult, sender: str = "", recipient: str = "") -> bool:
    """Return whether a reply says that the recipient's mailbox or domain is the problem."""
    category_name = failure_category(result, sender, recipient)
    if category_name == "quota":  # also the default for 452 and 552, whatever their text
        return (result.status or "").endswith(".2.2") or "mailbox" in result.description.lower()
    return category_name in _RECIPIENT_CATEGORIES


def blames_content(result: AttemptResult) -> bool:
    """Return whether a reply to the content is a verdict on the message itself, whoever its recipients are."""
    if result.state not in ("data", "message"):
        return False
    category_name = failure_category(result)
    return category_name == "auth" or (category_name in ("content", "spam") and not _mentions_recipient(result))


def blames_sender(result: AttemptResult, sender: str) -> bool:
    """Return whether a reply singles out the envelope sender, so that other senders are not affected."""
    text = result.description[:_MAX_MATCH_CHARS]
    return sender.lower() in _ADDRESS.findall(text.lower()) or _SENDER_LIMIT.search(text) is not None


def reply_signature(result: AttemptResult) -> str:
    """Return a reply without the words that vary between its occurrences: addresses, IDs and numbers."""
    words = filter(_is_plain_word, result.description[:_MAX_MATCH_CHARS].split())
    return f"{result.code} {result.status} {' '.join(words)}"


def is_account_blocked(result: AttemptResult) -> bool:
    """Return whether a smarthost's reply is known to mean that the account cannot send until someone intervenes."""
    text = _ADDRESS.sub("", result.description[:_MAX_MATCH_CHARS])
    return result.has_remote_reply and _compile_account_pattern().search(text) is not None


@cache
def _compile_account_pattern() -> re.Pattern[str]:
    """Combine the patterns of all presets, because a provider's smarthost can be configured without its preset."""
    patterns = [provider.account_reply for provider in load_smarthost_providers().values()]
    return re.compile("|".join([_ACCOUNT_BLOCKED, *patterns]), re.IGNORECASE)


def is_account_problem(result: AttemptResult) -> bool:
    """Return whether a smarthost's reply is about our login, relay permission or quota rather than this message."""
    if not result.has_remote_reply:
        return False
    if (
        result.code in (530, 534, 535, 538)
        or result.status in ("5.7.8", "5.7.9", "5.7.57")
        or is_account_blocked(result)
    ):
        return True
    category_name = failure_category(result)
    if category_name == "rate" or (category_name == "quota" and result.state == "mailfrom"):
        return True
    return _SMARTHOST_ACCESS.search(_ADDRESS.sub("", result.description[:_MAX_MATCH_CHARS])) is not None


def categorize_reply(code: int, status: str | None, text: str) -> str:
    """Return the failure category of a negative SMTP reply."""
    text = _ADDRESS.sub("", text[:_MAX_MATCH_CHARS])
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


def failure_scope(result: AttemptResult) -> FailureScope | None:
    """Return whether a failure concerns the message, recipient, host or site; ``None`` if the attempt succeeded.

    Replies about the server itself (421 and x.3.2: RFC 5321 §3.8, RFC 3463 §3.4) and replies before MAIL apply to one
    host, so the attempt moves on to the next MX. Rate and reputation failures apply to the whole site.
    """
    if result.result == "accepted":
        return None
    if result.state == "process" and result.status == "5.1.7":
        return "message"
    if result.state in ("process", "rewrite", "storage", "bind"):
        return "recipient" if result.state == "process" and result.result == "invalid" else "here"
    if result.state in ("dns", "auth"):
        return "site"
    category_name = failure_category(result)
    if category_name in ("rate", "reputation"):
        return "recipient" if _RECIPIENT_RATE.search(result.description[:_MAX_MATCH_CHARS]) else "site"
    if result.code is None or _is_host_failure(result):
        return "host"
    if result.state in ("suppression", "rcptto") or category_name in ("bad-mailbox", "quota", "greylist"):
        return "recipient"
    return "message"


def is_ip_blocked(result: AttemptResult) -> bool:
    """Return whether the host rejected our IP before MAIL, either permanently or for its reputation.

    Such blocks (a DNSBL listing, missing reverse DNS) are usually temporary, and another source IP may work.
    """
    return _is_session_rejection(result) and ((result.code or 0) >= 500 or failure_category(result) == "reputation")


def is_site_wide_rejection(result: AttemptResult) -> bool:
    """Return whether a rejection before MAIL concerns our IP, so that the site's other hosts would repeat it."""
    if not _is_session_rejection(result):
        return False
    category_name = failure_category(result)
    return category_name == "reputation" or (
        category_name in ("rate", "policy", "spam") and _CLIENT_MENTION_PATTERN.search(result.description) is not None
    )


def _is_session_rejection(result: AttemptResult) -> bool:
    return result.state in ("intro", "ehlo") and result.code is not None


def _is_host_failure(result: AttemptResult) -> bool:
    is_before_mail_from = result.state in ("connect", "handshake", "intro", "ehlo", "starttls")
    return is_before_mail_from or result.code == 421 or (result.status or "").partition(".")[2] == "3.2"


def last_greylisted_ip(results: Sequence[Any]) -> str | None:
    """Return the source IP of the most recent greylisted attempt in *results*, if any.

    Greylisting is keyed on the client IP, so retrying from another IP would restart the delay (RFC 6647 §2.3).
    """
    for past_result in reversed(results):
        if (
            isinstance(past_result, Mapping)
            and past_result.get("category") == "greylist"
            and isinstance(past_result.get("from"), str)
        ):
            return str(past_result["from"])
    return None
