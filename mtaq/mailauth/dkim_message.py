"""A message's ordered headers and cached body hashes, shared by all its DKIM and ARC signatures.

``SignedMessage``, ``dkim.find_signatures`` and ``arc_chain.find_chain`` account for most of a check's CPU time. They
make no DNS queries, so they can run in a thread; ``is_large`` decides when that is worthwhile.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from mtaq.mailauth.dkim_canonical import (
    BodyHashes,
    RawField,
    body_hashes,
    canonical_field,
    field_index,
    header_hash,
    raw_fields,
    selected_places,
)
from mtaq.model.message import StoredBody

#: Larger messages are hashed in a thread. This much takes under a millisecond, about the overhead of a thread.
LARGE_BYTES = 65_536
#: The same header size limit as in ``mtaq.mime.headers``.
HEADER_LIMIT_BYTES = 262_144


def is_large(content: bytes) -> bool:
    """Return whether processing *content* would stall the event loop."""
    return len(content) > LARGE_BYTES


class SignedMessage:
    """A message prepared for signing or verification.

    Attributes:
        fields: The header fields, in order.
        index: Maps each lowercase name to its positions in ``fields``.
        problem: Why mail clients might see different headers than we do, or ``None``.
    """

    def __init__(self, content: bytes, stored: StoredBody | None = None) -> None:
        """Parse *content*. With *stored*, it holds only the headers, and the body is read once per hash mode."""
        end, self._body_start = _header_end(content)
        section = content[: min(end, HEADER_LIMIT_BYTES)]
        self._content = content
        self._stored = stored
        self._bodies: dict[bool, BodyHashes] = {}
        self._canonical_fields: dict[tuple[int, bool], bytes] = {}
        self.fields = raw_fields(section)
        self.index = field_index(self.fields)
        self.problem = _problem(section, end)

    def named(self, name: bytes) -> list[RawField]:
        """Return the fields with the lowercase *name*, in order."""
        return [self.fields[place] for place in self.index.get(name, ())]

    def count(self, name: bytes) -> int:
        """Return the number of fields with the lowercase *name*."""
        return len(self.index.get(name, ()))

    def hash_bodies(self, wanted: Iterable[tuple[bool, int | None]]) -> None:
        """Compute the body hashes for *variants*: pairs of the relaxed flag and the ``l=`` length, if any."""
        lengths: dict[bool, set[int]] = {}
        for relaxed, length in wanted:
            lengths.setdefault(relaxed, set()).update(() if length is None else (length,))
        for relaxed, some in lengths.items():
            if not self._has(relaxed, some):
                more = () if self._stored is None else self._stored.blocks()
                self._bodies[relaxed] = body_hashes(
                    self._content, self._body_start, more, relaxed=relaxed, lengths=some
                )

    def _has(self, relaxed: bool, lengths: Collection[int]) -> bool:
        known = self._bodies.get(relaxed)
        return known is not None and all(length in known.beginnings or length > known.size_bytes for length in lengths)

    def body_hash(self, *, relaxed: bool, length: int | None) -> bytes | None:
        """Return a hash computed by ``hash_bodies``, or ``None`` if the body is shorter than *length*."""
        body = self._bodies[relaxed]
        return body.whole if length is None else body.beginnings.get(length)

    def body_size(self, *, relaxed: bool) -> int:
        """Return the size of the canonical body in bytes. Call ``hash_bodies`` for this mode first."""
        return self._bodies[relaxed].size_bytes

    def signed_hash(self, place: int, names: Iterable[bytes], *, relaxed: bool) -> bytes:
        """Return the SHA-256 signed by the signature at *position*: the *names* fields and the signature itself."""
        return self.hash_under(self.fields[place], names, relaxed=relaxed, own=place)

    def hash_under(
        self, signature: RawField, names: Iterable[bytes], *, relaxed: bool, own: int | None = None
    ) -> bytes:
        """Return the SHA-256 that *signature* signs. Omit *signature_position* if it is not in the message yet."""
        places = selected_places(self.index, names, own)
        return header_hash([self._canonical(place, relaxed) for place in places], signature, relaxed=relaxed)

    def _canonical(self, place: int, relaxed: bool) -> bytes:
        """Return a canonicalized field, cached because several signatures may cover it."""
        known = self._canonical_fields.get((place, relaxed))
        if known is None:
            known = self._canonical_fields[place, relaxed] = canonical_field(self.fields[place], relaxed=relaxed)
        return known


def _header_end(content: bytes) -> tuple[int, int]:
    """Return the offsets of the end of the headers and the start of the body."""
    if content.startswith(b"\r\n"):
        return 0, 2
    end = content.find(b"\r\n\r\n")
    return (end, end + 4) if end >= 0 else (len(content), len(content))


def _problem(section: bytes, end: int) -> str | None:
    if end > HEADER_LIMIT_BYTES:
        return f"the header section has more than {HEADER_LIMIT_BYTES} octets"
    # Mail clients treat a bare CR or LF as a line ending, and would see different headers than were signed.
    pairs = section.count(b"\r\n")
    if section.count(b"\r") != pairs or section.count(b"\n") != pairs:
        return "the header section has a bare CR or LF"
    return None
