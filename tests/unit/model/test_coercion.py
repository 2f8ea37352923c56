"""Coercion of unambiguous alternative forms of outbox properties."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from jsonschema import Draft202012Validator
from reference.schema import OUTBOX

from mtaq.model.codec import CONTENT_PROPERTIES, STORED_PROPERTIES
from mtaq.model.coercion import _COERCERS, coerce_properties
from mtaq.model.errors import BadMessage
from mtaq.model.outbox import decode_outbox, encode_result

MESSAGE = {"envelope": "ada@example.org", "recipient": "bob@example.com", "mime": "Subject: hello\r\n\r\n"}
SCHEMA = Draft202012Validator(
    json.loads((Path(__file__).parents[3] / "docs/schema/outbox.json").read_text(encoding="utf-8"))
)
GONE = "(absent)"

SPELLINGS: list[tuple[str, Any, Any]] = [
    ("maxattempts", "5", 5),
    ("maxattempts", 5.0, 5),
    ("maxattempts", "", GONE),
    ("priority", " 1 ", 1),
    ("retries", ["60", 600.0], [60, 600]),
    ("retries", "60, 600", [60, 600]),
    ("retries", 60, [60]),
    ("retries", [], GONE),
    ("keepmime", 1, True),
    ("keepmime", "True", True),
    ("smtputf8", 0, False),
    ("requiretls", "false", False),
    ("headers", [], GONE),
    ("headers", {"prepend": []}, GONE),
    ("headers", {"prepend": {"X-A": 4711, "X-B": None}}, {"prepend": {"X-A": "4711"}}),
    ("headers", {"append": {"X-C": [1.5, True]}}, {"append": {"X-C": ["1.5", "true"]}}),
    ("headers", {"replace": {"X-A": ["b"]}}, {"replace": {"X-A": "b"}}),
    ("queues", [], GONE),
    ("queues", {"success": False, "failure": "mine"}, {"success": None, "failure": "mine"}),
    ("dsn", [], GONE),
    ("dsn", {"notify": ["FAILURE", "DELAY"], "envid": 17}, {"notify": "FAILURE,DELAY", "envid": "17"}),
    ("dsn", {"orcpt": "bob@example.com"}, {"orcpt": "rfc822;bob@example.com"}),
    ("dsn", {"orcpt": "Bob <jörg@example.com>"}, {"orcpt": "utf-8;jörg@example.com"}),
    ("smarthost", {"name": "relay.test", "port": "25"}, {"hostname": "relay.test", "port": 25}),
    ("smarthost", "relay.test:587", {"hostname": "relay.test", "port": 587}),
    ("smarthost", [], GONE),
    ("recipient", "Bob Beer <bob@example.com>", "bob@example.com"),
    ("recipient", '"Beer, Bob <x>" <bob@example.com>', "bob@example.com"),
    ("recipient", " bob@example.com\n", "bob@example.com"),
    ("recipient", ["bob@example.com"], "bob@example.com"),
    ("envelope", "<>", ""),
    ("envelope", "<ada@example.org>", "ada@example.org"),
    ("ips", "192.0.2.1; 192.0.2.2", ["192.0.2.1", "192.0.2.2"]),
    ("ips", {"1": "192.0.2.1"}, ["192.0.2.1"]),
    ("tags", "spring", ["spring"]),
    ("tags", [17, "b", {}], ["17", "b"]),
    ("nextattempt", 1767225600, {"time": "2026-01-01 00:00:00"}),
    ("nextattempt", [], GONE),
    ("delayed", "1767225600", "2026-01-01 00:00:00"),
    ("maxdelivertime", 1767225600000, "2026-01-01 00:00:00"),
    ("maxdelivertime", "1712010110000", "2024-04-01 22:21:50"),
    ("maxdelivertime", "0000-00-00 00:00:00", GONE),
    ("security", "Required", "required"),
    ("connection", [], GONE),
    ("results", {}, GONE),
    ("idempotency-key", 4711, "4711"),
    ("dkim", {"domain": "a.test", "selector": "s", "key": "k", "headers": "subject:to", "expire": "86400"},
     {"domain": "a.test", "selector": "s", "key": "k", "headers": ["subject", "to"], "expire": 86400}),
]  # fmt: skip


@pytest.mark.parametrize(
    ("name", "raw_value", "published"), SPELLINGS, ids=lambda value: json.dumps(value, default=str)
)
def test_alternative_forms_are_coerced_to_schema_form(name: str, raw_value: Any, published: Any) -> None:
    properties = decode_outbox(json.dumps(MESSAGE | {name: raw_value}).encode()).properties
    assert properties.get(name, GONE) == published
    assert list(SCHEMA.iter_errors({**properties, "mime": "x"})) == []


@pytest.mark.parametrize(
    "changes",
    [
        {"recipient": ["a@example.com", "b@example.com"]}, {"maxattempts": 5.5}, {"keepmime": "maybe"}, {"delayed": 60},
        {"maxdelivertime": 3600}, {"maxdelivertime": "01.05.2026"}, {"ips": 5}, {"queues": {"results": ""}},
        {"smarthost": {"port": 25}}, {"headers": {"prepend": {"X-A": {"b": "c"}}}}, {"security": "tls"},
        {"data": ["Bob"]}, {"inlinecss": "maybe"},
    ],
    ids=json.dumps,
)  # fmt: skip
def test_ambiguous_value_is_rejected_with_property_name(changes: dict[str, Any]) -> None:
    with pytest.raises(BadMessage, match=f"^{next(iter(changes))}"):
        decode_outbox(json.dumps(MESSAGE | changes).encode())


@pytest.mark.parametrize("text", ["a@example.com, Bob <bob@example.com>", "<a@example.com>, <bob@example.com>"])
def test_two_addresses_in_recipient_are_left_unchanged(text: str) -> None:
    """Delivery then reports an invalid recipient instead of silently dropping one."""
    assert decode_outbox(json.dumps(MESSAGE | {"recipient": text}).encode()).recipient == text


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_json_with_bom_or_utf16_is_accepted(encoding: str) -> None:
    body = json.dumps(MESSAGE | {"recipient": "jörg@example.com"}, ensure_ascii=False).encode(encoding)
    assert decode_outbox(body).recipient == "jörg@example.com"


def test_base64_with_line_breaks_is_accepted() -> None:
    message = {"recipient": "bob@example.com", "mime-base64": "SGVs\r\nbG8=\r\n"}
    assert decode_outbox(json.dumps(message).encode()).content == b"Hello"


def test_numeric_password_is_masked_in_result() -> None:
    smarthost = {"name": "relay.test", "username": "ada", "password": 123456}
    result = encode_result(decode_outbox(json.dumps(MESSAGE | {"smarthost": smarthost}).encode()), [], None)
    assert b"123456" not in result


def test_every_outbox_property_has_a_type_conversion_unless_exempt() -> None:
    newer_names = {"route", "list", "feedback"}  # released scripts may have their own, of any type
    exempt_names = {*CONTENT_PROPERTIES, *STORED_PROPERTIES, *newer_names, "mtaq:decision", "mtaq:notes", "mtaq:notice"}
    assert set(_COERCERS) == {row.name for row in OUTBOX} - exempt_names


JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False)
    | st.text(max_size=8)
    | st.just("2026-01-01"),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(["0", "time", "name", "x"]), inner),
    max_leaves=5,
)


@given(st.dictionaries(st.sampled_from([*_COERCERS, "own"]), JSON, max_size=4))
def test_arbitrary_properties_decode_or_raise_bad_message(properties: dict[str, Any]) -> None:
    try:
        message = decode_outbox(json.dumps(MESSAGE | properties).encode())
    except BadMessage:
        return
    assert message.properties.get("own") == properties.get("own")
    assert coerce_properties(message.properties).keys() <= message.properties.keys()
