"""Keep the return path of forwarded mail from authenticating a forged From header.

The operator's SPF records list this relay, so a return path in the operator's domain makes any From header in that
domain pass DMARC. Suspect mail is still delivered, because its author's DKIM signature may prove it genuine.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import unicodedata
from collections.abc import Callable, Mapping, Sequence

from mtaq.deliver.alignment import LOOKUP_TIMEOUT_S
from mtaq.limits.deadlines import scale_deadline
from mtaq.model.address import Address
from mtaq.model.dns import DnsLookup, DnsQuery, DnsStatus
from mtaq.model.ip import is_ip
from mtaq.model.message import OutboxMessage
from mtaq.protocols.mailauth.dmarc_walk import DmarcLookupError, DmarcTree
from mtaq.protocols.mailauth.from_field import (
    NO_DOMAIN,
    find_author_addresses,
    find_author_domains,
    list_authors,
    to_a_label_domain,
)
from mtaq.protocols.mailauth.lookup import DnsQueryLimitExceeded, DnsSteps, run_dns_steps
from mtaq.protocols.mailauth.spf import check_spf
from mtaq.protocols.smtp.grammar import parse_mailbox

#: The last resort, which can never have an SPF record (RFC 2606).
UNVERIFIED_SENDER = Address("unverified", "forwarded.invalid")

#: A public suffix that is missing here only makes unrelated domains look related, which is the safe error.
_BASE_DOMAIN = re.compile(r"(?:^|\.)([^.]+\.(?:(?:ac|co|com|edu|gov|ne|net|or|org)\.[a-z]{2}|[^.]+))$")
#: A script that only reformats the header may respell any other address.
_is_plain_address = re.compile(r"[a-z0-9_+-]+(?:\.[a-z0-9_+-]+)*@[^@]+").fullmatch
#: Everything that a lenient parser might take for a From header, up to the next well-formed header.
_find_from_lines = re.compile(
    r"(?<![\w-])f[\0-\x1f\x7f]*+r[\0-\x1f\x7f]*+o[\0-\x1f\x7f]*+m[^a-z:]*+:(?>(?:[^\n]++|\n(?![\w-]+:))*)", re.ASCII
).findall
_MAX_SEARCHED_BYTES = 65_536


async def choose_return_path(
    message: OutboxMessage,
    content: bytes,
    return_path: Address | None,
    *,
    feedback_domain: str,
    ehlo_name: str,
    new_dns_lookup: Callable[[], DnsLookup] | None,
) -> Address | None:
    """Return *return_path* for an untrusted client's mail, or another one if it would vouch for the From header.

    Args:
        message: The outbox message, before any rewrite rule.
        content: Its content as it will be sent.
        feedback_domain: Empty if the route does not use ``feedback-address``.
    """
    sender, connection = _parse_sender(message), message.properties["connection"]
    if sender is None and "remote-ip" not in connection:  # a late bounce that mtaq passes on
        return return_path
    domain, sender_domain = (_normalize(path.domain if path else ehlo_name) for path in (return_path, sender))
    own_domain = domain if domain != sender_domain else _normalize(feedback_domain)
    if not _are_related(domain, own_domain):
        return return_path
    all_authors = _find_authors(content)
    if all_authors is None and not _may_name(content, own_domain):
        return return_path
    authors = [own_domain] if all_authors is None else [each for each in all_authors if _are_related(each, own_domain)]
    if not authors or (all_authors is not None and (_passed_dmarc(message) or _is_from_replaced(message, content))):
        return return_path

    async def is_proven(steps: DnsSteps[bool]) -> bool:
        with contextlib.suppress(TimeoutError, DnsQueryLimitExceeded, DmarcLookupError):
            async with asyncio.timeout(scale_deadline(LOOKUP_TIMEOUT_S)):
                return new_dns_lookup is not None and await run_dns_steps(steps, new_dns_lookup())
        return False

    if all_authors is not None:
        if await is_proven(_gains_nothing(authors, domain, sender, connection)):
            return return_path
        if sender is not None and not any(_are_related(author, sender_domain) for author in all_authors):
            return sender
    ehlo_name = _normalize(ehlo_name)  # SPF checks it in place of the null sender
    is_related = all_authors is None or any(_are_related(author, ehlo_name) for author in all_authors)
    return None if not is_related or await is_proven(_lacks_spf_record(ehlo_name)) else UNVERIFIED_SENDER


def _gains_nothing(
    authors: Sequence[str], domain: str, sender: Address | None, connection: Mapping[str, object]
) -> DnsSteps[bool]:
    """Return whether each author cannot pass DMARC through *domain*, or passed it through SPF on arrival."""
    tree = DmarcTree()
    for author in authors:
        policy = yield from tree.policy_record(author)
        if policy is None or (policy[1].strict_spf and author != domain):
            continue
        client_ip, helo = str(connection.get("remote-ip")), str(connection.get("helo"))
        if not is_ip(client_ip) or client_ip == connection.get("local-ip"):  # a proxy on this host proves nothing
            return False
        identity = _normalize(helo if sender is None else sender.domain)
        if not (yield from tree.check_alignment(author, [identity], strict=policy[1].strict_spf)):
            return False
        spf = yield from check_spf(client_ip=client_ip, helo="" if sender else helo, envelope=sender, receiver="")
        if spf.result != "pass":
            return False
    return True


def _lacks_spf_record(name: str) -> DnsSteps[bool]:
    (answer,) = yield [DnsQuery(name, "TXT")]
    has_record = any(b"".join(strings).lower().startswith(b"v=spf1") for strings in answer.records)
    return answer.status is not DnsStatus.FAILED and not has_record


def _find_authors(content: bytes) -> Sequence[str] | None:
    """Return the From domains, or ``None`` if a receiver might find others."""
    authors = find_author_domains(content)
    if authors.problem in (None, NO_DOMAIN):
        return authors.domains
    try:
        return None if find_author_addresses(content) else ()
    except ValueError:
        return None


def _may_name(content: bytes, domain: str) -> bool:
    """Return whether any reading of a malformed From header could yield a relative of *domain*."""
    end, base = content.find(b"\r\n\r\n", 0, _MAX_SEARCHED_BYTES), _BASE_DOMAIN.search(domain)
    if base is None or "xn--" in domain or end < 0:
        return True
    lines = _find_from_lines(content[:end].decode(errors="replace").lower())
    text = unicodedata.normalize("NFKC", "".join(lines)).casefold()
    characters = iter(text)  # a parser may drop comments, spaces or escapes between them
    return not text or "=?" in text or all(each in characters for each in base[1].replace(".", ""))


def _passed_dmarc(message: OutboxMessage) -> bool:
    checks = message.properties.get("checks")
    return isinstance(checks, list) and any(isinstance(each, dict) and each.get("dmarc") == "pass" for each in checks)


def _is_from_replaced(message: OutboxMessage, content: bytes) -> bool:
    """Return whether a script or hook replaced every address that the client put in the From header."""
    received, current = message.properties["connection"].get("authors"), list_authors(content)
    if not isinstance(received, list):  # queued by mtaq 0.4, so only the edits in ``headers`` can be seen
        received = list_authors(message.content)
    return bool(received and current) and all(
        old != new and (_is_plain_address(old) or old.rpartition("@")[2] != new.rpartition("@")[2])
        for old in map(str, received)
        for new in current
    )


def _are_related(first: str, second: str) -> bool:
    """Return whether two domains may be aligned, be it by DMARC's tree walk or by the Public Suffix List."""
    if not (first and second):
        return False
    bases = {match[1] if (match := _BASE_DOMAIN.search(domain)) else domain for domain in (first, second)}
    return len(bases) == 1 or first.endswith(f".{second}") or second.endswith(f".{first}")


def _normalize(domain: str) -> str:
    return to_a_label_domain(domain) or ""


def _parse_sender(message: OutboxMessage) -> Address | None:
    try:
        return parse_mailbox(message.envelope, strict=False, smtputf8=True) if message.envelope else None
    except ValueError:  # a rewrite rule made it valid
        return None
