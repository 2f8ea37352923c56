"""Encoding message content as inbox JSON."""

from __future__ import annotations

import json
from collections.abc import Iterator
from types import SimpleNamespace

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.address import Address
from mtaq.model.codec import decode_content
from mtaq.receive import message as module
from mtaq.receive.message import InboxRecipient, encode_inbox

pytestmark = pytest.mark.compiled

PIECE = module._CHUNK_BYTES
SHARED = {"envelope": "ada@example.org", "size": 1}


def recipients(count: int = 1) -> list[InboxRecipient]:
    return [InboxRecipient(f"relay-1.0.{number}", Address(f"r{number}", "example.com")) for number in range(count)]


def encoded(content: bytes, count: int = 1) -> Iterator[tuple[InboxRecipient, bytes]]:
    return encode_inbox(SHARED, recipients(count), content)


def round_trip(content: bytes) -> tuple[str, bytes]:
    ((_, body),) = encoded(content)
    properties = json.loads(body)
    (name,) = {"mime", "mime-base64"} & set(properties)
    return name, decode_content(properties)


@pytest.mark.parametrize("offset", range(-4, 5))
@pytest.mark.parametrize("character", ["é", "€", "😀", '"', "\\", "\n", "\x00"])
def test_multibyte_character_at_chunk_boundary_is_preserved(character: str, offset: int) -> None:
    content = b"x" * (PIECE + offset) + character.encode() + b"y" * 10
    assert round_trip(content) == ("mime", content)


@pytest.mark.parametrize(
    "content",
    [
        b"x" * PIECE + b"\xff",
        b"\xff" + b"x" * PIECE,
        b"x" * PIECE + "€".encode()[:2],
        b"x" * (PIECE - 1) + "€".encode()[:2],
        b"x" * (PIECE - 1) + b"\xc3" + b"x" * 5,
        b"x" * (PIECE - 2) + b"\xed\xa0\x80",
    ],
    ids=["at the end", "at the start", "cut off", "cut off across pieces", "broken across pieces", "surrogate"],
)
def test_long_non_utf8_content_is_encoded_as_base64(content: bytes) -> None:
    assert round_trip(content) == ("mime-base64", content)


@given(st.binary(max_size=64), st.integers(min_value=1, max_value=9))
def test_json_is_independent_of_chunk_size(content: bytes, piece_bytes: int) -> None:
    whole = list(encoded(content, 2))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "_CHUNK_BYTES", piece_bytes)
        assert list(encoded(content, 2)) == whole


def test_every_recipient_gets_the_content() -> None:
    content = b"Subject: x\r\n\r\nbody\r\n"
    bodies = [json.loads(body) for _, body in encoded(content, 3)]
    assert [body["recipient"] for body in bodies] == ["r0@example.com", "r1@example.com", "r2@example.com"]
    assert all(decode_content(body) == content for body in bodies)


EXTRACTED = {"to": [], "headers": {"x": "y"}, "recipient": {"local": "someone", "domain": "else"}}


@pytest.mark.parametrize(
    ("given_one", "found"),
    [
        (EXTRACTED, {"to": [], "headers": {"x": "y"}, "recipient": {"local": "r1", "domain": "example.com"}}),
        ({}, {"recipient": {"local": "r1", "domain": "example.com"}}),
        ("a hook's text", "a hook's text"),
        (["a hook's list"], ["a hook's list"]),
    ],
    ids=["usual", "empty", "text", "list"],
)
def test_extracted_recipient_is_set_per_recipient(given_one: object, found: object) -> None:
    shared = SHARED | {"extracted": given_one}
    bodies = [json.loads(body) for _, body in encode_inbox(shared, recipients(2), b"x")]
    assert [body["recipient"] for body in bodies] == ["r0@example.com", "r1@example.com"]
    assert bodies[1]["extracted"] == found
    assert all(body.keys() == bodies[0].keys() for body in bodies)


def test_inbox_json_omits_empty_extracted_property() -> None:
    for shared in (SHARED, SHARED | {"extracted": None}):
        ((_, body),) = encode_inbox(shared, recipients(), b"x")
        assert "extracted" not in json.loads(body)


def test_per_recipient_json_property_overrides_message_wide_one() -> None:
    ours = recipients(2)
    ours[0] = ours[0]._replace(properties={"dsn": {"notify": "NEVER"}})
    shared = SHARED | {"dsn": {"ret": "FULL"}}
    bodies = [body for _, body in encode_inbox(shared, ours, b"x")]
    assert [json.loads(body)["dsn"] for body in bodies] == [{"notify": "NEVER"}, {"ret": "FULL"}]
    assert all(body.count(b'"dsn"') == 1 for body in bodies)


@pytest.mark.plain
def test_large_extracted_property_is_serialized_once(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []

    def noted(value: object, *arguments: object) -> bytes:
        text = orjson.dumps(value, *arguments)
        sizes.append(len(text))
        return text

    monkeypatch.setattr("mtaq.receive.message.orjson", SimpleNamespace(dumps=noted))
    shared = SHARED | {"extracted": {"text": "x" * 10_000}}
    assert len(list(encode_inbox(shared, recipients(50), b"x"))) == 50
    assert len([size for size in sizes if size > 10_000]) == 1
