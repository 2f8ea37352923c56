"""Header edits requested by the `headers` property."""

from __future__ import annotations

import contextlib
import email
import email.policy
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.model.errors import BadMessage
from mtaq.protocols.mime.edit import MAX_LINE_BYTES, edit_headers
from mtaq.protocols.mime.headers import header_end, iter_fields
from tests.support.cost import assert_linear_time

CONTENT = b"A: 1\r\nB:  2  \r\n\tfolded\r\nnot a field\r\nA: 3\r\nC : \xe4\r\n\r\nbody\x00\n.\r\nA: 4\r\n"


@pytest.mark.parametrize(
    ("edits", "section"),
    [
        ({}, b"A: 1\r\nB:  2  \r\n\tfolded\r\nnot a field\r\nA: 3\r\nC : \xe4\r\n"),
        ({"remove": "a"}, b"B:  2  \r\n\tfolded\r\nnot a field\r\nC : \xe4\r\n"),
        ({"remove": ["B", "c", "D"]}, b"A: 1\r\nnot a field\r\nA: 3\r\n"),
        ({"replace": {"a": "x"}}, b"a: x\r\nB:  2  \r\n\tfolded\r\nnot a field\r\nC : \xe4\r\n"),
        ({"replace": {"D": "x"}}, b"A: 1\r\nB:  2  \r\n\tfolded\r\nnot a field\r\nA: 3\r\nC : \xe4\r\nD: x\r\n"),
        ({"update": {"A": "x", "D": "x"}}, b"A: x\r\nB:  2  \r\n\tfolded\r\nnot a field\r\nC : \xe4\r\n"),
        (
            {"prepend": {"P": ["1", "2"], "Q": "3"}, "remove": ["A", "B", "C"]},
            b"P: 1\r\nP: 2\r\nQ: 3\r\nnot a field\r\n",
        ),
        ({"append": {"P": "1"}, "add": {"P": "2"}, "remove": ["A", "B", "C"]}, b"not a field\r\nP: 1\r\nP: 2\r\n"),
        ({"prepend": {"A": "top"}, "remove": ["A", "B", "C"]}, b"A: top\r\nnot a field\r\n"),
        ({"remove": None, "append": None}, b"A: 1\r\nB:  2  \r\n\tfolded\r\nnot a field\r\nA: 3\r\nC : \xe4\r\n"),
        ({"append": {"E": ""}, "remove": ["A", "B", "C"]}, b"not a field\r\nE:\r\n"),
    ],
)
def test_each_header_edit_changes_only_the_named_headers(edits: dict[str, Any], section: bytes) -> None:
    assert edit_headers(CONTENT, edits) == section + CONTENT[header_end(CONTENT) :]


@pytest.mark.parametrize(
    ("content", "edited"),
    [
        (b"", b"X: y\r\n"),
        (b"\r\nbody", b"X: y\r\n\r\nbody"),
        (b"A: 1", b"A: 1\r\nX: y\r\n"),
        (b"A: 1\r\n", b"A: 1\r\nX: y\r\n"),
    ],
)
def test_append_works_on_message_without_headers_or_body(content: bytes, edited: bytes) -> None:
    assert edit_headers(content, {"append": {"X": "y"}}) == edited


@pytest.mark.parametrize(
    ("edits", "named"),
    [
        ({"append": {"X": "a\r\nBcc: b@c"}}, r"headers\.append\.X"),
        ({"append": {"X": "a\n b"}}, r"headers\.append\.X"),
        ({"append": {"X": ["fine", "a\rb"]}}, r"headers\.append\.X"),
        ({"replace": {"X": "a\x00"}}, r"headers\.replace\.X"),
        ({"update": {"X": 5}}, r"headers\.update\.X"),
        ({"update": {"X": ["a"]}}, r"headers\.update\.X"),
        ({"prepend": {"X": {"a": "b"}}}, r"headers\.prepend\.X"),
        ({"prepend": {"X: y\r\nZ": "a"}}, r"headers\.prepend"),
        ({"prepend": {"": "a"}}, r"headers\.prepend"),
        ({"prepend": {"Ü": "a"}}, r"headers\.prepend"),
        ({"prepend": {"a b": "a"}}, r"headers\.prepend"),
        ({"prepend": {"x" * 77: "a"}}, r"headers\.prepend"),
        ({"prepend": ["a"]}, r"headers\.prepend"),
        ({"remove": 5}, r"headers\.remove"),
        ({"remove": ["a", None]}, r"headers\.remove"),
        ({"remove": "a:"}, r"headers\.remove"),
        ({"rename": {"a": "b"}}, r"headers\.rename"),
        ({"append": {"X": "x" * 999}}, r"headers\.append\.X"),
        ({"append": {"X": "\ud800"}}, r"headers\.append\.X"),
        ({"append": {"From": "jörg@example.test"}}, r"headers\.append\.From"),
        ({"append": {"From": "<a@bücher.test>"}}, r"headers\.append\.From"),
    ],
)
def test_invalid_edit_is_rejected_with_property_name(edits: dict[str, Any], named: str) -> None:
    with pytest.raises(BadMessage, match=named):
        edit_headers(CONTENT, edits)


