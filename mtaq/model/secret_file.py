"""Decode files that hold a password, token or key, so that all of them tolerate the same editors and shells."""

from __future__ import annotations

from mtaq.model.text_file import to_utf8


def decode_secret(content: bytes) -> str:
    """Return the text of a UTF-8, UTF-16 or UTF-32 file, without a byte order mark or surrounding whitespace.

    Raises:
        ValueError: The file has another encoding. The message never includes the content.
    """
    try:
        return to_utf8(content).decode().strip()
    except UnicodeError:
        raise ValueError("the file is not UTF-8 text") from None
