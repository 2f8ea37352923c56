# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Message store keys, which name an object and allow its integrity to be checked.

The format is ``object.copies.header.size.checksum``. Any other key is a plain object name, from a script that writes
to the store itself.

The checksum is a hexadecimal SHA-256 digest, or ``xxh3-`` and an XXH3-128 one. A sender can make XXH3 collide, so it
only detects damage: an object with such a key has a random name, and only the whole key identifies its content.
"""

from __future__ import annotations

import re
import secrets
from typing import Final, NamedTuple

from mtaq.model.last_call import LastCall

XXH3_PREFIX: Final = "xxh3-"

_match_key: Final = re.compile(
    r"([0-9a-f]{32})\.([0-9]{1,9})\.([0-9]{1,15})\.([0-9]{1,15})\.([0-9a-f]{64}|xxh3-[0-9a-f]{32})"
).fullmatch
#: Rejects path traversal and hidden files.
_is_external_name: Final = re.compile(
    r"(?!.*(?:^|/)\.)[^/\\\x00-\x1f\x7f]{1,200}(?:/[^/\\\x00-\x1f\x7f]{1,200}){0,8}"
).fullmatch
#: File systems limit each path segment, and S3 limits the whole name.
_MAX_SEGMENT_BYTES, _MAX_NAME_BYTES = 255, 900
#: An object name is 18 unique hex digits, this tag, and the 8 digits of the store ID. Earlier releases wrote no tag.
_NAME_TAG: Final = "57043d"
_match_tagged_name: Final = re.compile(rf"[0-9a-f]{{18}}{_NAME_TAG}([0-9a-f]{{8}})").fullmatch


class StoredKey(NamedTuple):
    """A parsed message store key.

    Attributes:
        name: The object name.
        copies: Number of messages first published with the key, or 0. Only earlier releases read it.
        header_bytes: Length of the original headers at the start of the object, which are skipped when sending.
        size_bytes: The object size; ``None`` if unknown.
        checksum: The checksum of the whole object; empty if unknown.
    """

    name: str
    copies: int = 0
    header_bytes: int = 0
    size_bytes: int | None = None
    checksum: str = ""

    @property
    def body_bytes(self) -> int:
        """The size of the body; 0 if unknown."""
        return 0 if self.size_bytes is None else self.size_bytes - self.header_bytes

    def __str__(self) -> str:
        if not self.checksum:
            return self.name
        return f"{self.name}.{self.copies}.{self.header_bytes}.{self.size_bytes}.{self.checksum}"


def new_object_name(store_id: str, digest: str | None = None) -> str:
    """Return a name for a new object in the message store.

    The name is derived from the hexadecimal SHA-256 *digest* if one is given, and is random otherwise.
    """
    return f"{(digest or secrets.token_hex())[:18]}{_NAME_TAG}{store_id}"


def get_origin_store_id(name: str) -> str | None:
    """Return the ID of the store that an object was first written to, or ``None`` if its name doesn't say."""
    match = _match_tagged_name(name)
    return match[1] if match else None


def is_mtaq_key(value: object) -> bool:
    """Return whether *value* is a key that mtaq issued, rather than a script's object name or custom property."""
    return isinstance(value, str) and _parse_mtaq_key.call(value) is not None


def _read_mtaq_key(text: str) -> StoredKey | None:
    match = _match_key(text)
    if match is None:
        return None
    name, copies, header_bytes, size_bytes, checksum = match.groups()
    return StoredKey(name, int(copies), int(header_bytes), int(size_bytes), checksum)


_parse_mtaq_key: Final = LastCall(_read_mtaq_key)


def parse_key(text: str) -> StoredKey:
    """Parse a message's ``key``.

    Raises:
        ValueError: It is not a valid object name.
    """
    if (key := _parse_mtaq_key.call(text)) is not None:
        return key
    if not _is_external_name(text):
        raise ValueError("expected the name of an object in the message store")
    key_bytes = text.encode()
    if len(key_bytes) > _MAX_NAME_BYTES or max(map(len, key_bytes.split(b"/"))) > _MAX_SEGMENT_BYTES:
        raise ValueError(f"the name is too long (at most {_MAX_SEGMENT_BYTES} bytes per path segment)")
    return StoredKey(text)
