"""Keys of objects in the message store."""

from __future__ import annotations

import pytest

from mtaq.model.stored_key import StoredKey, new_object_name, parse_key


@pytest.mark.parametrize("checksum", ["ab" * 32, "xxh3-" + "ab" * 16])
def test_message_store_key_round_trips(checksum: str):
    key = StoredKey(new_object_name("0123abcd"), copies=3, header_bytes=400, size_bytes=10**9, checksum=checksum)
    assert parse_key(str(key)) == key


def test_custom_object_name_is_a_valid_message_store_key():
    assert parse_key("letters/spring 2027.eml") == StoredKey("letters/spring 2027.eml")


@pytest.mark.parametrize(
    "name", ["", "../secret", "a/../../b", "/etc/passwd", ".hidden", "a//b", "a\\b", "a\nb", "a/.b"]
)
def test_message_store_key_with_path_traversal_is_rejected(name: str):
    with pytest.raises(ValueError, match="expected"):
        parse_key(name)
