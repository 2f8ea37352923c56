"""Classify a failed attempt: its ``category``, and whether it concerns the message, recipient, host or site.

Scripts suppress recipients for ``bad-mailbox`` and ``bad-domain``, so those categories are assigned only if the reply
is about the recipient.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, Literal

from mtaq.config.providers import load_smarthost_providers
from mtaq.deliver.attempt_result import AttemptResult
from mtaq.protocols.reports.categories import (
    ACCOUNT_BLOCKED,
    ADDRESS,
    MAX_MATCH_CHARS,
    RECIPIENT_CATEGORIES,
    RELAY_DENIED,
    categorize_reply,
)
from mtaq.telemetry.event_types import REJECTED

FailureScope = Literal["message", "recipient", "host", "site", "here"]
"""The scope of a failure: the message, the recipient, one MX host, the whole site, or the local system."""

#: A reply that mentions the client is about our IP; "too many connections" alone may describe the server's load.
_CLIENT_MENTION_PATTERN = re.compile(
    r"\byou(?:r|rs)?\b|\bip\b|\bclient\b|\d+(?:\.\d+){3}|(?:[\da-f]{0,4}:){3,}", re.IGNORECASE
)
#: An ordinary word, as opposed to an address, an ID or a number.
_is_plain_word = re.compile(r"\W?[A-Za-z][a-z']*\W?").fullmatch
#: A quoted local part can contain any text, and some servers echo it without the quotes.
_ECHOED_ADDRESS = re.compile(rf'"[^"]*"@|<[^<>@]*@[^<>]*>|{ADDRESS.pattern}')

_RECIPIENT_RATE = re.compile(r"receiving (?:e-?)?mail (?:at a rate|too quickly)", re.IGNORECASE)
_RECIPIENT_MENTION = re.compile(
    r"recip|rcpt|\buser|mail ?box|address|account|domain|customer|person|\w@\w", re.IGNORECASE
)
_SENDER_LIMIT = re.compile(
    r"\bsender (?:address|rate|limit|quota)|\b(?:for|from|per)[ -](?:this |the )?sender\b", re.IGNORECASE
)
_SMARTHOST_ACCESS = re.compile(
    rf"{RELAY_DENIED}|auth(?:entication)? (?:is )?(?:required|needed)|credentials"
    r"|(?:must|please|need to) (?:be )?(?:authenticate|log ?in)|client (?:was )?not authenticated|smtp auth"
    r"|unauthenticated senders|client host rejected",
    re.IGNORECASE,
)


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
    if result.state == "suppression" or result.reason == REJECTED:  # whatever the text says about the mailbox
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
    if category_name in RECIPIENT_CATEGORIES:
        if result.state in ("rewrite", "storage", "bind"):
            return "other"
        addresses = ADDRESS.findall(result.description[:MAX_MATCH_CHARS].lower())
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
    return _RECIPIENT_MENTION.search(result.description[:MAX_MATCH_CHARS]) is not None


def blames_recipient(result: AttemptResult, sender: str = "", recipient: str = "") -> bool:
    """Return whether a reply says that the recipient's mailbox or domain is the problem."""
    category_name = failure_category(result, sender, recipient)
    if category_name == "quota":  # also the default for 452 and 552, whatever their text
        return (result.status or "").endswith(".2.2") or "mailbox" in result.description.lower()
    return category_name in RECIPIENT_CATEGORIES


def blames_content(result: AttemptResult) -> bool:
    """Return whether a reply to the content is a verdict on the message itself, whoever its recipients are."""
    if result.state not in ("data", "message"):
        return False
    category_name = failure_category(result)
    return category_name == "auth" or (category_name in ("content", "spam") and not _mentions_recipient(result))


def blames_sender(result: AttemptResult, sender: str) -> bool:
    """Return whether a reply singles out the envelope sender, so that other senders are not affected."""
    text = result.description[:MAX_MATCH_CHARS]
    return sender.lower() in ADDRESS.findall(text.lower()) or _SENDER_LIMIT.search(text) is not None


def reply_signature(result: AttemptResult) -> str:
    """Return a reply without the words that vary between its occurrences: addresses, IDs and numbers."""
    words = filter(_is_plain_word, result.description[:MAX_MATCH_CHARS].split())
    return f"{result.code} {result.status} {' '.join(words)}"


def strip_addresses(result: AttemptResult) -> str:
    """Return a reply's text without the addresses that it echoes, so that no address can pause other mail."""
    return _ECHOED_ADDRESS.sub("", result.description[:MAX_MATCH_CHARS])


def is_account_blocked(result: AttemptResult) -> bool:
    """Return whether a smarthost's reply is known to mean that the account cannot send until someone intervenes."""
    return result.has_remote_reply and _compile_account_pattern().search(strip_addresses(result)) is not None


@cache
def _compile_account_pattern() -> re.Pattern[str]:
    """Combine the patterns of all presets, because a provider's smarthost can be configured without its preset."""
    patterns = [provider.account_reply for provider in load_smarthost_providers().values()]
    return re.compile("|".join([ACCOUNT_BLOCKED, *patterns]), re.IGNORECASE)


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
    return _SMARTHOST_ACCESS.search(strip_addresses(result)) is not None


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
        return "recipient" if _RECIPIENT_RATE.search(result.description[:MAX_MATCH_CHARS]) else "site"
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
