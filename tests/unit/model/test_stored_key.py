from __future__ import annotations

import pytest

from mtaq.model.stored_key import StoredKey, new_object_name, parse_key


def test_a_key_says_what_is_behind_it():
    """What was written into a message is read from it."""
    key = StoredKey(new_object_name("0123abcd"), copies=3, header_bytes=400, size_bytes=10**9, sha256="ab" * 32)
    assert parse_key(str(key)) == key


def test_a_script_chooses_its_own_names():
    """Nothing is known of what somebody else has put there."""
    assert parse_key("letters/spring 2027.eml") == StoredKey("letters/spring 2027.eml")


@pytest.mark.parametrize(
    "name", ["", "../secret", "a/../../b", "/etc/passwd", ".hidden", "a//b", "a\\b", "a\nb", "a/.b"]
)
def test_a_key_leads_nowhere_else(name: str):
    """A message must not have any file of the host sent as its content."""
    with pytest.raises(ValueError, match="expected"):
        parse_key(name)
