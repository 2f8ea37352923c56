"""Describing the text, HTML and attachments of a message."""

from __future__ import annotations

import base64
import email
import hashlib
import json
from pathlib import Path
from typing import Any

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st
from jsonschema import Draft202012Validator

from mtaq.protocols.mime.describe import MAX_TEXT_LENGTH, parse_full
from mtaq.protocols.mime.entity import MAX_DEPTH, MAX_PARTS
from mtaq.protocols.mime.extract import extract_shared_fields, extracted
from tests.conformance.vectors import mime_samples
from tests.support.cost import assert_linear_time

MESSAGE = """From: ada@example.org
Content-Type: multipart/mixed; boundary="outer"

preamble
--outer
Content-Type: multipart/alternative; boundary=inner

--inner
Content-Type: text/plain; charset=iso-8859-1
Content-Transfer-Encoding: quoted-printable

gr=FCn
--inner
Content-Type: text/html; charset=utf-8

<p>grün</p>
--inner--
--outer
Content-Type: image/png; name="=?utf-8?q?gr=C3=BCn.png?="
Content-Disposition: inline
Content-ID: <logo@x>
Content-Transfer-Encoding: base64

AAEC
--outer
Content-Type: text/plain; charset=utf-8
Content-Disposition: attachment;
 filename*0*=utf-8''gr%C3%BC;
 filename*1=n.txt

attached
--outer
Content-Type: message/rfc822

Subject: inner
Content-Type: text/html

<p>not ours</p>
--outer
Content-Type: text/plain

footer
--outer--
epilogue
""".replace("\n", "\r\n").encode()


def digest(raw: bytes) -> str:
    return hashlib.sha256(raw).hexdigest()


def test_decodes_bodies_and_lists_attachments_in_order() -> None:
    inner = b"Subject: inner\r\nContent-Type: text/html\r\n\r\n<p>not ours</p>"
    assert parse_full(MESSAGE) == {
        "text": "grün\nfooter",
        "html": "<p>grün</p>",
        "attachments": [
            {"filename": "grün.png", "type": "image/png", "size": 3, "sha256": digest(b"\0\1\2"),
             "disposition": "inline", "cid": "logo@x"},
            {"filename": "grün.txt", "type": "text/plain", "size": 8, "sha256": digest(b"attached"),
             "disposition": "attachment"},
            {"type": "message/rfc822", "size": len(inner), "sha256": digest(inner)},
        ],
    }  # fmt: skip


def test_message_body_is_extracted_to_json_only_with_full_parsing() -> None:
    shared = extract_shared_fields(MESSAGE, "")
    assert extract_shared_fields(MESSAGE, "", full=True) == shared | parse_full(MESSAGE)
    assert extracted(MESSAGE, "", "a@b.test", full=True) == shared | parse_full(MESSAGE) | {
        "recipient": {"local": "a", "domain": "b.test"}
    }


def test_output_matches_published_inbox_schema() -> None:
    schema = json.loads((Path(__file__).parents[4] / "docs" / "schema" / "inbox.json").read_text(encoding="utf-8"))
    validator = Draft202012Validator(schema["properties"]["extracted"])
    assert not list(validator.iter_errors(extracted(MESSAGE, "", "a@b.test", full=True)))


