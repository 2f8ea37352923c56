"""TNEF (`winmail.dat`) containers. They are generated here, because real samples contain other people's mail."""

from __future__ import annotations

import base64
import hashlib
import logging

import compressed_rtf
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tnefparse import TNEF
from tnefparse import properties as mapi
from tnefparse.mapi import IMESSAGE_SIG

from mtaq.protocols.mime.body import Body
from mtaq.protocols.mime.describe import parse_full
from mtaq.protocols.mime.tnef import MAX_ATTACHMENTS, MAX_RTF_BYTES, read_body, unpack

SIGNATURE = b"\x78\x9f\x3e\x22\x01\x00"


def number(value: int, size: int = 4) -> bytes:
    return value.to_bytes(size, "little")


def item(name: int, data: bytes, level: int = 2, kind: int = 6) -> bytes:
    """One object: level, name, type, length, data, checksum (MS-OXTNEF §2.1.3.1)."""
    head = number(level, 1) + number(name, 2) + number(kind, 2) + number(len(data))
    return head + data + number(sum(data) & 0xFFFF, 2)


def text_property(name: int, text: str) -> bytes:
    raw = text.encode("utf-16-le") + b"\0\0"
    return number(0x001F, 2) + number(name, 2) + number(1) + number(len(raw)) + raw + b"\0" * (-len(raw) % 4)


def data_property(name: int, raw: bytes) -> bytes:
    return number(0x0102, 2) + number(name, 2) + number(1) + number(len(raw)) + raw + b"\0" * (-len(raw) % 4)


def attachment(title: bytes, raw: bytes, *properties: bytes) -> bytes:
    found = item(TNEF.ATTATTACHRENDDATA, b"\0" * 14)
    found += item(TNEF.ATTATTACHTITLE, title + b"\0", kind=1) + item(TNEF.ATTATTACHDATA, raw)
    if properties:
        found += item(TNEF.ATTATTACHMENT, number(len(properties)) + b"".join(properties))
    return found


CODEPAGE = item(TNEF.ATTOEMCODEPAGE, number(1252) + number(0), level=1)
TWO = (
    SIGNATURE
    + CODEPAGE
    + attachment(b"gr\xfcn.txt", b"one\0\0")
    + attachment(
        b"LONGNA~1.PDF",
        b"two",
        text_property(mapi.MAPI_ATTACH_LONG_FILENAME, "long name €.pdf"),
        text_property(mapi.MAPI_ATTACH_MIME_TAG, "Application/PDF"),
    )
)


def test_tnef_attachments_are_unpacked_with_long_names_and_types() -> None:
    found, complete = unpack(TWO)
    assert complete
    assert [tuple(one) for one in found] == [
        ("grün.txt", "application/octet-stream", b"one\0\0"),
        ("long name €.pdf", "application/pdf", b"two"),
    ]


def test_tnef_attachments_are_listed_after_their_winmail_dat() -> None:
    message = (
        b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n\r\ntext\r\n--b\r\n"
        b"Content-Type: application/ms-tnef; name=winmail.dat\r\nContent-Transfer-Encoding: base64\r\n\r\n"
        + base64.encodebytes(TWO)
        + b"\r\n--b--\r\n"
    )
    container, first, second = parse_full(message)["attachments"]
    assert (container["filename"], container["type"], "container" in container) == (
        "winmail.dat", "application/ms-tnef", False,
    )  # fmt: skip
    assert first == {"filename": "grün.txt", "type": "application/octet-stream", "size": 5,
                     "sha256": hashlib.sha256(b"one\0\0").hexdigest(), "container": "winmail.dat"}  # fmt: skip
    assert second["container"] == "winmail.dat"


def embedded(inner: bytes) -> bytes:
    return attachment(b"message", b"", data_property(mapi.MAPI_ATTACH_DATA_OBJ, IMESSAGE_SIG + inner))


def test_messages_embedded_in_tnef_are_unpacked_up_to_depth_limit() -> None:
    found, complete = unpack(SIGNATURE + CODEPAGE + embedded(TWO))
    assert complete
    assert [one.name for one in found] == ["message", "grün.txt", "long name €.pdf"]
    inner = TWO
    for _ in range(6):
        inner = SIGNATURE + CODEPAGE + embedded(inner)
    found, complete = unpack(inner)
    assert not complete
    assert len(found) == 3


@pytest.mark.parametrize(
    "hostile",
    [
        item(TNEF.ATTATTACHMENT, number(0xFFFFFFFF)),
        item(TNEF.ATTATTACHMENT, number(1) + number(0x1002, 2) + number(0x3707, 2) + number(0xFFFFFFFF)),
        item(TNEF.ATTATTACHMENT, number(1) + number(0x001F, 2) + number(0x3707, 2) + number(0xFFFFFFFF)),
        item(TNEF.ATTATTACHMENT, number(1) + number(0x001F, 2) + number(0x3707, 2) + number(2**30) + b"\0" * 400_000),
        item(TNEF.ATTATTACHMENT, number(1000) + b"\0" * 100_000),
        item(TNEF.ATTATTACHMENT, b""),
        item(TNEF.ATTATTACHMENT, b"\xff" * 1000),
        item(TNEF.ATTATTACHTITLE, b"") * 100_000,
        b"\x02" + b"\xff" * 8,
        b"\x02\x05\x90\x06\x00" + number(0xFFFFFFFF) + b"\0" * 100,
    ],
    ids=["2^32 properties", "2^32 values", "2^32 strings", "zeros", "too short", "empty", "ones", "100,000 objects",
         "cut off", "length beyond the end"],
)  # fmt: skip
def test_forged_huge_counts_do_not_hang_tnef_parser(hostile: bytes) -> None:
    found, _ = unpack(SIGNATURE + CODEPAGE + attachment(b"a", b"one") + hostile)
    assert len(found) <= 1


