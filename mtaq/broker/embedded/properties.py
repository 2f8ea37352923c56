"""Store a message's IDs, type and headers as one JSON array."""

from __future__ import annotations

import base64
import uuid
from collections.abc import Mapping
from typing import NamedTuple

import orjson

from mtaq.model.errors import UnconfirmedPublish
from mtaq.model.parcel import Parcel


class StoredProperties(NamedTuple):
    """A message's stored properties; see ``ScannedMessage``."""

    publish_id: str
    correlation_id: str
    type: str
    headers: Mapping[str, str | int | bool]
    others: bytes


def encode_properties(parcel: Parcel) -> bytes:
    """Serialize everything but the body and priority.

    Raises:
        UnconfirmedPublish: The properties cannot be serialized.
    """
    publish_id = parcel.publish_id or str(uuid.uuid4())
    others = (base64.b64encode(parcel.others).decode(),) if parcel.others else ()
    try:
        return orjson.dumps((publish_id, parcel.correlation_id, parcel.type, dict(parcel.headers), *others))
    except orjson.JSONEncodeError as error:
        raise UnconfirmedPublish(f"cannot encode the message properties: {error}") from error


def read_properties(stored: bytes) -> StoredProperties:
    """Parse the output of ``encode_properties``."""
    publish_id, correlation_id, kind, headers, *others = orjson.loads(stored)
    return StoredProperties(publish_id, correlation_id, kind, headers, base64.b64decode("".join(others)))
