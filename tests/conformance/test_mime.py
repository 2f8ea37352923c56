"""Unusual messages from other projects' test suites.

A message with a bare CR or NUL may be rejected, but no message is ever modified.
"""

from __future__ import annotations

import hashlib
import re
from typing import Any

import orjson
import pytest

from mtaq.model.address import Address
from mtaq.model.codec import decode_content
from mtaq.protocols.mime.describe import parse_full
from mtaq.protocols.mime.entity import iter_child_spans, parse_entity
from mtaq.protocols.mime.extract import extracted
from mtaq.protocols.reports import may_be_report, parse_report
from mtaq.protocols.reports.fields import parse_groups
from mtaq.receive.message import InboxRecipient, encode_inbox
from tests.conformance.vectors import SUITES, departs, home, params
from tests.support.dialog import DEFAULT_OPTIONS, SessionTransport

CASES = [(suite, *param.values) for suite in SUITES if suite.startswith("mime/") for param in params(suite)]
each_case = pytest.mark.parametrize(("suite", "case"), CASES, ids=[case["id"] for _, case in CASES])

Json = dict[str, Any]


def on_the_wire(suite: str, case: Json) -> bytes:
    """Return the file as sent over SMTP: LF becomes CRLF, and a bare CR is kept."""
    return re.sub(rb"\r?\n", b"\r\n", (home(suite) / case["file"]).read_bytes())


def dot_stuffed(content: bytes) -> bytes:
    return re.sub(rb"(?m)^\.", b"..", content) + (b"" if content.endswith(b"\r\n") or not content else b"\r\n")


@pytest.mark.slow
@each_case
@pytest.mark.parametrize("block_bytes", [0, 7])
async def test_unusual_mime_message_survives_smtp_and_json_encoding_unchanged_or_is_rejected(
    suite: str, case: Json, block_bytes: int
) -> None:
    sent = on_the_wire(suite, case)
    transport = SessionTransport(DEFAULT_OPTIONS, block_bytes=block_bytes)
    await transport.send(b"EHLO a.test\r\nMAIL FROM:<a@b.test> BODY=8BITMIME\r\nRCPT TO:<x@local.example>\r\nDATA\r\n")
    await transport.send(dot_stuffed(sent) + b".\r\n")
    reply = [await transport.read_reply() or [""] for _ in range(6)][-1][0]
    if not reply.startswith("250"):
        assert re.match(r"550 5\.6\.(0|11) ", reply)
        assert re.search(rb"\r(?!\n)|\0", sent)
        assert not transport.messages
        return
    (content,) = transport.messages
    received = b"Received: from a.test by mx.test; x\r\n"
    recipient = InboxRecipient("t.1", Address("x", "local.example"))
    ((_, body),) = encode_inbox({"envelope": "a@b.test"}, [recipient], received + content)
    out = decode_content(orjson.loads(body)).removeprefix(received)
    without_last_line_end = sent if sent.endswith(b"\r\n") or not sent else sent + b"\r\n"
    assert out == without_last_line_end
    digests = {hashlib.sha256(raw).hexdigest() for raw in (out, out.removesuffix(b"\r\n"))}
    assert case["wire_sha256"] in digests


@each_case
def test_mime_parser_finds_same_content_type_and_part_count_as_cpython(suite: str, case: Json) -> None:
    content = on_the_wire(suite, case)
    found = parse_entity(content, 0, len(content)).media_type, number_of_parts(content, 0, len(content))
    wanted = case["content_type"], case["parts"]
    assert (found == wanted) is not departs(suite, case["id"]), f"{found} for {wanted}"


def number_of_parts(content: bytes, start: int, end: int, default: str = "text/plain") -> int:
    """Count a part and its descendants as CPython does, including attached messages and header blocks."""
    entity = parse_entity(content, start, end)
    media_type = entity.media_type if entity.values(b"content-type") else default
    if media_type in ("message/delivery-status", "message/global-delivery-status"):
        return 1 + len(parse_groups(content[entity.body_start : entity.end]))
    inner = list(iter_child_spans(content, entity)) if media_type.startswith("multipart/") else []
    if media_type.startswith("message/"):
        inner = [(entity.body_start, entity.end)]
    of_inner = "message/rfc822" if media_type == "multipart/digest" else "text/plain"
    return 1 + sum(number_of_parts(content, *place, of_inner) for place in inner)


@pytest.mark.slow
@each_case
def test_whole_and_truncated_mime_messages_are_parsed_without_error(suite: str, case: Json) -> None:
    content = on_the_wire(suite, case)
    for raw in [content, *(content[: len(content) * part // 7] for part in range(7))]:
        orjson.dumps([extracted(raw, "", "x@local.example"), parse_full(raw)])
        may_be_report(raw, "")
        found = parse_report(raw, envelope="")
        orjson.dumps(found and found.to_json())
