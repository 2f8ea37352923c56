"""Select mail in the delay queues and requeue it for immediate delivery.

Delayed mail is parked, deferred, or scheduled by its sender. A requeued message keeps its body and ``message_id``, so
the journal and claims recognize it, and gets a header that overrides its due time once. Limits and pauses still apply:
if they are unchanged, it is parked again with the same reservation. Malformed messages never raise here.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import orjson

from mtaq.deliver.intake import REDELIVERED_HEADER
from mtaq.deliver.parking import REASON_HEADER, REASONS, SITE_HEADER, SOURCE_HEADER
from mtaq.model.parcel import OUTBOX_TYPE, Parcel, Waiting, copied
from mtaq.smtp.grammar import parse_mailbox

#: AMQP header that requests an immediate attempt regardless of ``nextattempt``.
REQUEUE_HEADER = "forward"
#: Headers added to unselected messages that a scan has to republish.
AGAIN = {REDELIVERED_HEADER: True}

Cause = Literal["throttle", "full", "pause", "warm-up", "storage", "retry", "scheduled", "other"]
CAUSES: tuple[Cause, ...] = (*REASONS, "retry", "scheduled", "other")
"""Why mail is waiting. ``scheduled``: delayed by its sender. ``other``: it was claimed by another process."""

#: By default, mail scheduled by its sender is not requeued.
USUAL: frozenset[Cause] = frozenset((*REASONS, "retry", "other"))


class WaitingMail:
    """A view of a queued message that parses the body lazily."""

    def __init__(self, waiting: Waiting) -> None:
        self.waiting = waiting
        self.headers = waiting.headers

    @functools.cached_property
    def properties(self) -> Mapping[str, Any]:
        """The message JSON, or an empty mapping if the body is not a JSON object."""
        try:
            found = orjson.loads(self.waiting.body)
        except orjson.JSONDecodeError:
            return {}
        return found if isinstance(found, dict) else {}

    @functools.cached_property
    def cause(self) -> Cause:
        """Why the message is waiting."""
        reason = self.headers.get(REASON_HEADER)
        for known in REASONS:
            if reason == known:
                return known
        if self.properties.get("results"):
            return "retry"
        return "scheduled" if "nextattempt" in self.properties or "delayed" in self.properties else "other"

    @property
    def site(self) -> str:
        """The destination site (its MX hostnames); empty if the message was never routed."""
        return str(self.headers.get(SITE_HEADER, ""))

    @property
    def source(self) -> str | None:
        """The source IP, if one had been chosen."""
        return str(self.headers[SOURCE_HEADER]) if SOURCE_HEADER in self.headers else None

    @property
    def recipient(self) -> str:
        """The recipient as written; empty if missing."""
        found = self.properties.get("recipient")
        return found if isinstance(found, str) else ""

    @property
    def domain(self) -> str:
        """The recipient domain in A-labels; empty if missing."""
        return domain_of(self.recipient)

    @property
    def id(self) -> str:
        """The mtaq message ID; empty if missing."""
        found = self.properties.get("message-id")
        return found if isinstance(found, str) else self.waiting.correlation_id


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """Criteria for selecting waiting mail. All criteria that are set must match.

    Attributes:
        site: A site name, one of its MX hosts, or a wildcard such as ``*.example.com``.
        domain: A recipient domain in A-labels, or a wildcard.
        source: A source IP.
        causes: Reasons for waiting.
        ids: mtaq message IDs.
    """

    site: str | None = None
    domain: str | None = None
    source: str | None = None
    causes: frozenset[Cause] = USUAL
    ids: frozenset[str] = frozenset()

    def covers(self, mail: WaitingMail) -> bool:
        """Return whether *mail* matches the filter."""
        if self.site is not None and not names_site(self.site, mail.site):
            return False
        if self.source is not None and self.source != mail.source:
            return False
        if mail.cause not in self.causes:
            return False
        if self.domain is not None and not covers_name(self.domain, mail.domain):
            return False
        return not self.ids or mail.id in self.ids

    def choose(self, waiting: Waiting) -> Parcel | None:
        """``Broker.scan`` callback: return the message to republish, or ``None`` if it does not match."""
        return requeued(waiting) if self.covers(WaitingMail(waiting)) else None


def requeued(waiting: Waiting) -> Parcel:
    """Return a copy of the message, marked for immediate delivery."""
    return copied(waiting, {**waiting.headers, REDELIVERED_HEADER: True, REQUEUE_HEADER: True}, type=OUTBOX_TYPE)


def names_site(name: str, site: str) -> bool:
    """Return whether *name* (a site, MX host or wildcard) matches *site*."""
    name, site = name.lower(), site.lower()
    return bool(site) and (name == site or any(covers_name(name, host) for host in site.split(",")))


def covers_name(pattern: str, name: str) -> bool:
    """Return whether *name* equals *pattern* or is a subdomain of a ``*.`` pattern."""
    return name.endswith(pattern[1:]) and len(name) >= len(pattern) if pattern.startswith("*.") else name == pattern


def domain_of(recipient: str) -> str:
    """Return the normalized domain of a recipient address."""
    return _domain_of(recipient.rpartition("@")[2])


@functools.lru_cache(maxsize=4096)
def _domain_of(text: str) -> str:
    try:
        return parse_mailbox(f"x@{text}", strict=False, smtputf8=True).domain
    except ValueError:
        return text.lower()