def test_tnef_attachments_beyond_limit_are_omitted_and_flagged() -> None:
    found, complete = unpack(SIGNATURE + attachment(b"a", b"b") * (MAX_ATTACHMENTS + 1))
    assert len(found) <= MAX_ATTACHMENTS
    assert not complete


@given(st.binary(max_size=200), st.integers(0, len(TWO)))
def test_corrupt_tnef_winmail_dat_does_not_raise(raw: bytes, place: int) -> None:
    unpack(SIGNATURE + raw)
    unpack(TWO[:place] + raw + TWO[place:])
    unpack(TWO[:place])
    read_body(SIGNATURE + item(TNEF.ATTMAPIPROPS, raw, level=1))


def test_tnef_parser_does_not_log_message_content(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.DEBUG):
        unpack(SIGNATURE + CODEPAGE + attachment(b"a", b"one") + item(TNEF.ATTATTACHMENT, b"\x01\0\0\0secret" * 9))
    assert caplog.records == []


def message_properties(*properties: bytes) -> bytes:
    return item(TNEF.ATTMAPIPROPS, number(len(properties)) + b"".join(properties), level=1)


def rtf_body(rtf: bytes) -> bytes:
    return message_properties(data_property(mapi.MAPI_RTF_COMPRESSED, compressed_rtf.compress(rtf)))


def read_mail(container: bytes, text: bytes = b"") -> Body:
    return Body(
        b"Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\n\r\n" + text + b"\r\n--b\r\n"
        b"Content-Type: application/ms-tnef; name=winmail.dat\r\nContent-Transfer-Encoding: base64\r\n\r\n"
        + base64.encodebytes(container)
        + b"\r\n--b--\r\n"
    )


UTF8_CODEPAGE = number(0x0003, 2) + number(mapi.MAPI_INTERNET_CODEPAGE, 2) + number(65001)


@pytest.mark.parametrize(
    ("objects", "text", "html"),
    [
        (item(TNEF.ATTBODY, b"gr\xfcn\0", level=1), "grün", ""),
        (message_properties(text_property(mapi.MAPI_BODY, "5 €")), "5 €", ""),
        (
            message_properties(UTF8_CODEPAGE, data_property(mapi.MAPI_BODY_HTML, "12<div>34 €</div>".encode())),
            "12\n34 €",
            "12<div>34 €</div>",
        ),
        (
            rtf_body(
                rb"{\rtf1\ansi\ansicpg1252{\fonttbl{\f0\fcharset0 Arial;}{\f1\fcharset128 Mincho;}}{\*\generator X;}"
                rb"\f0 gr\'fcn \{1\}\par {\f1 \'93\'fa\'96\'7b}\tab \u8364?5 \u-10179?\u-8704?{\pict\bin2 }}}!}"
            ),
            "grün {1}\r\n日本\t€5 😀!",
            "",
        ),
        (
            rtf_body(
                rb"{\rtf1\ansi\ansicpg1251\fromhtml1{\*\htmltag64 <p>}\htmlrtf {\b\htmlrtf0 \'e4\'e0\htmlrtf }\par"
                rb"\htmlrtf0{\*\htmltag72 </p>}}"
            ),
            "да",
            "<p>да</p>",
        ),
    ],
    ids=["attribute", "text property", "HTML property", "RTF", "HTML in RTF"],
)
def test_message_body_is_read_from_winmail_dat(objects: bytes, text: str, html: str) -> None:
    body = read_mail(SIGNATURE + CODEPAGE + objects + attachment(b"a.txt", b"one"))
    assert (body.text, body.html) == (text, html)
    assert body.attachments == [("a.txt", "application/octet-stream", b"one")]


def test_only_the_first_winmail_dat_is_searched_for_a_body() -> None:
    part = b"--b\r\nContent-Type: application/ms-tnef\r\nContent-Transfer-Encoding: base64\r\n\r\n%b"
    first, second = (SIGNATURE + rtf_body(rtf) for rtf in (rb"{\rtf1}", rb"{\rtf1 hello}"))
    parts = b"".join(part % base64.encodebytes(container) for container in (first, second))
    body = Body(b"Content-Type: multipart/mixed; boundary=b\r\n\r\n" + parts)
    assert (body.text, body.attachments[-1].content) == ("", second)


def test_text_part_is_preferred_to_its_copy_in_winmail_dat() -> None:
    assert read_mail(SIGNATURE + rtf_body(rb"{\rtf1 hello}"), text=b"Hello").text == "Hello"


@pytest.mark.parametrize(
    "body",
    [
        data_property(mapi.MAPI_RTF_COMPRESSED, b"not compressed RTF"),
        data_property(mapi.MAPI_RTF_COMPRESSED, compressed_rtf.compress(b"x" * MAX_RTF_BYTES, compressed=False)),
        number(0x0777, 2) + number(mapi.MAPI_BODY, 2),
    ],
    ids=["corrupt", "too large", "unknown type"],
)
def test_winmail_dat_is_kept_as_attachment_if_its_body_cannot_be_read(body: bytes) -> None:
    container = SIGNATURE + message_properties(body) + attachment(b"a", b"1")
    files = {each.filename: each.content for each in read_mail(container).attachments}
    assert files == {"winmail.dat": container, "a": b"1"}
