"""The content that the JSON carries."""

from __future__ import annotations

from typing import Any

import pytest

from mtaq.model.codec import decode_content
from mtaq.model.errors import BadMessage


@pytest.mark.parametrize(
    ("properties", "said"),
    [
        ({}, "no content"),
        ({"mime": ["a"]}, "mime: expected a string, not an array"),
        ({"mime": {"subject": "Hello"}}, "mtaq render"),
        ({"mime-base64": "a"}, "mime-base64"),
    ],
)
def test_what_has_no_content_says_why(properties: dict[str, Any], said: str) -> None:
    """A mail that is data is none yet, and whoever asks for its content learns where to see it."""
    with pytest.raises(BadMessage, match=said):
        decode_content(properties)


@pytest.mark.parametrize("text", ["YQ0K", "YQ\n0K"])
def test_lines_in_base64_are_nothing(text: str) -> None:
    """Programs write them, as in MIME."""
    assert decode_content({"mime-base64": text}) == b"a\r\n"
