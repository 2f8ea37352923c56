"""SASLprep (RFC 4013)."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.smtp.saslprep import saslprep

pytestmark = pytest.mark.compiled


@pytest.mark.parametrize(
    ("text", "prepared"),
    [
        ("I\u00adX", "IX"),
        ("user", "user"),
        ("USER", "USER"),
        ("\u00aa", "a"),
        ("\u2168", "IX"),
        ("a\u00a0b\u3000c", "a b c"),
        ("", ""),
        ("\u0627\u0628", "\u0627\u0628"),
        ("p\U0001f511", "p\U0001f511"),
    ],
)
def test_matches_rfc_examples(text: str, prepared: str) -> None:
    """See RFC 4013 §3."""
    assert saslprep(text) == prepared


@pytest.mark.parametrize(
    "text", ["\u0007", "a\n", "\u06271", "a\u0627", "\u200ea", "\ue000", "\ud800", "\ufff9", "\x7f"]
)
def test_prohibited_characters_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"character"):
        saslprep(text)


@given(st.text(max_size=12))
def test_saslprep_is_idempotent(text: str) -> None:
    with contextlib.suppress(ValueError):
        assert saslprep(saslprep(text)) == saslprep(text)
