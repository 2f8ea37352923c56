"""The keys, IDs and results of older releases, so that the mail which they queued or journaled is recognized."""

from __future__ import annotations

import uuid
import zlib
from collections.abc import Mapping
from hashlib import sha256
from typing import Any

from mtaq.model.copies import LEGACY_ID_PREFIX, CopyIdentity, hash_queue_message
from mtaq.model.queue_message import INBOX_TYPE, QueueDelivery


def legacy_journal_key(delivery: QueueDelivery) -> bytes:
    """Return the key under which 0.2 journals a queue message."""
    amqp_id = delivery.publish_id
    return hash_queue_message(amqp_id, b"" if amqp_id.startswith(LEGACY_ID_PREFIX) else delivery.body)


def list_former_keys(delivery: QueueDelivery, identity: CopyIdentity) -> list[bytes]:
    """Return the other keys under which an older release may have journaled a message, the oldest release's last."""
    keys = [identity.former_key] if identity.former_key else []
    if identity.is_issued_by_mtaq and (delivery.redelivered or delivery.publish_id.startswith(LEGACY_ID_PREFIX)):
        keys.append(legacy_journal_key(delivery))
    return keys


def legacy_result_recipient(properties: Mapping[str, Any]) -> str:
    """Return the recipient in ``extracted``, which is the only record of it in a result of 0.2; empty if missing."""
    extracted = properties.get("extracted")
    address = extracted.get("recipient") if isinstance(extracted, dict) else None
    return f"{address.get('local')}@{address.get('domain')}" if isinstance(address, dict) else ""


def legacy_follow_up_id(amqp_id: str, seed: bytes) -> str:
    """Return the AMQP ``message_id`` that 0.2 gives to a retry, DSN or parked copy of the message *amqp_id*."""
    digest = sha256(seed).digest()[:16]
    if amqp_id.startswith(LEGACY_ID_PREFIX):
        return LEGACY_ID_PREFIX + digest.hex()
    return str(uuid.UUID(bytes=digest, version=4))


def needs_legacy_copy_ids(consumed: QueueDelivery, origin: str, identity: CopyIdentity) -> bool:
    """Return whether 0.2 queued a message, so that a script of that version may have forwarded it already."""
    return origin.startswith(LEGACY_ID_PREFIX) or (consumed.type == INBOX_TYPE and not identity.is_issued_by_mtaq)


def legacy_script_copy_id(consumed: QueueDelivery, origin: str, destination: tuple[str, str, str], number: int) -> str:
    """Return the AMQP ``message_id`` that the 0.2 client gives to its copy of a received message or of such a copy.

    Args:
        origin: The ``message_id`` that the consumed message was first published with.
        destination: The queue, envelope sender and recipient of the copy.
        number: Counts the copies for that destination, from 1.
    """
    digest = sha256(repr((origin, consumed.queue, destination, number)).encode())
    if not origin.startswith(LEGACY_ID_PREFIX):
        digest.update(b"%d %d" % (len(consumed.body), zlib.crc32(consumed.body)))
    return LEGACY_ID_PREFIX + digest.hexdigest()[:32]
