"""SASLprep normalization of usernames and passwords (RFC 4013).

The standard uses Unicode 3.2 tables. Newer code points pass unchanged (query semantics, RFC 3454 §7), since clients
send them and rejecting an emoji adds no security.
"""

from __future__ import annotations

import stringprep
from unicodedata import ucd_3_2_0 as unicode_3_2

_PROHIBITED_TABLES = (
    stringprep.in_table_c12,
    stringprep.in_table_c21_c22,
    stringprep.in_table_c3,
    stringprep.in_table_c4,
    stringprep.in_table_c5,
    stringprep.in_table_c6,
    stringprep.in_table_c7,
    stringprep.in_table_c8,
    stringprep.in_table_c9,
)


def saslprep(text: str) -> str:
    """Normalize *text* (RFC 4013 §2).

    Raises:
        ValueError: The text contains a prohibited character or mixes writing directions.
    """
    if text.isascii() and text.isprintable():
        return text
    mapped_chars = (" " if stringprep.in_table_c12(char) else char for char in text if not stringprep.in_table_b1(char))
    prepared_text = unicode_3_2.normalize("NFKC", "".join(mapped_chars))
    if any(is_prohibited(char) for char in prepared_text for is_prohibited in _PROHIBITED_TABLES):
        raise ValueError("prohibited character in username or password")
    _check_direction(prepared_text)
    return prepared_text


def _check_direction(text: str) -> None:
    """Check that right-to-left text starts and ends with RTL characters and has no LTR ones (RFC 3454 §6)."""
    if not any(map(stringprep.in_table_d1, text)):
        return
    has_rtl_ends = stringprep.in_table_d1(text[0]) and stringprep.in_table_d1(text[-1])
    if not has_rtl_ends or any(map(stringprep.in_table_d2, text)):
        raise ValueError("mixed left-to-right and right-to-left characters")
