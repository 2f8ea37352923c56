# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""AMQP message IDs, headers and gzip compression.

Consumed content is untrusted, so decoding never raises. An invalid or oversized gzip body is passed on unchanged, and
its consumer rejects it as invalid JSON.
"""

from __future__ import annotations

import gzip
import itertools
import uuid
import zlib
from collections.abc import Iterator, Mapping
from typing import Final

from mtaq.model.amqp_headers import PRIORITY_HEADER, RENEWED_BY_HEADER

GZIP: Final = "gzip"

#: A body may decompress to this multiple of the message size limit.
MAX_INFLATION_RATIO: Final = 4

#: Headers that the broker adds when dead-lettering or redelivering, and that of a renewal. Readers don't see them.
BROKER_HEADER_PREFIXES: Final = (
    "x-death",
    "x-first-death-",
    "x-last-death-",
    "x-delivery-count",
    "x-acquired-count",
    RENEWED_BY_HEADER.name,
)

_HeaderValue = str | int | bool


def generate_message_ids() -> Iterator[str]:
    """Yield UUIDs in version 4 format cheaply, by counting up from a random start."""
    random_start = uuid.uuid4().int
    prefix = str(uuid.UUID(int=random_start, version=4))[:-12]
    for count in itertools.count(random_start & 0xFFFFFFFFFFFF | 1 << 48):
        yield prefix + hex(count)[-12:]


def application_headers(table: Mapping[str, object]) -> Mapping[str, _HeaderValue]:
    """Return the scalar headers in an AMQP table, except the priority header and those added by the broker."""
    return {
        name: value
        for name, value in table.items()
        if isinstance(value, (str, int))
        and not name.startswith(BROKER_HEADER_PREFIXES)
        and name != PRIORITY_HEADER.name
    }


def deflate(body: bytes) -> bytes:
    """Compress *body* at the fastest gzip level."""
    return gzip.compress(body, compresslevel=1, mtime=0)


def inflate(body: bytes, *, limit_bytes: int) -> bytes:
    """Decompress *body*; return it unchanged if it is invalid, truncated, or expands beyond *limit_bytes*."""
    decompressor = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)
    try:
        inflated_body = decompressor.decompress(body, limit_bytes + 1)
    except zlib.error:
        return body
    return inflated_body if decompressor.eof and len(inflated_body) <= limit_bytes else body
