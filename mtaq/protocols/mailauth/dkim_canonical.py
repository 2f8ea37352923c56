"""DKIM canonicalization and hashing, for both signing and verification (RFC 6376 §3.4, §3.7, §5.4.2).

Every function makes a single pass over any input. Bodies are processed in chunks, so that hashing a large one neither
starves other threads nor copies it. Input is not repaired: only CRLF ends a line, and an unterminated last line is
treated as terminated.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from mtaq.protocols.mailauth.dkim_tags import TagError, clear_b_tag

CRLF = b"\r\n"
#: A few hundred microseconds of work, and small compared to a large message.
_CHUNK_BYTES = 65_536
_CRLF_CHUNK = CRLF * (_CHUNK_BYTES // 2)
_TAB_TO_SPACE = bytes.maketrans(b"\t", b" ")
_FIELD_END = re.compile(rb"\r\n(?![ \t])")
_FIELD_NAME = re.compile(rb"([!-9;-~]++)[ \t]*+:")


class RawField(NamedTuple):
    """An unmodified header field.

    Attributes:
        name: The lowercase name.
        raw: The whole field including folding, without the final CRLF.
    """

    name: bytes
    raw: bytes

    @property
    def value(self) -> bytes:
        """The bytes after the colon."""
        return self.raw.partition(b":")[2]


class Canonicalization(NamedTuple):
    """The header and body canonicalization algorithms: relaxed or simple (RFC 6376 §3.4)."""

    relaxed_header: bool
    relaxed_body: bool

    def __str__(self) -> str:
        return "/".join("relaxed" if relaxed else "simple" for relaxed in self)


def parse_canonicalization(text: str) -> Canonicalization:
    """Parse a ``c=`` value. The body algorithm defaults to simple (RFC 6376 §3.5).

    Raises:
        TagError: An algorithm is unknown.
    """
    header_algorithm, slash, body_algorithm = text.partition("/")
    algorithms = (header_algorithm, body_algorithm if slash else "simple")
    if not {"relaxed", "simple"}.issuperset(algorithms):
        raise TagError("unknown canonicalization (c=)")
    return Canonicalization(*(algorithm == "relaxed" for algorithm in algorithms))


def parse_raw_fields(header_section: bytes) -> list[RawField]:
    """Return the fields of a header section in order, skipping malformed lines."""
    fields = []
    for raw in _FIELD_END.split(header_section):
        match = _FIELD_NAME.match(raw)
        if match is not None:
            fields.append(RawField(match[1].lower(), raw))
    return fields


def canonicalize_field(field: RawField, *, relaxed: bool) -> bytes:
    """Return the canonical form of *field*, without the final CRLF (RFC 6376 §3.4.1, §3.4.2)."""
    if not relaxed:
        return field.raw
    words = field.value.replace(CRLF, b"").translate(_TAB_TO_SPACE).split(b" ")
    return field.name + b":" + b" ".join([word for word in words if word])


def strip_signature_value(field: RawField) -> RawField:
    """Return a signature header as it was signed, with ``b=`` empty (RFC 6376 §3.7)."""
    raw_name, colon, value = field.raw.partition(b":")
    return RawField(field.name, raw_name + colon + clear_b_tag(value))


def select_signed_fields(
    index: Mapping[bytes, Sequence[int]], names: Iterable[bytes], signature_position: int | None = None
) -> Iterator[int]:
    """Yield the positions of the header fields listed in a signature's ``h=`` tag (RFC 6376 §5.4.2).

    Repeated fields are selected from the bottom up. A name listed more often than the field occurs selects
    nothing more; signers do this (oversigning) so that nobody can add such a field later.

    Args:
        index: The result of ``build_field_index``.
        signature_position: The position of the signature itself, which is never selected.
    """
    remaining_positions: dict[bytes, Iterator[int]] = {}
    for name in names:
        positions = remaining_positions.setdefault(name, reversed(index.get(name, ())))
        position = next(positions, None)
        if position is not None and position == signature_position:
            position = next(positions, None)
        if position is not None:
            yield position


def build_field_index(fields: Iterable[RawField]) -> dict[bytes, list[int]]:
    """Map each header name to the positions at which it occurs in *fields*, in order."""
    index: dict[bytes, list[int]] = {}
    for position, field in enumerate(fields):
        index.setdefault(field.name, []).append(position)
    return index


def compute_header_hash(canonical_fields: Iterable[bytes], signature: RawField, *, relaxed: bool) -> bytes:
    """Return the SHA-256 of the signed fields and the signature header with ``b=`` empty (RFC 6376 §3.7)."""
    canonical_signature = canonicalize_field(strip_signature_value(signature), relaxed=relaxed)
    return hashlib.sha256(CRLF.join([*canonical_fields, canonical_signature])).digest()


class BodyHashes(NamedTuple):
    """The hashes of a canonical body.

    Attributes:
        size_bytes: The size of the canonical body.
        full: The SHA-256 of the whole body.
        prefixes: The SHA-256 of each requested prefix, by length; only for lengths up to ``size_bytes``.
    """

    size_bytes: int
    full: bytes
    prefixes: dict[int, bytes]


def compute_body_hashes(
    content: bytes, start: int, extra_blocks: Iterable[bytes] = (), *, relaxed: bool, lengths: Collection[int] = ()
) -> BodyHashes:
    """Hash the body, which begins at offset *start* and continues with *extra_blocks*.

    Args:
        lengths: Prefix lengths to hash as well, for ``l=``.
    """
    hasher, size_bytes = hashlib.sha256(), 0
    prefixes = {}
    pending_lengths = sorted(set(lengths), reverse=True)
    for chunk in canonicalize_body(content, start, extra_blocks, relaxed=relaxed):
        while pending_lengths and pending_lengths[-1] < size_bytes + len(chunk):
            prefix_hasher = hasher.copy()
            prefix_hasher.update(chunk[: pending_lengths[-1] - size_bytes])
            prefixes[pending_lengths.pop()] = prefix_hasher.digest()
        hasher.update(chunk)
        size_bytes += len(chunk)
    full = hasher.digest()
    if pending_lengths and pending_lengths[-1] == size_bytes:
        prefixes[size_bytes] = full
    return BodyHashes(size_bytes, full, prefixes)


def canonicalize_body(
    content: bytes, start: int, extra_blocks: Iterable[bytes] = (), *, relaxed: bool
) -> Iterator[bytes]:
    """Yield the canonical body in chunks (RFC 6376 §3.4.3, §3.4.4).

    Trailing empty lines are ignored. An empty body becomes one CRLF in simple mode and stays empty in relaxed mode.
    """
    pending_crlf_count, is_empty = 0, True  # CRLFs are held back because they may be trailing
    chunks = chain(_iter_chunks(content, start), _rechunk(extra_blocks))
    for chunk in _collapse_whitespace(chunks) if relaxed else chunks:
        stripped_chunk = _strip_trailing_crlfs(chunk)
        if stripped_chunk:
            yield from _repeat_crlf(pending_crlf_count)
            yield stripped_chunk
            pending_crlf_count, is_empty = 0, False
        pending_crlf_count += (len(chunk) - len(stripped_chunk)) // 2
    if not (is_empty and relaxed):
        yield CRLF


def _iter_chunks(content: bytes, start: int) -> Iterator[bytes]:
    """Yield the content from *start* in chunks, never splitting a CRLF."""
    while start < len(content):
        end = min(start + _CHUNK_BYTES, len(content))
        if end < len(content) and content.endswith(b"\r", start, end):
            end -= 1
        yield content[start:end]
        start = end


def _rechunk(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Regroup a stream of blocks into chunks, never splitting a CRLF."""
    pending_cr = b""
    for block in blocks:
        data = pending_cr + block
        pending_cr = b"\r" if data.endswith(b"\r") else b""
        yield from _iter_chunks(data[: len(data) - len(pending_cr)], 0)
    if pending_cr:
        yield pending_cr


def _collapse_whitespace(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Collapse each run of whitespace to one space, and remove whitespace at the end of lines."""
    pending_space = b""  # held back until the next chunk shows whether it ends a line
    for chunk in chunks:
        text = (pending_space + chunk).translate(_TAB_TO_SPACE)
        while b"  " in text:  # each pass halves a run, so few passes are needed
            text = text.replace(b"  ", b" ")
        text = text.replace(b" \r\n", CRLF)
        pending_space = b" " if text.endswith(b" ") else b""
        yield text.removesuffix(pending_space)


def _strip_trailing_crlfs(chunk: bytes) -> bytes:
    """Return *chunk* without its trailing CRLFs."""
    if not chunk.endswith(CRLF):
        return chunk
    tail = chunk[len(chunk.rstrip(CRLF)) :]  # any mix of CR and LF; NULs mark the CRLF pairs below
    return chunk[: len(chunk) - len(tail) + len(tail.replace(CRLF, b"\0\0").rstrip(b"\0"))]


def _repeat_crlf(count: int) -> Iterator[bytes]:
    while count > 0:
        yield _CRLF_CHUNK[: 2 * count]
        count -= len(_CRLF_CHUNK) // 2
