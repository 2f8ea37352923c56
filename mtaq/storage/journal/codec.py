# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Convert outcomes to and from journal entries, including those of older releases.

An entry is a JSON object, which must stay readable for the previous release:

- ``outcome``: its name, or ``held``. A settled entry from a cluster's database has only this and ``number``.
- ``result``, ``seen``, ``changes``, ``notice``: the fields of every attempted outcome; ``notice`` is the DSN.
- ``next``: when a deferred or parked message is due.
- ``site``, ``key``: of a deferred message. ``headers``, ``queue``: of a parked one.
- ``id``: the copy ID. Entries of mtaq 0.2 have none, and that release derived other AMQP IDs from them.
- ``number``, ``identity``: ``ClaimedMessage.copy_number`` and ``nonce``, if the message has no AMQP ``message_id``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any

import orjson

from mtaq.model.copies import CopyIdentity, compute_checksum, format_amqp_id
from mtaq.model.legacy_ids import legacy_follow_up_id
from mtaq.model.outcome import AttemptOutcome, Deferred, Delivered, Failed, Outcome, Parked
from mtaq.model.times import format_time, parse_time
from mtaq.storage.journal.claimed import ClaimedMessage, format_next_amqp_id


def encode_entry(claimed: ClaimedMessage, outcome: Outcome) -> dict[str, Any]:
    """Return the journal entry from which any process can publish the same follow-up messages after a crash."""
    entry = _start_entry(claimed, outcome.name)
    if isinstance(outcome, Parked):
        entry["next"] = outcome.due_at.isoformat()
        if outcome.headers is not None:
            entry["headers"] = outcome.headers
        if outcome.host_queue is not None:
            entry["queue"] = outcome.host_queue
        return entry
    entry["result"], entry["seen"] = outcome.result, format_time(outcome.seen_at)
    if outcome.changes:
        entry["changes"] = outcome.changes
    if outcome.dsn is not None:
        entry["notice"] = outcome.dsn
    if isinstance(outcome, Deferred):
        entry["next"] = format_time(outcome.due_at)
        if outcome.site:
            entry["site"] = outcome.site
        if outcome.stored_key is not None:
            entry["key"] = outcome.stored_key
    return entry


def encode_held_entry(claimed: ClaimedMessage) -> dict[str, Any]:
    """Return the entry of a message that is already held in the dead-letter queue. Record it as settled."""
    return _start_entry(claimed, "held")


def _start_entry(claimed: ClaimedMessage, outcome_name: str) -> dict[str, Any]:
    entry: dict[str, Any] = {"outcome": outcome_name, "id": claimed.identity.id}
    if claimed.copy_number:
        entry["number"], entry["identity"] = claimed.copy_number, claimed.nonce.hex()
    return entry


def decode_outcome(entry: Mapping[str, Any]) -> Outcome:
    """Return the outcome in an unsettled entry."""
    name = get_outcome_name(entry)
    if name == Parked.name:
        due_at = datetime.fromisoformat(entry["next"])
        return Parked(due_at=due_at, headers=entry.get("headers"), host_queue=entry.get("queue"))
    result, seen_at = entry["result"], parse_time(entry["seen"])
    outcome: AttemptOutcome
    if name == Deferred.name:
        due_at, site = parse_time(entry["next"]), entry.get("site", "")
        outcome = Deferred(result=result, seen_at=seen_at, due_at=due_at, site=site, stored_key=entry.get("key"))
    elif name == Delivered.name:
        outcome = Delivered(result=result, seen_at=seen_at)
    else:
        outcome = Failed(result=result, seen_at=seen_at)
    outcome.changes, outcome.dsn = entry.get("changes"), entry.get("notice")
    return outcome


def restore_identity(claimed: ClaimedMessage, entry: Mapping[str, Any]) -> ClaimedMessage:
    """Return the message with the IDs that it had when *entry* was written.

    A message without an AMQP ``message_id`` gets new random ones each time it is consumed.
    """
    identity, message, copy_id = claimed.identity, claimed.message, get_copy_id(entry)
    if copy_id is not None and copy_id != identity.id:
        identity = CopyIdentity(copy_id, identity.parent_id, identity.checksum, identity.key)
        message = replace(message, properties={**message.properties, "copy-id": copy_id})
    nonce = bytes.fromhex(entry.get("identity", ""))
    return replace(claimed, identity=identity, message=message, nonce=nonce, has_legacy_ids=copy_id is None)


def summarize_entry(outcome_name: str, copy_number: int) -> dict[str, Any]:
    """Return a settled entry that has only what is needed to recognize a duplicate."""
    return {"outcome": outcome_name, "number": copy_number}


def get_outcome_name(entry: Mapping[str, Any]) -> str:
    """Return the ``name`` of the outcome in any entry."""
    return str(entry["outcome"])


def get_copy_id(entry: Mapping[str, Any]) -> str | None:
    """Return the copy ID in any entry, if it has one."""
    return entry.get("id")


def get_copy_number(entry: Mapping[str, Any]) -> int:
    """Return how many identical messages without ``message_id`` had been processed when *entry* was written."""
    return int(entry.get("number", 1))


def derive_amqp_id(claimed: ClaimedMessage, purpose: bytes, checksum: str = "") -> str:
    """Return the AMQP ``message_id`` of an outcome's retry, parked copy or dead letter, the same after a crash."""
    seed = claimed.id_seed + purpose
    if claimed.has_legacy_ids:  # 0.2 may have published it already
        return legacy_follow_up_id(claimed.delivery.publish_id, seed)
    return format_next_amqp_id(claimed.identity, hashlib.sha256(seed).digest(), checksum)


def derive_dsn_amqp_id(claimed: ClaimedMessage, dsn_message_id: str, dsn_body: bytes) -> str:
    """Return the AMQP ``message_id`` of a DSN, which is a new copy whose parent is the message that it reports on."""
    if claimed.has_legacy_ids:
        return derive_amqp_id(claimed, b"notice")
    return format_amqp_id(dsn_message_id, compute_checksum(orjson.loads(dsn_body)), claimed.identity.id)
