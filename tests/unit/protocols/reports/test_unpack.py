"""Decompressing report attachments within limits."""

from __future__ import annotations

import gzip
import io
import struct
import zipfile

import pytest

from mtaq.protocols.reports.report import NotAReport
from mtaq.protocols.reports.unpack import UnpackBudget, decompress
from tests.unit.protocols.reports.mails import zipped

TEXT = b"<feedback>" + bytes(range(256)) * 600


def whole(raw: bytes, limit_bytes: int = 10**6) -> bytes:
    return b"".join(decompress(raw, UnpackBudget(limit_bytes)))


@pytest.mark.parametrize(
    "packed",
    [
        TEXT,
        gzip.compress(TEXT),
        gzip.compress(TEXT[:100]) + gzip.compress(TEXT[100:]),
        gzip.compress(TEXT) + b"\0" * 500 + b"garbage",
        zipped(("report.xml", TEXT)),
        zipped(("../../etc/REPORT.XML", TEXT)),
        zipped(("/absolute", TEXT)),
        zipped(("readme.txt", b"no"), ("folder/", b""), ("r.xml", TEXT)),
    ],
    ids=["plain", "gzip", "two members", "trailing garbage", "zip", "dots", "absolute", "among others"],
)
def test_plain_gzip_and_zip_yield_same_document(packed: bytes) -> None:
    assert whole(packed) == TEXT


def test_uncompressed_streamed_zip_entry_is_read() -> None:
    held = io.BytesIO()
    with zipfile.ZipFile(held, "w", zipfile.ZIP_STORED) as archive, archive.open("r.xml", "w") as file:
        file.write(TEXT)
    assert whole(held.getvalue()) == TEXT


def encrypted() -> bytes:
    raw = bytearray(zipped(("r.xml", TEXT)))
    for magic, place in ((b"PK\x03\x04", 6), (b"PK\x01\x02", 8)):
        at = raw.find(magic) + place
        raw[at] |= 1
    return bytes(raw)


def with_method(method: int) -> bytes:
    raw = bytearray(zipped(("r.xml", TEXT)))
    struct.pack_into("<H", raw, raw.find(b"PK\x01\x02") + 10, method)
    return bytes(raw)


@pytest.mark.parametrize(
    "packed",
    [
        gzip.compress(TEXT)[:-100],
        gzip.compress(TEXT)[:12],
        b"\x1f\x8b garbage",
        gzip.compress(TEXT)[:50] + b"\xff" * 300,
        gzip.compress(b"") * 5000,
        zipped(("r.xml", TEXT))[:-200],
        zipped(("r.xml", TEXT))[:40],
        zipped(*((f"{number}.xml", b"x") for number in range(100))),
        zipped(("a.txt", b"x"), ("b.txt", b"x")),
        zipped(("folder/", b"")),
        encrypted(),
        with_method(12),
        b"PK\x03\x04" + b"PK\x05\x06" + b"\xff" * 18,
    ],
    ids=[
        "gzip cut", "gzip header", "gzip garbage", "gzip broken", "many members", "zip cut", "zip header", "many files",
        "no report", "folder", "encrypted", "bzip2", "zip64",
    ],
)  # fmt: skip
def test_corrupt_or_unsupported_archive_is_not_a_report(packed: bytes) -> None:
    with pytest.raises(NotAReport):
        whole(packed)


@pytest.mark.slow
@pytest.mark.parametrize("pack", [gzip.compress, lambda raw: zipped(("r.xml", raw))], ids=["gzip", "zip"])
def test_decompression_bomb_stops_at_limit(pack: object) -> None:
    bomb = pack(bytes(50_000_000))  # type: ignore[operator]  # one of the two above
    budget, seen = UnpackBudget(1_000_000), 0
    with pytest.raises(NotAReport):  # noqa: PT012  # the output before the error is checked too
        for piece in decompress(bomb, budget):
            seen += len(piece)
    assert 900_000 < seen <= 1_000_000


def test_decompressed_size_limit_is_shared_between_report_attachments() -> None:
    budget = UnpackBudget(1500)
    assert len(b"".join(decompress(gzip.compress(bytes(1000)), budget))) == 1000
    with pytest.raises(NotAReport):
        list(decompress(gzip.compress(bytes(1000)), budget))


@pytest.mark.parametrize("packed", [gzip.compress(TEXT), zipped(("r.xml", TEXT))], ids=["gzip", "zip"])
def test_truncated_or_corrupted_archive_raises_only_not_a_report(packed: bytes) -> None:
    variants = [packed[:end] for end in range(0, len(packed), 7)]
    variants += [packed[:at] + b"\xff" + packed[at + 1 :] for at in [*range(60), *range(len(packed) - 90, len(packed))]]
    for raw in variants:
        try:
            whole(raw)
        except NotAReport:
            continue
