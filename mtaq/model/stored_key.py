"""The ``key`` of a message: which object of the store its content is, and how to know that it is still the same.

``object.copies.header.size.sha256``. Keys of other forms are those of scripts that put content into the store
themselves: they name the object, and nothing is known of it.
"""

from __future__ import annotations

import re
import secrets
from typing import NamedTuple

_match = re.compile(r"([0-9a-f]{32})\.([0-9]{1,9})\.([0-9]{1,15})\.([0-9]{1,15})\.([0-9a-f]{64})").fullmatch
#: What no name may be in a folder: something outside of it, or hidden in it.
_is_foreign_name = re.compile(
    r"(?!.*(?:^|/)\.)[^/\\\x00-\x1f\x7f]{1,200}(?:/[^/\\\x00-\x1f\x7f]{1,200}){0,8}"
).fullmatch
#: File systems limit each path segment, and S3 limits the whole name.
_MAX_SEGMENT_BYTES, _MAX_NAME_BYTES = 255, 900
#: An object name is 18 unique hex digits, this tag, and the 8 digits of the store ID. Earlier releases wrote no tag.
_NAME_TAG = "57043d"
_match_tagged_name = re.compile(rf"[0-9a-f]{{18}}{_NAME_TAG}([0-9a-f]{{8}})").fullmatch


class StoredKey(NamedTuple):
    """A key, understood.

    Attributes:
        name: Of the object.
        copies: How many messages were first published with the key, or 0. Only earlier releases read it.
        header_bytes: Octets at the beginning of the object that are not sent: the header section as it came.
        size_bytes: Of the object; ``None`` when that is not known.
        sha256: Of the object, in hexadecimal; empty when that is not known.
    """

    name: str
    copies: int = 0
    header_bytes: int = 0
    size_bytes: int | None = None
    sha256: str = ""

    @property
    def body_bytes(self) -> int:
        """Octets that are sent of the object; 0 when that is not known."""
        return 0 if self.size_bytes is None else self.size_bytes - self.header_bytes

    def __str__(self) -> str:
        if not self.sha256:
            return self.name
        return f"{self.name}.{self.copies}.{self.header_bytes}.{self.size_bytes}.{self.sha256}"


def new_name(store_id: str, digest: str | None = None) -> str:
    """Return the name for a new object: random, or derived from a hexadecimal *digest*."""
    return f"{(digest or secrets.token_hex())[:18]}{_NAME_TAG}{store_id}"


def origin_store_id(name: str) -> str | None:
    """Return the ID of the store that an object was first written to, or ``None`` if its name doesn't say."""
    match = _match_tagged_name(name)
    return match[1] if match else None


def parse_key(text: str) -> StoredKey:
    """
    Understand the ``key`` of a message.

    Raises:
        ValueError: No object can have that name.
    """
    match = _match(text)
    if match is not None:
        name, copies, header_bytes, size_bytes, sha256 = match.groups()
        return StoredKey(name, int(copies), int(header_bytes), int(size_bytes), sha256)
    if not _is_foreign_name(text):
        raise ValueError("the name of an object in the message store is expected")
    encoded = text.encode()
    if len(encoded) > _MAX_NAME_BYTES or max(map(len, encoded.split(b"/"))) > _MAX_SEGMENT_BYTES:
        raise ValueError(f"the name is too long (at most {_MAX_SEGMENT_BYTES} bytes per path segment)")
    return StoredKey(text)
