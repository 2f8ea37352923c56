"""Decoding message content from JSON."""

from __future__ import annotations

from typing import Any

import pytest

from mtaq.model.codec import decode_content
from mtaq.model.errors import BadMessage


@pytest.mark.parametrize(
    ("properties", "expected_text"),
    [
        ({}, "no content"),
        ({"mime": ["a"]}, "mime: expected a string, not an array"),
        ({"mime": {"subject": "Hello"}}, "mtaq render"),
        ({"mime-base64": "a"}, "mime-base64"),
    ],
)
def test_missing_or_invalid_content_raises_descriptive_error(properties: dict[str, Any], expected_text: str) -> None:
    with pytest.raises(BadMessage, match=expected_text):
        decode_content(properties)


@pytest.mark.parametrize("text", ["YQ0K", "YQ\n0K"])
def test_line_breaks_in_base64_are_ignored(text: str) -> None:
    assert decode_content({"mime-base64": text}) == b"a\r\n"
