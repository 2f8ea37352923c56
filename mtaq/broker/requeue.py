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

from mtaq.model.amqp_headers import (
    FAILURE_HEADER,
    PARKED_REASON_HEADER,
    REDELIVERED_HEADER,
    REQUEUE_HEADER,
    SCAN,
    SITE_HEADER,
    SOURCE_HEADER,
)
from mtaq.model.copies import AMQP_ID_PREFIX, CopyIdentity, identify
from mtaq.model.parking import PARKING_REASONS, ParkingReason
from mtaq.model.queue_message import OUTBOX_TYPE, RESULT_TYPE, QueueMessage, ScannedMessage, copy_for_republish
from mtaq.protocols.smtp.grammar import parse_mailbox

#: Headers added to unselected messages that a scan has to republish.
REPUBLISH_HEADERS = {REDELIVERED_HEADER.name: True}

DelayReason = Literal[ParkingReason, "retry", "scheduled", "other"]
DELAY_REASONS: tuple[DelayReason, ...] = (*PARKING_REASONS, "retry", "scheduled", "other")
"""Why mail is waiting. ``scheduled``: delayed by its sender. ``other``: it was claimed by another process."""

#: By default, mail scheduled by its sender is not requeued.
DEFAULT_DELAY_REASONS: frozenset[DelayReason] = frozenset((*PARKING_REASONS, "retry", "other"))


def parse_properties(body: bytes) -> Mapping[str, Any]:
    """Return a queue message's JSON, or an empty mapping if the body is not a JSON object."""
    try:
        value = orjson.loads(body)
    except orjson.JSONDecodeError:
        return {}
    return value if isinstance(value, dict) else {}


class QueuedMail:
    """A view of a queued message that parses the body lazily."""

    def __init__(self, scanned_message: ScannedMessage) -> None:
        self.raw = scanned_message
        self.headers = scanned_message.headers

    @functools.cached_property
    def properties(self) -> Mapping[str, Any]:
        """The message JSON, or an empty mapping if the body is not a JSON object."""
        return parse_properties(self.raw.body)

    @functools.cached_property
    def cause(self) -> DelayReason:
        """Why the message is waiting."""
        reason = PARKED_REASON_HEADER.read(self.headers)
        for candidate in PARKING_REASONS:
            if reason == candidate:
                return candidate
        if self.properties.get("results") or FAILURE_HEADER.is_in(self.headers):
            return "retry"
        if "nextattempt" in self.properties or "delayed" in self.properties:
            return "scheduled"
        # Workers give a reason for their own delays, so this one was set by the publisher.
        return "scheduled" if not PARKED_REASON_HEADER.is_in(self.headers) and self.raw.delay_s > 0 else "other"

    @property
    def site(self) -> str:
        """The destination site (its MX hostnames); empty if the message was never routed."""
        return SITE_HEADER.read(self.headers)

    @property
    def source(self) -> str | None:
        """The source IP, if one had been chosen."""
        return SOURCE_HEADER.read(self.headers) if SOURCE_HEADER.is_in(self.headers) else None

    @property
    def recipient(self) -> str:
        """The recipient address as it appears in the JSON; empty if missing."""
        value = self.properties.get("recipient")
        return value if isinstance(value, str) else ""

    @property
    def domain(self) -> str:
        """The recipient domain in A-labels; empty if missing."""
        return recipient_domain(self.recipient)

    @property
    def id(self) -> str:
        """The mtaq message ID; empty if missing."""
        value = self.properties.get("message-id")
        return value if isinstance(value, str) else self.raw.correlation_id

    @functools.cached_property
    def identity(self) -> CopyIdentity:
        """The identity that a delivery worker would see."""
        return identify(self.raw.publish_id, self.raw.body, self.properties)

    @property
    def copy_id(self) -> str:
        """The copy ID or, for a result, that of the copy that it reports on; empty if there is none yet."""
        if self.raw.type == RESULT_TYPE and not self.raw.publish_id.startswith(AMQP_ID_PREFIX):
            return str(self.properties.get("copy-id") or "")
        return self.identity.id


@dataclass(frozen=True, slots=True, kw_only=True)
class RequeueFilter:
    """Criteria for selecting waiting mail. All criteria that are set must match.

    Attributes:
        site: A site name, one of its MX hosts, or a wildcard such as ``*.example.com``.
        domain: A recipient domain in A-labels, or a wildcard.
        source: A source IP.
        causes: Reasons for waiting.
        ids: Message IDs or copy IDs.
    """

    site: str | None = None
    domain: str | None = None
    source: str | None = None
    causes: frozenset[DelayReason] = DEFAULT_DELAY_REASONS
    ids: frozenset[str] = frozenset()

    def matches(self, mail: QueuedMail) -> bool:
        """Return whether *mail* matches the filter."""
        if self.site is not None and not matches_site(self.site, mail.site):
            return False
        if self.source is not None and self.source != mail.source:
            return False
        if mail.cause not in self.causes:
            return False
        if self.domain is not None and not matches_domain(self.domain, mail.domain):
            return False
        return not self.ids or mail.id in self.ids or mail.copy_id in self.ids

    def select(self, scanned_message: ScannedMessage) -> QueueMessage | None:
        """``Broker.scan`` callback: return the message to republish, or ``None`` if it does not match."""
        return mark_for_requeue(scanned_message) if self.matches(QueuedMail(scanned_message)) else None


def mark_for_requeue(scanned_message: ScannedMessage) -> QueueMessage:
    """Return a copy of the message, marked for immediate delivery."""
    headers = SCAN.keep_headers(scanned_message.headers) | REDELIVERED_HEADER.write() | REQUEUE_HEADER.write()
    return copy_for_republish(scanned_message, headers, type=OUTBOX_TYPE)


def matches_site(name: str, site: str) -> bool:
    """Return whether *name* (a site, MX host or wildcard) matches *site*."""
    name, site = name.lower(), site.lower()
    return bool(site) and (name == site or any(matches_domain(name, host) for host in site.split(",")))


def matches_domain(pattern: str, name: str) -> bool:
    """Return whether *name* equals *pattern* or is a subdomain of a ``*.`` pattern."""
    return name.endswith(pattern[1:]) and len(name) >= len(pattern) if pattern.startswith("*.") else name == pattern


def recipient_domain(recipient: str) -> str:
    """Return the normalized domain of a recipient address."""
    return _normalize_domain(recipient.rpartition("@")[2])


@functools.lru_cache(maxsize=4096)
def _normalize_domain(text: str) -> str:
    try:
        return parse_mailbox(f"x@{text}", strict=False, smtputf8=True).domain
    except ValueError:
        return text.lower()
