"""A message's ordered headers and cached body hashes, shared by all its DKIM and ARC signatures.

``SignedMessage``, ``dkim.find_signatures`` and ``arc_chain.find_chain`` account for most of a check's CPU time. They
make no DNS queries, so they can run in a thread; ``is_large`` decides when that is worthwhile.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from mtaq.model.message import StoredBody
from mtaq.protocols.mailauth.dkim_canonical import (
    BodyHashes,
    RawField,
    build_field_index,
    canonicalize_field,
    compute_body_hashes,
    compute_header_hash,
    parse_raw_fields,
    select_signed_fields,
)

#: Larger messages are hashed in a thread. This much takes under a millisecond, about the overhead of a thread.
THREAD_THRESHOLD_BYTES = 65_536
#: The same header size limit as in ``mtaq.protocols.mime.headers``.
MAX_HEADER_BYTES = 262_144


def is_large(content: bytes) -> bool:
    """Return whether processing *content* would stall the event loop."""
    return len(content) > THREAD_THRESHOLD_BYTES


class SignedMessage:
    """A message prepared for signing or verification.

    Attributes:
        fields: The header fields, in order.
        index: Maps each lowercase name to its positions in ``fields``.
        problem: Why mail clients might see different headers than we do, or ``None``.
    """

    def __init__(self, content: bytes, stored_body: StoredBody | None = None) -> None:
        """Parse *content*.

        If *stored_body* is given, *content* holds only the headers. The body is then read from the message store,
        once for each canonicalization mode.
        """
        end, self._body_start = _find_header_end(content)
        header_section = content[: min(end, MAX_HEADER_BYTES)]
        self._content = content
        self._stored_body = stored_body
        self._body_hashes: dict[bool, BodyHashes] = {}
        self._canonical_fields: dict[tuple[int, bool], bytes] = {}
        self.fields = parse_raw_fields(header_section)
        self.index = build_field_index(self.fields)
        self.problem = _find_header_problem(header_section, end)

    def get_all(self, name: bytes) -> list[RawField]:
        """Return the fields with the lowercase *name*, in order."""
        return [self.fields[position] for position in self.index.get(name, ())]

    def count(self, name: bytes) -> int:
        """Return the number of fields with the lowercase *name*."""
        return len(self.index.get(name, ()))

    def hash_bodies(self, variants: Iterable[tuple[bool, int | None]]) -> None:
        """Compute and cache the body hashes that the signatures need.

        Each item of *variants* is a pair: whether canonicalization is relaxed, and the ``l=`` length, if any.
        """
        lengths: dict[bool, set[int]] = {}
        for relaxed, length in variants:
            lengths.setdefault(relaxed, set()).update(() if length is None else (length,))
        for relaxed, prefix_lengths in lengths.items():
            if not self._has_body_hashes(relaxed, prefix_lengths):
                extra_blocks = () if self._stored_body is None else self._stored_body.blocks()
                self._body_hashes[relaxed] = compute_body_hashes(
                    self._content, self._body_start, extra_blocks, relaxed=relaxed, lengths=prefix_lengths
                )

    def _has_body_hashes(self, relaxed: bool, lengths: Collection[int]) -> bool:
        cached_hashes = self._body_hashes.get(relaxed)
        return cached_hashes is not None and all(
            length in cached_hashes.prefixes or length > cached_hashes.size_bytes for length in lengths
        )

    def body_hash(self, *, relaxed: bool, length: int | None) -> bytes | None:
        """Return a hash computed by ``hash_bodies``, or ``None`` if the body is shorter than *length*."""
        body_hashes = self._body_hashes[relaxed]
        return body_hashes.full if length is None else body_hashes.prefixes.get(length)

    def body_size(self, *, relaxed: bool) -> int:
        """Return the size of the canonicalized body in bytes.

        ``hash_bodies`` must already have been called with the same canonicalization.
        """
        return self._body_hashes[relaxed].size_bytes

    def hash_signed_headers(self, position: int, names: Iterable[bytes], *, relaxed: bool) -> bytes:
        """Return the SHA-256 of the headers listed in *names*, followed by the signature header at *position*."""
        return self.hash_headers(self.fields[position], names, relaxed=relaxed, signature_position=position)

    def hash_headers(
        self, signature: RawField, names: Iterable[bytes], *, relaxed: bool, signature_position: int | None = None
    ) -> bytes:
        """Return the SHA-256 of the named headers and the signature header.

        Omit *signature_position* if the signature header has not been added to the message yet.
        """
        positions = select_signed_fields(self.index, names, signature_position)
        return compute_header_hash(
            [self._canonicalize(position, relaxed) for position in positions], signature, relaxed=relaxed
        )

    def _canonicalize(self, position: int, relaxed: bool) -> bytes:
        """Return a canonicalized field, cached because several signatures may cover it."""
        cached_field = self._canonical_fields.get((position, relaxed))
        if cached_field is None:
            cached_field = self._canonical_fields[position, relaxed] = canonicalize_field(
                self.fields[position], relaxed=relaxed
            )
        return cached_field


def _find_header_end(content: bytes) -> tuple[int, int]:
    """Return the offsets of the end of the headers and the start of the body."""
    if content.startswith(b"\r\n"):
        return 0, 2
    end = content.find(b"\r\n\r\n")
    return (end, end + 4) if end >= 0 else (len(content), len(content))


def _find_header_problem(header_section: bytes, end: int) -> str | None:
    if end > MAX_HEADER_BYTES:
        return f"the header section exceeds {MAX_HEADER_BYTES} bytes"
    # Mail clients treat a bare CR or LF as a line ending, and would see different headers than were signed.
    crlf_count = header_section.count(b"\r\n")
    if header_section.count(b"\r") != crlf_count or header_section.count(b"\n") != crlf_count:
        return "the header section contains a bare CR or LF"
    return None