@pytest.mark.parametrize(
    ("content", "described"),
    [
        (b"", {"text": None}),
        (b"Subject: x\r\n\r\nplain", {"text": "plain"}),
        (b"Content-Type: text/html\r\n\r\n<p>", {"html": "<p>"}),
        (b"Content-Type: TEXT/Plain; charset=UTF-16\r\n\r\n" + "a€".encode("utf-16"), {"text": "a€"}),
        (b"Content-Type: text/plain; charset=utf-7\r\n\r\n+AOQ-", {"text": "ä"}),
        (b"Content-Type: text/plain; charset=nonsense\r\n\r\n\xe4\x00", {"text": "ä\x00"}),
        (b"Content-Type: text/plain; charset=us-ascii\r\n\r\n\xe4", {"text": "ä"}),
        (b"Content-Type: text/plain\r\nContent-Transfer-Encoding: base64\r\n\r\n!!YWI=!!YWI=", {"text": "abab"}),
        (b"Content-Type: text/plain\r\nContent-Transfer-Encoding: base64\r\n\r\nYWJjYQ", {"text": "abca"}),
        (b"Content-Type: text/plain\r\nContent-Transfer-Encoding: nonsense\r\n\r\nx", {"text": "x"}),
        (b"Content-Type: multipart/mixed\r\n\r\nno boundary", {"text": None}),
        (b"Content-Type: multipart/mixed; boundary=b\r\n\r\nno parts", {"text": None}),
        (b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n\r\nno end", {"text": "no end"}),
        (b"Content-Type: nonsense\r\n\r\ntext", {"text": "text"}),
        (b"Content-Type: text/plain; name=a.txt\r\n\r\ntext", {"text": None}),
    ],
)
def test_malformed_mime_is_extracted_to_json_on_a_best_effort_basis(content: bytes, described: dict[str, Any]) -> None:
    found = parse_full(content)
    for name, value in described.items():
        assert found.get(name) == value
    assert ("truncated" in found) is False


@pytest.mark.parametrize("word", ["form-data", "Attachment ; x=y", "inline"])
def test_unknown_disposition_counts_as_attachment(word: str) -> None:
    """See RFC 2183 §2.8."""
    content = f"Content-Type: image/png\r\nContent-Disposition: {word}\r\n\r\nx".encode()
    assert parse_full(content)["attachments"][0]["disposition"] == ("inline" if word == "inline" else "attachment")


def test_long_text_is_truncated_and_flagged() -> None:
    found = parse_full(b"Content-Type: text/plain\r\n\r\n" + b"x" * (MAX_TEXT_LENGTH + 1))
    assert (len(found["text"]), found["truncated"]) == (MAX_TEXT_LENGTH, True)


def test_parts_beyond_limit_are_omitted_and_flagged() -> None:
    part = b"--b\r\nContent-Type: image/png\r\n\r\nx\r\n"
    found = parse_full(b"Content-Type: multipart/mixed; boundary=b\r\n\r\n" + part * (MAX_PARTS + 5) + b"--b--")
    assert len(found["attachments"]) == MAX_PARTS - 1
    assert found["truncated"] is True


@pytest.mark.parametrize("levels", [MAX_DEPTH + 2, 5_000])
def test_parts_nested_too_deeply_are_omitted_and_flagged(levels: int) -> None:
    content = b"".join(
        b"Content-Type: multipart/mixed; boundary=b%d\r\n\r\n--b%d\r\n" % (number, number) for number in range(levels)
    )
    assert parse_full(content + b"\r\ntext") == {"attachments": [], "truncated": True}


@pytest.mark.parametrize("piece", [b";", b"; a", b'; a="', b"; a*0=b", b'; a="\\', b"; a ="])
def test_long_parameter_list_is_parsed_in_linear_time(piece: bytes) -> None:
    def make_message(size: int) -> bytes:
        value = piece * (size // len(piece))
        return b"Content-Type: text/plain%b\r\nContent-Disposition: inline%b\r\n\r\nx" % (value, value)

    assert_linear_time(parse_full, make_message, 100_000)


@given(st.binary(max_size=400))
def test_arbitrary_message_yields_json_serializable_description(content: bytes) -> None:
    orjson.dumps(parse_full(content))
    orjson.dumps(parse_full(b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n" + content + b"\r\n--b--"))


@given(st.binary(max_size=100), st.sampled_from(["utf-8", "utf-7", "utf-16", "hz", "gb18030", "iso2022_jp", "x"]))
def test_arbitrary_text_in_any_charset_is_json_serializable(body: bytes, charset: str) -> None:
    head = f"Content-Type: text/plain; charset={charset}\r\nContent-Transfer-Encoding: base64\r\n\r\n".encode()
    orjson.dumps(parse_full(head + base64.b64encode(body)))


def test_named_attachments_of_third_party_messages_are_found() -> None:
    """The reference is Python's ``email`` package, so only well-formed messages are compared."""
    compared = 0
    for case, content in mime_samples():
        if "defects" not in case and "flags" not in case:
            names = {name for part in email.message_from_bytes(content).walk() if (name := part.get_filename())}
            assert len(parse_full(content)["attachments"]) >= len(names), case["id"]
            compared += bool(names)
    assert compared > 10
