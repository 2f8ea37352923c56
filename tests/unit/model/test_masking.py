"""Credentials are masked even in malformed input."""

from __future__ import annotations

from typing import Any

import pytest

from mtaq.model.masking import mask_invalid_json, mask_properties, unmask_properties


@pytest.mark.parametrize(
    "properties",
    [
        {"smarthost": {"hostname": "relay", "password": 4711}},
        {"smarthost": {"hostname": "relay", "Passwd": "4711"}},
        {"smarthost": "{hostname:relay,password:4711}"},
        {"smarthost": "smtp://shop:4711@relay"},
        {"dkim": [{"domain": "example.com", "key": "4711"}]},
    ],
)
def test_masked_credentials_can_be_restored_only_from_original_message(properties: dict[str, Any]) -> None:
    masked = mask_properties(properties)
    assert "4711" not in str(masked)
    assert unmask_properties(masked, properties) == properties
    with pytest.raises(ValueError, match=next(iter(properties))):
        unmask_properties(masked, {})


@pytest.mark.parametrize("text", [r'{"password": "a\" 4711",}', '{"password":"4711', "{'password': 'a 4711'}"])
def test_invalid_json_is_masked(text: str) -> None:
    """Dead letters are often truncated or not quite JSON."""
    assert "4711" not in mask_invalid_json(text)