def test_long_values_are_folded() -> None:
    value = "word " * 400 + "x" * 980
    edited = edit_headers(b"\r\n", {"append": {"X-Long": value}})
    assert all(len(line) <= MAX_LINE_BYTES for line in edited.split(b"\r\n"))
    [field] = iter_fields(edited)
    assert field.value == value.encode()


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("Subject", "Grüße an alle: ☃☃ und mehr"),
        ("Subject", "ä" * 500),
        ("X-Any", "grün, (blau)"),
    ],
)
def test_non_ascii_text_becomes_encoded_words(name: str, value: str) -> None:
    edited = edit_headers(b"\r\n", {"append": {name: value}})
    assert edited.isascii()
    assert email.message_from_bytes(edited, policy=email.policy.default)[name] == value


@pytest.mark.parametrize(
    ("value", "addresses"),
    [
        ('"Jörg, Müller" <j@x.test>, Ü <u@x.test>', [("Jörg, Müller", "j@x.test"), ("Ü", "u@x.test")]),
        ("Jörg Müller <j@x.test>", [("Jörg Müller", "j@x.test")]),
        ("Jörg<j@x.test>,plain@x.test", [("Jörg", "j@x.test"), ("", "plain@x.test")]),
        ('"Quoted \\" ä" <q@x.test>', [('Quoted " ä', "q@x.test")]),
    ],
)
def test_only_display_names_are_encoded_in_address_headers(value: str, addresses: list[tuple[str, str]]) -> None:
    edited = edit_headers(b"\r\n", {"replace": {"Reply-To": value}})
    assert edited.isascii()
    header = email.message_from_bytes(edited, policy=email.policy.default)["Reply-To"]
    assert [(address.display_name, address.addr_spec) for address in header.addresses] == addresses


def test_smtputf8_message_keeps_raw_utf8_headers() -> None:
    """See RFC 6532."""
    edited = edit_headers(b"\r\n", {"append": {"From": "Jörg <jörg@bücher.test>"}}, smtputf8=True)
    assert edited == "From: Jörg <jörg@bücher.test>\r\n\r\n".encode()


@given(
    st.text(max_size=8),
    st.text(max_size=60),
    st.sampled_from(["append", "prepend", "replace"]),
    st.booleans(),
)
def test_edit_cannot_inject_additional_headers(name: str, value: str, operation: str, smtputf8: bool) -> None:
    try:
        edited = edit_headers(CONTENT, {operation: {"X" + name: value}}, smtputf8=smtputf8)
    except BadMessage:
        return
    assert edited.endswith(CONTENT[header_end(CONTENT) :])
    assert len(list(iter_fields(edited))) == len(list(iter_fields(CONTENT))) + 1
    assert edited.count(b"\r\n\r\n") == CONTENT.count(b"\r\n\r\n")


@given(st.binary(max_size=200))
def test_no_op_edit_leaves_content_unchanged(content: bytes) -> None:
    assert edit_headers(content, {}).removesuffix(b"\r\n") == content.removesuffix(b"\r\n") or b"\n\n" in content
    body = content[header_end(content) :]
    assert edit_headers(content, {"remove": "x-not-there"}).endswith(body)


@pytest.mark.slow
@pytest.mark.parametrize("piece", ["ä", "a", "a ä ", '"', "<", '\\"', " ", "=?"])
@pytest.mark.parametrize("name", ["Subject", "From"])
def test_long_values_are_edited_in_linear_time(name: str, piece: str) -> None:
    def append(value: str) -> None:
        with contextlib.suppress(BadMessage):
            edit_headers(b"\r\n", {"append": {name: value}})

    assert_linear_time(append, lambda size: piece * (size // len(piece)), 100_000)
