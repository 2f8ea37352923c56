"""The `extracted` property."""

from __future__ import annotations

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.protocols.mime import addresses as address_fields
from mtaq.protocols.mime.addresses import extract_addresses
from mtaq.protocols.mime.extract import extract_shared_fields, extracted
from tests.support.cost import assert_linear_time

MESSAGE = """Received: one
Received: two
From: "Doe, Jane" <jane@example.test> (work)
To: Team: a@x.test, "B" <b@x.test>;, =?utf-8?Q?J=C3=B6rg?= <j@x.test>
To: again@x.test
Cc: c@x.test
Subject: =?utf-8?B?R3LDvMOfZQ==?=
 all
Date: Sat, 21 Nov 2026 09:00:00 +0000
Message-ID: <1@example.test>
X-8: grün

Subject: not this
""".replace("\n", "\r\n").encode()


def test_extracts_all_documented_properties() -> None:
    result = extracted(MESSAGE, "bounce@example.test", "j@x.test")
    assert result["from"] == "jane@example.test"
    assert result["to"] == ["a@x.test", "b@x.test", "j@x.test", "again@x.test"]
    assert result["cc"] == ["c@x.test"]
    assert result["subject"] == "Grüße all"
    assert result["date"] == "Sat, 21 Nov 2026 09:00:00 +0000"
    assert result["message-id"] == "<1@example.test>"
    assert result["headers"]["received"] == ["one", "two"]
    assert result["headers"]["x-8"] == "grün"
    assert result["headers"]["subject"] == "=?utf-8?B?R3LDvMOfZQ==?= all"
    assert result["envelope"] == {"local": "bounce", "domain": "example.test"}
    assert result["recipient"] == {"local": "j", "domain": "x.test"}


def test_extracted_fields_are_the_same_for_all_recipients_except_recipient_field() -> None:
    shared = extract_shared_fields(MESSAGE, "bounce@example.test")
    whole = extracted(MESSAGE, "bounce@example.test", "j@x.test")
    assert "recipient" not in shared
    assert whole == shared | {"recipient": {"local": "j", "domain": "x.test"}}


def test_message_without_headers_yields_empty_values() -> None:
    assert extracted(b"\r\nbody", "", "postmaster") == {
        "to": [],
        "cc": [],
        "headers": {},
        "envelope": {"local": "", "domain": ""},
        "recipient": {"local": "postmaster", "domain": ""},
    }


@pytest.mark.parametrize(
    ("value", "addresses"),
    [
        ("a@b.test", ["a@b.test"]),
        ("a@b.test (comment (nested) , x@y), c@d.test", ["a@b.test", "c@d.test"]),
        ('"a, b" <a@b.test>; c@d.test', ["a@b.test", "c@d.test"]),
        ('"quoted local"@b.test', ['"quoted local"@b.test']),
        ("undisclosed-recipients:;", []),
        ("Name <a@[IPv6:::1]>, b@[127.0.0.1]", ["a@[IPv6:::1]", "b@[127.0.0.1]"]),
        ("b@[IPv6:::1]", ["b@[IPv6:::1]"]),
        ("jörg@bücher.test", ["jörg@bücher.test"]),
        ('"unclosed <a@b.test>', ['"unclosed <a@b.test>']),
        ("(unclosed <a@b.test>", []),
        ("<<a@b.test>", ["a@b.test"]),
        ("no address", []),
        ("", []),
    ],
)
def test_addresses_are_extracted_without_names_comments_or_groups(value: str, addresses: list[str]) -> None:
    assert extract_addresses(value) == addresses


@given(st.text(alphabet='ab.@<>"\\\\(),;: \t[]ü', max_size=20))
def test_single_address_fast_path_matches_full_parser(value: str) -> None:
    assert extract_addresses(value) == address_fields._extract_address_list(value)


@pytest.mark.parametrize("value", ["a@b.test", "<a@b.test>", "Ann B. <a@b.test>", '"B, Ann" <a@b.test>'])
def test_common_address_forms_use_fast_path(value: str) -> None:
    assert address_fields._match_single_address(value)
    assert extract_addresses(value) == ["a@b.test"]


@given(st.binary(max_size=300))
def test_arbitrary_content_is_json_serializable(content: bytes) -> None:
    orjson.dumps(extracted(content, "", "a@b.test"))


@pytest.mark.parametrize("piece", ['"', '\\"', "<", "[", "(", "a@b,", ":", "a", '"\\', " "])
def test_pathological_addresses_are_parsed_in_linear_time(piece: str) -> None:
    assert_linear_time(
        lambda content: extracted(content, "", "a@b.test"),
        lambda size: b"From: %b\r\n\r\n" % (piece.encode() * (size // len(piece))),
        64_000,
    )
