"""Decide which mail a cancellation applies to, and fail it instead of sending it; see ``mtaq.admin.cancel``."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from mtaq.broker.requeue import parse_properties
from mtaq.deliver.attempt_result import AttemptResult
from mtaq.model.amqp_headers import ARRIVED_HEADER, CANCELLED_HEADER, SEEN_HEADER, HeaderDict
from mtaq.model.copies import CopyIdentity, identify
from mtaq.model.identity import parse_id_time
from mtaq.model.queue_message import DSN_TYPE, QueueDelivery, ScannedMessage
from mtaq.model.times import to_unix_ms
from mtaq.rules.cancellations import ANY_RECIPIENT, CANCELLATIONS, Cancellation, CancellationTable, Receipt, Target
from mtaq.rules.rule_set import LiveRules
from mtaq.storage.history.fields import describe_content, describe_envelope, may_edit_subject
from mtaq.storage.journal.claimed import ClaimedMessage
from mtaq.telemetry.event_types import CANCELLED
from mtaq.telemetry.events import Record
from mtaq.telemetry.message_trace import get_transaction_id
from mtaq.telemetry.query import Query

#: The ``description`` in the result of a cancelled message.
CANCELLED_DESCRIPTION = "cancelled by the operator"

_MAX_UNIX_MS = 2**44
#: Search terms that can be checked against a queued message alone.
_ENVELOPE_TERMS = frozenset({"to", "from", "tag", "user", "since", "until"})
_CONTENT_TERMS = frozenset({"id", "address", "message-id", "subject", "text"})


class Candidate:
    """A queue message, as a cancellation sees it. The command and the workers must agree, so it is not rendered."""

    def __init__(self, message: ScannedMessage | QueueDelivery, claimed: ClaimedMessage | None = None) -> None:
        self._message, self._claimed = message, claimed
        self.headers = message.headers

    @functools.cached_property
    def _properties(self) -> Mapping[str, Any]:
        return parse_properties(self._message.body)

    @functools.cached_property
    def identity(self) -> CopyIdentity:
        """Its copy ID and parent."""
        if self._claimed is not None:
            return self._claimed.identity
        return identify(self._message.publish_id, self._message.body, self._properties)

    @functools.cached_property
    def arrived_ms(self) -> int | None:
        """When it entered mtaq, in Unix milliseconds; ``None`` if nothing has seen it since another program sent it."""
        if (header := ARRIVED_HEADER.read(self.headers)) is not None and 0 <= header < _MAX_UNIX_MS:
            return header
        arrived_at = None
        if self._message.type != DSN_TYPE:  # its IDs may have the time of the message that it reports on
            arrived_at = self.identity.arrived_at or self._parse_message_id_time()
        if arrived_at is not None:
            return to_unix_ms(arrived_at)
        return None if self._claimed is None else self._claimed.consumed_ms

    def _parse_message_id_time(self) -> datetime | None:
        """Return the time in a ``message-id`` that a script has passed on. A result that is sent again is new mail."""
        created_at = parse_id_time(self._message_id)
        return None if created_at is None or "copy-id" in self._properties else created_at

    @property
    def _message_id(self) -> str:
        return self.record["message_id"] if self._claimed is None else self._claimed.message.message_id

    @functools.cached_property
    def record(self) -> Record:
        """Its history fields, except for those from the content."""
        record = describe_envelope(self._properties)
        origin = self._properties.get("connection") or self._properties.get("spool")
        user = origin.get("user") if isinstance(origin, dict) else None
        return record | {"user": user, "message_id": record["message_id"] or self._message.correlation_id}

    @property
    def _parent_id(self) -> str:
        """The ID of the message that it is a copy of. A DSN, even when it is retried, only reports on its parent."""
        is_dsn = not self.record["reverse_path"] and self.identity.id == self.record["message_id"]
        return "" if is_dsn else self.identity.parent_id

    @property
    def receipt(self) -> Receipt:
        """Its IDs and envelope."""
        sender, recipient = self.record["reverse_path"], self.record["forward_path"]
        return Receipt(self.identity.id, self._message_id, self._parent_id, sender, recipient)

    def matches(self, cancellation: Cancellation) -> bool:
        """Return whether *cancellation* applies. A message whose arrival time is unknown counts as old enough."""
        if (self.arrived_ms or 0) > cancellation.cutoff_ms:
            return False
        id, recipient = self.record["message_id"], self.record["forward_path"].lower()
        ids = {id, self.identity.id, self._parent_id} - {""}
        targets = [(id, recipient), (self.identity.id, recipient), *((each, ANY_RECIPIENT) for each in ids)]
        if not cancellation.targets.isdisjoint(targets):
            return True
        if cancellation.domains is not None:
            suffixes = tuple(f"@{domain}" for domain in cancellation.domains)
            if not (recipient.endswith(suffixes) or self.record["reverse_path"].lower().endswith(suffixes)):
                return False
        if cancellation.query is not None:
            return self._matches_query(cancellation.query)
        return not cancellation.ids.isdisjoint(ids | {get_transaction_id(each) for each in ids if parse_id_time(each)})

    def _matches_query(self, query: Query) -> bool:
        record = self.record
        if query.since is not None or query.until is not None:
            if self.arrived_ms is None:
                return False
            record = record | {"at": datetime.fromtimestamp(self.arrived_ms / 1000, UTC)}
        if any(term.kind in _CONTENT_TERMS for term in query.terms):
            record = record | describe_content(self._properties)
        if excludes_by_subject(query) and ("subject" not in record or may_edit_subject(self._properties)):
            return False
        return query.matches(record)

    def find_legacy_key(self, table: CancellationTable) -> Target | None:
        """Return the key of the mtaq 0.2 cancellation that applies, if any."""
        record = self.record
        anonymous_id = f"<{record['reverse_path'].lower()}> {record['tags'] or ''}"
        ids = [record["message_id"]] if self._properties.get("message-id") else [record["message_id"], anonymous_id]
        seen_at = str(self._properties.get("seen") or SEEN_HEADER.read_text(self.headers))
        for key in itertools.product(ids, (record["forward_path"].lower(), ANY_RECIPIENT)):
            if key in table.legacy and ((seen_before := table.legacy[key][1]) is None or "" < seen_at < seen_before):
                return key
        return None


def can_match_queued(query: Query) -> bool:
    """Return whether *query* can be checked without the history.

    Negated text terms cannot be checked, because the text might appear in a server's reply rather than in the message.
    """
    return all(
        term.kind in _ENVELOPE_TERMS | _CONTENT_TERMS and not (term.negated and term.kind == "text")
        for term in query.terms
    )


def excludes_by_subject(query: Query) -> bool:
    """Return whether a subject can exempt mail from *query*, so that mail with an unknown subject must be spared."""
    return any(term.negated and term.kind in ("subject", "text") for term in query.terms)


def find_cancellation(rules: LiveRules, candidate: Candidate) -> Cancellation | None:
    """Return the cancellation that applies to a message, if any."""
    if (mark := CANCELLED_HEADER.read(candidate.headers)) is not None:
        return Cancellation(mark.id, 0, mark.bounce)
    table: CancellationTable | None = rules.tables.get(CANCELLATIONS)
    if table is None:
        return None
    if table.legacy and (key := candidate.find_legacy_key(table)) is not None:
        return Cancellation("", 0, table.legacy[key][0])
    for cancellation in table.cancellations.values():
        if (candidate.arrived_ms or 0) > cancellation.cutoff_ms:
            break
        if candidate.matches(cancellation):
            return cancellation
    return None


def check_cancelled(rules: LiveRules, claimed: ClaimedMessage) -> AttemptResult | None:
    """Return the final result of a message if it was cancelled, otherwise ``None``."""
    if CANCELLATIONS not in rules.tables and not CANCELLED_HEADER.is_in(claimed.delivery.headers):
        return None
    if (cancellation := find_cancellation(rules, Candidate(claimed.delivery, claimed))) is None:
        return None
    return AttemptResult(
        state="process",
        result="error",
        code=554,
        status="5.3.0",
        description=CANCELLED_DESCRIPTION,
        final=True,
        suppress_dsn=not cancellation.bounce,
        reason=CANCELLED,
    )


def confirm_cancellation(rules: LiveRules, claimed: ClaimedMessage) -> None:
    """Leave a receipt for a cancelled message. Call this only after its outcome is journaled."""
    table: CancellationTable | None = rules.tables.get(CANCELLATIONS)
    candidate = Candidate(claimed.delivery, claimed)
    if table is None or (cancellation := find_cancellation(rules, candidate)) is None:
        return
    if cancellation.id:
        table.receipts.append((cancellation.id, candidate.receipt))
    elif (key := candidate.find_legacy_key(table)) is not None and key[1] != ANY_RECIPIENT:
        table.used_legacy_keys.append(key)


def build_arrival_headers(claimed: ClaimedMessage) -> HeaderDict:
    """Return the AMQP header that keeps the arrival time of a delayed message, unless its copy ID does."""
    delivery = claimed.delivery
    if not ARRIVED_HEADER.is_in(delivery.headers) and delivery.type != DSN_TYPE and claimed.identity.arrived_at:
        return {}
    return ARRIVED_HEADER.write(Candidate(delivery, claimed).arrived_ms or 0)
