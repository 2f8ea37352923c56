# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Copy IDs, which identify one copy of a message to one recipient.

mtaq keeps the ID in the AMQP ``message_id``, as ``mtaq/<checksum>/<step>/<copy ID>/<parent ID>``. The checksum covers
the envelope and the identifying headers. The step of a new copy ends with a digest of its whole content and its route.
If another program passes that ``message_id`` on with different mail, one of the two no longer matches, and the message
counts as a new copy whose parent is the old one. The queue messages that carry a copy later, such as its retries, each
have another step.

Dead letters, mail that mtaq 0.3 queued, and a script's copies of any message without a digest have no digest either.
Different mail under such a ``message_id`` has different keys, but may share a copy ID.

Other messages get an ID that is derived from their ``message_id`` and body, or a random one if they have no
``message_id``. Nothing here raises on malformed JSON properties.
"""

from __future__ import annotations

import binascii
import re
from collections.abc import Iterator, Mapping
from datetime import datetime
from functools import lru_cache
from hashlib import sha256
from typing import Any, Final, NamedTuple

import orjson
from xxhash import xxh3_64

from mtaq.model.codec import CONTENT_PROPERTIES, STORED_PROPERTIES, decode_content, encode_mime, get_stored_header
from mtaq.model.errors import BadMessage
from mtaq.model.identity import derive_id, parse_id_time

#: Starts the AMQP ``message_id`` of every copy that mtaq has identified.
AMQP_ID_PREFIX: Final = "mtaq/"
#: Starts the AMQP ``message_id`` that ``mtaq.client`` 0.2 gives to a script's copy.
LEGACY_ID_PREFIX: Final = "mtaq-copy-"
#: Start the step of a copy that mtaq received, of any other new copy, and of a dead letter.
RECEIVED_STEP: Final = "in"
COPIED_STEP: Final = "cp"
DEAD_STEP: Final = "dl"
#: The step of mail that mtaq generates, and that is the same copy even if its trace headers differ.
FOLLOW_UP_STEP: Final = "0" * 16
#: The properties, other than the content itself, that decide what is sent and by which route.
DIGESTED_PROPERTIES: Final = ("headers", "data", "inlinecss", "smarthost", "route", "pool", "ips")
#: Everything that the checksum and the digest depend on.
_MAIL_PROPERTIES: Final = ["envelope", "recipient", *CONTENT_PROPERTIES, *STORED_PROPERTIES, *DIGESTED_PROPERTIES]

#: A message with a longer header section is compared by its whole content.
_MAX_HEADER_CHARS: Final = 32_768
_HASH_CHUNK_CHARS: Final = 1 << 20

_match_amqp_id: Final = re.compile(r"mtaq/([0-9a-f]{16})/(\w{0,16})/([\w.-]{1,64})/([\w.-]{0,64})", re.ASCII).fullmatch
_has_digest: Final = re.compile(r"(?:in|cp)[0-9a-f]{14}").fullmatch
_is_follow_up: Final = re.compile(r"[0-9a-f]{16}").fullmatch
_is_valid_id: Final = re.compile(r"[\w.-]{1,64}", re.ASCII).fullmatch
_ends_with_sha256: Final = re.compile(r"[0-9a-f.]+\.[0-9a-f]{64}").fullmatch
_find_blank_line: Final = re.compile(r"\n\r?\n").search
_find_identifying_headers: Final = re.compile(r"\n(?i:message-id|subject)[ \t]*:[^\n]*(?:\n[ \t][^\n]*)*").findall
_find_message_id: Final = re.compile(r"\n(?i:message-id)[ \t]*:(?>(?:[ \t<]|\r?\n[ \t])*)[^\s<>]").search


class CopyIdentity(NamedTuple):
    """The identity of the copy in a queue message.

    Attributes:
        id: The copy ID; empty if the message has no AMQP ``message_id``, until a delivery worker assigns one.
        parent_id: The ID of the copy that a script made this one from; empty if unknown.
        checksum: See ``compute_checksum``.
        key: A digest that is equal for two queue messages only if one is a duplicate of the other, or if they have the
            same body and no ``message_id``. It is the key of the journal and the claims.
        is_issued_by_mtaq: Whether mtaq chose the ``message_id``, so that a second message with this key cannot be a
            deliberate repetition.
        step: The step in the ``message_id``.
        former_key: The key that mtaq 0.3 gave this message, if it may have queued it and that key was different.
        digest: That of the message as it is, if the step has one; see ``compute_digest``.
    """

    id: str
    parent_id: str
    checksum: str
    key: bytes
    is_issued_by_mtaq: bool = False
    step: str = ""
    former_key: bytes = b""
    digest: str = ""

    @property
    def arrived_at(self) -> datetime | None:
        """When the message, or the one it was copied from, entered mtaq; ``None`` if another program published it."""
        return parse_id_time(self.id)


def identify(amqp_id: str, body: bytes, properties: Mapping[str, Any]) -> CopyIdentity:
    """Return the identity of a queue message, given its AMQP ``message_id``, its body and the parsed body."""
    checksum = compute_checksum(properties)
    match = _match_amqp_id(amqp_id)
    if match is None and not amqp_id.startswith(LEGACY_ID_PREFIX):
        key = hash_queue_message(amqp_id, body)
        return CopyIdentity(derive_copy_id("", key) if amqp_id else "", find_parent_id(properties), checksum, key)
    key, former_key = sha256(f"{amqp_id} {checksum}".encode()).digest(), b""
    if match is None:
        original_checksum, step, copy_id, parent_id = checksum, "", derive_copy_id("", key), find_parent_id(properties)
    else:
        original_checksum, step, copy_id, parent_id = match.groups()
    digest = changed_digest = ""
    if _has_digest(step) is not None:
        if (digest := compute_digest(properties)) != step[2:]:
            key, changed_digest = sha256(key + digest.encode()).digest(), digest
    elif _is_follow_up(step) is None:  # only delivery reads a follow-up, and its content may change form
        key, former_key = sha256(key + compute_digest(properties).encode()).digest(), key
    if checksum != original_checksum or changed_digest:
        copy_id, parent_id = derive_copy_id(copy_id, (checksum + changed_digest).encode()), copy_id
    return CopyIdentity(copy_id, parent_id, checksum, key, True, step, former_key, digest)


def identify_body(amqp_id: str, body: bytes) -> CopyIdentity:
    """Like ``identify``, for a body that has not been parsed and may be invalid."""
    try:
        properties = orjson.loads(body)
    except ValueError:
        properties = None
    return identify(amqp_id, body, properties if isinstance(properties, dict) else {})


def is_mtaq_amqp_id(amqp_id: str) -> bool:
    """Return whether an AMQP ``message_id`` starts like one that any release of mtaq gives to a copy."""
    return amqp_id.startswith((AMQP_ID_PREFIX, LEGACY_ID_PREFIX))


def was_received_by_older_release(identity: CopyIdentity) -> bool:
    """Return whether mtaq 0.3 received the message, so that it may be journaled under ``former_key``."""
    return identity.step == RECEIVED_STEP


def format_amqp_id(copy_id: str, checksum: str, parent_id: str = "", step: str = "") -> str:
    """Return the AMQP ``message_id`` for a copy."""
    return f"{AMQP_ID_PREFIX}{checksum}/{step}/{copy_id}/{parent_id}"


def update_amqp_id(amqp_id: str, properties: Mapping[str, Any]) -> str:
    """Return the AMQP ``message_id`` for a copy whose content mtaq has put in another form."""
    match = _match_amqp_id(amqp_id)
    if match is None:
        return amqp_id
    step = match[2] if _has_digest(match[2]) is None else match[2][:2] + compute_digest(properties)
    return format_amqp_id(match[3], compute_checksum(properties), match[4], step)


def derive_copy_id(parent_id: str, seed: bytes) -> str:
    """Return a repeatable ID for a copy, which keeps the time in *parent_id* if that has one."""
    return derive_id("copy", parent_id, sha256(parent_id.encode() + seed).digest())


def find_parent_id(properties: Mapping[str, Any]) -> str:
    """Return the ID of the result or received message that this JSON was copied from; empty if there is none."""
    parent_id = properties.get("copy-id") or (properties.get("message-id") if "received" in properties else None)
    return parent_id if isinstance(parent_id, str) and _is_valid_id(parent_id) else ""


def hash_queue_message(amqp_id: str, body: bytes) -> bytes:
    """Return a digest of an AMQP ``message_id`` and the exact body."""
    digest = sha256(amqp_id.encode() + b"\0")
    digest.update(body)
    return digest.digest()


def snapshot_mail(properties: Mapping[str, Any]) -> list[Any] | None:
    """Return a value that stays equal only while the checksum and the digest do; ``None`` if that is hard to tell."""
    if not isinstance(properties, dict):
        return None
    values = [properties.get(name) for name in _MAIL_PROPERTIES]
    return values if all(value is None or isinstance(value, str) for value in values) else None


def compute_digest(properties: Mapping[str, Any]) -> str:
    """Return 14 hex digits that depend on the whole content and on the route. ``mime`` may be bytes.

    A fast hash is enough, because only the copies under one ``message_id`` are compared.
    """
    values = {name: properties[name] for name in DIGESTED_PROPERTIES if properties.get(name) is not None}
    digest = xxh3_64(f"{_to_json(values) if values else ''}\0".encode())
    for chunk in _iter_content(properties):
        digest.update(chunk)
    return digest.hexdigest()[:14]


def compute_checksum(properties: Mapping[str, Any]) -> str:
    """Return a checksum that is equal for the same mail with the same envelope; see ``fingerprint_content``."""
    return add_envelope(fingerprint_content(properties), properties.get("envelope"), properties.get("recipient"))


def add_envelope(fingerprint: str, sender: Any, recipient: Any) -> str:
    """Complete a checksum, for callers that share one content fingerprint among several recipients."""
    return sha256(f"{sender or ''}\0{recipient}\0{fingerprint}".encode(errors="replace")).hexdigest()[:16]


def fingerprint_content(properties: Mapping[str, Any]) -> str:
    """Return the ``Message-ID`` and ``Subject`` headers or, if there is no ``Message-ID``, a digest of the content.

    Template data always counts. ``mime`` may be bytes. mtaq 0.3 computes the same value, so it must not change.
    """
    edits, data = properties.get("headers"), properties.get("data")
    fingerprint = _find_identity(_read_header_section(properties))
    if not fingerprint:
        fingerprint = _hash_content(properties)
    elif edits is not None and re.search("(?i)subject|message-id", _to_json(edits)) is None:
        edits = None
    return fingerprint if edits is None and data is None else fingerprint + _to_json([edits, data])


@lru_cache(maxsize=16)  # the copies for the recipients of one message arrive together
def _find_identity(header_section: str) -> str:
    """Return the ``Message-ID`` and ``Subject`` headers; empty if there is no ``Message-ID``."""
    headers = "".join(_find_identifying_headers("\n" + header_section))
    return "" if _find_message_id(headers) is None else headers


def _read_header_section(properties: Mapping[str, Any]) -> str:
    """Return the headers without their last line feed; empty for a message object or malformed content."""
    content = properties.get("mime")
    if content is None:
        text = properties.get("mime-base64")
        try:
            content = get_stored_header(properties) if text is None else binascii.a2b_base64(text[:_MAX_HEADER_CHARS])
        except (BadMessage, ValueError, TypeError, KeyError):
            return ""
    if isinstance(content, bytes):
        end = content.find(b"\r\n\r\n", 0, _MAX_HEADER_CHARS)
        content = content[: _MAX_HEADER_CHARS if end < 0 else end + 4].decode(errors="replace")
    if not isinstance(content, str) or content.startswith(("\n", "\r\n")):
        return ""
    blank_line = _find_blank_line(content, 0, _MAX_HEADER_CHARS)
    return "" if blank_line is None else content[: blank_line.start()]


def _hash_content(properties: Mapping[str, Any]) -> str:
    digest = sha256()
    for chunk in _iter_content(properties):
        digest.update(chunk)
    return digest.hexdigest()


def _iter_content(properties: Mapping[str, Any]) -> Iterator[bytes]:
    """Yield the content in chunks or, if it is stored, its headers and the digest in its key."""
    content = properties.get("mime")
    if isinstance(content, str):
        for start in range(0, len(content), _HASH_CHUNK_CHARS):
            yield encode_mime.call(content[start : start + _HASH_CHUNK_CHARS])
    elif content is not None:
        yield content if isinstance(content, bytes) else _to_json(content).encode()
    else:
        yield _decode_other_content(properties)


def _decode_other_content(properties: Mapping[str, Any]) -> bytes:
    try:
        if properties.get("mime-base64") is not None:
            return decode_content(properties)
        key = str(properties.get("key"))
        # The name in a key may be random, so a SHA-256 digest stands in for it. XXH3 cannot: it can be made to collide.
        key = key[-64:] if key[-65:-64] == "." and _ends_with_sha256(key) else key
        return (get_stored_header(properties) or b"") + key.encode()
    except BadMessage:
        return b""  # delivery dead-letters the message


def _to_json(value: Any) -> str:
    try:
        return orjson.dumps(value, str, orjson.OPT_SORT_KEYS).decode()
    except TypeError:  # nested too deeply, so delivery dead-letters the message
        return ""
