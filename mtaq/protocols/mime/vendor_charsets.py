"""Vendor extensions of East Asian charsets, which mail clients read but Python's codecs reject.

Each extension is implemented as a codec error handler. It runs only for bytes that the codec rejects, so standard text
is decoded at full speed.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable

#: Half-width katakana between shift-out and shift-in (Windows code page 50222).
_SHIFTED_KANA = re.compile(rb"\x0e([\x21-\x5f]*+)\x0f")


def _decode_windows_jis(row: int, cell: int) -> str:
    """Decode a JIS X 0208 character via code page 932, which includes the NEC and IBM extensions."""
    lead_byte = (row + 1) // 2 + (0x70 if row <= 0x5E else 0xB0)
    trail_byte = cell + (0x7E if row % 2 == 0 else 0x1F if cell < 0x60 else 0x20)
    return _decode_pair(bytes((lead_byte, trail_byte)), "cp932")


def _decode_pair(pair: bytes, codec: str) -> str:
    try:
        return pair.decode(codec)
    except UnicodeDecodeError:
        return "\ufffd"


def _repair_iso_2022_jp(pair: bytes) -> tuple[str, int]:
    if 0xA1 <= pair[0] <= 0xDF:  # 8-bit half-width katakana
        return pair[:1].decode("cp932"), 1
    if len(pair) == 2 and all(0x21 <= byte <= 0x7E for byte in pair):
        return _decode_windows_jis(pair[0], pair[1]), 2
    return "\ufffd", 1


def _repair_euc_jp(pair: bytes) -> tuple[str, int]:
    if len(pair) == 2 and all(0xA1 <= byte <= 0xFE for byte in pair):
        return _decode_windows_jis(pair[0] & 0x7F, pair[1] & 0x7F), 2
    return "\ufffd", 1


def _repair_gb18030(pair: bytes) -> tuple[str, int]:
    return "€" if pair[0] == 0x80 else "\ufffd", 1  # code page 936


def _repair_big5(pair: bytes) -> tuple[str, int]:
    text = _decode_pair(pair, "cp950")
    return text, 1 if text == "\ufffd" else 2


def _register_error_handler(codec: str, repair: Callable[[bytes], tuple[str, int]]) -> str:
    def handle_decode_error(error: UnicodeError) -> tuple[str, int]:
        assert isinstance(error, UnicodeDecodeError)
        text, length = repair(error.object[error.start : error.start + 2])
        return text, error.start + length

    codecs.register_error(name := f"mtaq.{codec}", handle_decode_error)
    return name


_ERROR_HANDLERS = {
    codec: _register_error_handler(codec, repair)
    for codec, repair in (
        ("iso2022-jp-ext", _repair_iso_2022_jp),
        ("euc-jp", _repair_euc_jp),
        ("gb18030", _repair_gb18030),
        ("big5hkscs", _repair_big5),
    )
}


def decode_with_extensions(data: bytes, codec: str) -> str:
    """Decode *data* with a Python *codec* and its vendor extensions.

    Only bytes that neither of them defines become replacement characters.
    """
    if codec == "iso2022-jp-ext":
        data = _SHIFTED_KANA.sub(b"\x1b(I\\1\x1b(B", data)
    return data.decode(codec, _ERROR_HANDLERS.get(codec, "replace"))
