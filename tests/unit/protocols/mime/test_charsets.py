"""Decoding of charsets by the labels that mail clients use."""

from __future__ import annotations

import base64

import pytest

from mtaq.protocols.mime.charsets import decode, find_codec
from mtaq.protocols.mime.describe import parse_full
from mtaq.protocols.mime.extract import extracted
from mtaq.protocols.mime.transfer import decode_body
from mtaq.protocols.mime.words import decode_words
from tests.support.cost import assert_linear_time

CHARSET_CASES = [
    ("iso-8859-1", "it’s 5 €", "cp1252"),
    ("Latin1", "“quoted”", "cp1252"),
    ("iso-8859-9", "‘ğ’ €", "cp1254"),
    ("iso-8859-8-i", "שלום", "iso8859-8"),
    ("ISO-8859-6-E", "سلام", "iso8859-6"),
    ("iso885915", "€", "iso8859-15"),
    ("gb2312", "朱镕基", "gbk"),
    ("GBK", "㐀", "gb18030"),
    ("x-gbk", "朱镕基", "gbk"),
    ("big5", "着", "big5hkscs"),
    ("x-x-big5", "中文", "big5"),
    ("ks_c_5601-1987", "똠방각하", "cp949"),
    ("euc-kr", "펲시콜라", "cp949"),
    ("windows-949", "한국", "cp949"),
    ("x-sjis", "日本", "cp932"),
    ("Shift_JIS", "①㈱～", "cp932"),
    ("windows-31j", "髙﨑", "cp932"),
    ("x-euc-jp", "日本", "euc_jp"),
    ("windows-874", "สวัสดี", "cp874"),
    ("tis-620", "“สวัสดี”", "cp874"),
    ("cp-850", "Büro", "cp850"),
    ("x-cp1251", "привет", "cp1251"),
    ("koi8-ru", "їжак", "koi8-u"),
    ("x-mac-cyrillic", "привет", "mac-cyrillic"),
    ("x-mac-roman", "déjà", "mac-roman"),
    ("unicode-1-1-utf-8", "✓", "utf-8"),
    ('"utf-8"', "✓", "utf-8"),
]


@pytest.mark.parametrize(("name", "text", "codec"), CHARSET_CASES, ids=[name for name, _, _ in CHARSET_CASES])
def test_charset_labels_are_interpreted_as_browsers_do(name: str, text: str, codec: str) -> None:
    raw = text.encode(codec)
    assert decode(raw, name) == text
    assert decode_words(f"=?{name.strip(chr(34))}?B?{base64.b64encode(raw).decode()}?=") == text
    head = f"Content-Type: text/plain; charset={name}\r\nContent-Transfer-Encoding: base64\r\n\r\n"
    assert parse_full(head.encode() + base64.b64encode(raw))["text"] == text


@pytest.mark.parametrize("name", ["unicode-1-1-utf-7", "no-such-charset", "rot13", "punycode", "x" * 5000, "", "x-"])
def test_unknown_or_non_mail_charset_is_not_used(name: str) -> None:
    assert find_codec(name) is None
    assert decode(b"+ADw-", name) == "+ADw-"


@pytest.mark.parametrize(
    ("label", "data", "text"),
    [
        ("iso-2022-jp", b"\x1b$B-!F|K\\-j\x1b(B", "①日本㈱"),
        ("cp50221", b"\x1b$B|b\x1b(IC=D\x1b(B", "髙ﾃｽﾄ"),
        ("iso-2022-jp", b"a\x0eC=\x0f\xc4b", "aﾃｽﾄb"),
        ("euc-jp", b"\xad\xa1\xc6\xfc\xff", "①日\ufffd"),
        ("gb2312", b"5\x80 x", "5€ x"),
        ("big5", b"\xa3\xe1", "€"),
        (None, "日本".encode("iso2022_jp"), "日本"),
        ("us-ascii", "\ufeffGrüße".encode("utf-16-le"), "Grüße"),
        ("unknown-8bit", "Grüße".encode(), "Grüße"),
    ],
)
def test_decodes_vendor_extensions_and_unlabelled_text(label: str | None, data: bytes, text: str) -> None:
    assert decode(data, label) == text


def test_charset_declared_elsewhere_applies_to_unlabelled_text() -> None:
    content = (
        "Subject: привет\nContent-Type: multipart/mixed; boundary=b\n\n"
        "--b\nContent-Type: text/plain; charset=koi8-r\n\nда\n--b\n\nнет\n"
        '--b\nContent-Type: image/png; name="фото.png"\n\nx\n--b\nContent-Type: text/html\n\n'
    ).encode("koi8-r") + '<meta charset="windows-1250">Łódź'.encode("cp1250")
    mail = extracted(content, "", "a@example.org", full=True)
    assert (mail["subject"], mail["text"], mail["html"][-4:]) == ("привет", "да\nнет", "Łódź")
    assert mail["attachments"][0]["filename"] == "фото.png"


@pytest.mark.parametrize(("text", "codec"), [("5 €", "cp1252"), ("日本", "iso2022_jp")])
def test_charset_of_unlabelled_raw_header_is_guessed(text: str, codec: str) -> None:
    assert extracted(f"Subject: {text}\n\n".encode(codec), "", "a@example.org")["subject"] == text


def test_base64_padded_on_every_line_is_decoded_in_linear_time() -> None:
    line = b"QUFB" * 20 + b"QQ==\n"
    assert decode_body(line * 1000, "base64") == b"A" * 61_000
    assert_linear_time(lambda body: decode_body(body, "base64"), lambda count: line * count, 20_000)
