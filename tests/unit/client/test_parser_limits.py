"""A parser limit is recorded only if it hid something that the script asked for."""

from __future__ import annotations

import base64
import email

import pytest
from tnefparse import TNEF
from tnefparse import properties as mapi

from mtaq.protocols.mime.markup import Budget, text_of_html
from mtaq.protocols.mime.tnef import MAX_RTF_BYTES
from tests.unit.client.test_editing import HEADER, receive
from tests.unit.protocols.mime import test_tnef as tnef
from tests.unit.protocols.mime.test_editor import HTML, PDF, PLAIN, multipart

REQUESTS = {
    "attachments": lambda message: message.attachments,
    "text": lambda message: message.text,
    "reply_text": lambda message: message.reply_text,
    "html": lambda message: message.html,
    "text=": lambda message: setattr(message, "text", "New"),
    "html=": lambda message: setattr(message, "html", ""),
    "append": lambda message: message.append("Footer"),
    "subject": lambda message: message.subject,
    "headers": lambda message: list(message.headers),
    "get_all": lambda message: message.headers.get_all("X"),
    "unlimited": lambda message: (
        message.content,
        repr(message.headers),
        "Subject" in message.headers,
        setattr(message, "subject", "New"),
        message.attach("a", b""),
        message.encode("outbox"),
    ),
}
BODY = "attachments text reply_text html text= html="


def nest(depth):
    return multipart(b"m%dx" % depth, nest(depth - 1)) if depth else PLAIN


def with_file(parameters):
    return multipart(b"mixed", PLAIN, b"Content-Type: a/b%b\r\n\r\nMZ" % parameters)


def winmail(*containers, text=PLAIN):
    header = b"Content-Type: application/ms-tnef\r\nContent-Transfer-Encoding: base64\r\n\r\n"
    return multipart(b"mixed", text, *(header + base64.encodebytes(tnef.SIGNATURE + each) for each in containers))


def embed(depth):
    return tnef.embedded(tnef.SIGNATURE + embed(depth - 1)) if depth else FILE


FILE = tnef.attachment(b"a.exe", b"MZ")
LARGE_RTF = tnef.message_properties(tnef.data_property(mapi.MAPI_RTF_COMPRESSED, b"x" * (MAX_RTF_BYTES + 1)))
MANY_VALUES = tnef.number(0x1003, 2) + tnef.number(1, 2) + tnef.number(21_000) + bytes(84_000)
CASES = {
    "1,000 parts": (multipart(b"mixed", *[b"\r\na"] * 999), ""),
    "1,001 parts": (multipart(b"mixed", *[b"\r\na"] * 1000), BODY),
    "1,001 alternatives": (multipart(b"alternative", *[b"\r\na"] * 999, HTML), BODY + " append"),
    "depth 50": (nest(50), ""),
    "depth 51": (nest(51), BODY + " append"),
    "false delimiters": (multipart(b"mixed", PLAIN + b"\r\n--mixedx" * 1001, PDF), BODY + " append"),
    "closing delimiters": (multipart(b"mixed", PDF + b"\r\n--mixed--" * 1001, PLAIN), BODY + " append"),
    "100 parameters": (with_file(b"; a=b" * 99 + b'; name="a;b"'), ""),
    "101 parameters": (with_file(b"; a=b" * 100 + b"; name=a"), "attachments"),
    "late boundary": (multipart(b"mixed" + b"; a=b" * 100, PLAIN), BODY + " append"),
    "16 KB part header": (with_file(b"; name=".ljust(16_381, b"a")), ""),
    "longer part header": (with_file(b"; name=".ljust(16_382, b"a")), "attachments"),
    "1,000 headers": (b"X: a\r\n" * 999 + PLAIN, ""),
    "1,001 headers": (b"X: a\r\n" * 1000 + PLAIN, "headers"),
    "1,001 values": (b"Subject: a\r\nX: a\r\n" * 1001 + PLAIN, "headers get_all"),
    "256 KB subject": (b"Subject: ".ljust(262_142, b"a") + b"\r\n\r\n", ""),
    "longer subject": (b"Subject: ".ljust(262_143, b"a") + b"\r\n\r\n", "headers subject"),
    "1,000 attributes": (HTML + b"<a" + b" a=b" * 1000 + b">", ""),
    "1,001 attributes": (HTML + b"<a" + b" a=b" * 1001 + b">", "text reply_text"),
    "unconverted HTML": (multipart(b"alternative", PLAIN, HTML + b"<a" + b" a=b" * 1001 + b">"), ""),
    "1,000 TNEF files": (winmail(FILE * 1000), ""),
    "1,001 TNEF files": (winmail(FILE * 1001), "attachments"),
    "3 TNEF levels": (winmail(embed(2)), ""),
    "4 TNEF levels": (winmail(embed(3)), "attachments"),
    "TNEF properties": (winmail(FILE + tnef.item(TNEF.ATTATTACHMENT, tnef.number(1001))), "attachments"),
    "TNEF fields": (winmail(tnef.attachment(b"a", b"", MANY_VALUES)), "attachments"),
    "corrupt TNEF": (winmail(FILE[:-5]), ""),
    "RTF and text": (winmail(LARGE_RTF), "html text= html="),
    "only RTF": (winmail(LARGE_RTF, text=b"\r\n"), "text reply_text html text= html="),
    "second TNEF": (winmail(FILE, FILE), ""),
    "second TNEF body": (winmail(FILE, tnef.rtf_body(rb"{\rtf1 a}")), "html text= html="),
}


@pytest.mark.parametrize(("content", "expected"), CASES.values(), ids=CASES)
def test_limit_is_recorded_for_the_requests_that_it_affects(content, expected):
    message, affected = receive(content), set()
    assert message.pop("extracted").get("truncated", False) >= ("attachments" in expected)
    for name, request in REQUESTS.items():
        if message.content != content:
            message = receive(content, extracted=None)
        message._unread_reason = ""
        request(message)
        if message._unread_reason:
            affected.add(name)
    assert affected == set(expected.split())


@pytest.mark.parametrize("markup", ["<b>a</b><br>b", "&lt;&lt;&lt; &", "<a b=c href=d>e", "<b><i>&lt;"])
def test_html_budget_is_exceeded_only_by_markup_beyond_it(markup):
    exact, small = Budget(3), Budget(2)
    text_of_html(markup, exact), text_of_html(markup, small)
    assert (bool(exact.exceeded_limit), bool(small.exceeded_limit)) == (False, True)


def test_padded_character_references_are_decoded():
    assert text_of_html(f"&#{'0' * 5000}97;&#x{'0' * 5000}62;") == "ab"


@pytest.mark.parametrize(
    "content",
    [
        with_file(b"; name=%b.exe" % (b"a" * 300)),
        with_file(b'; name="=?utf-8?q?%b.exe?="' % (b"a" * 3000)),
        with_file(b"; name*0=a; name*%b1=.exe" % (b"0" * 5000)),
        with_file(b'; %b="; name=a.txt;"; name=a.exe' % (b"a" * 70)),
        multipart(b"x" * 81, with_file(b"; name=a.exe")),
        winmail(tnef.attachment(b"a" * 300 + b".exe", b"MZ")),
    ],
    ids=["name", "encoded-word", "section number", "parameter name", "media type", "TNEF"],
)
def test_long_values_do_not_hide_a_file_extension(content):
    message = receive(content)
    assert message.attachments[-1].filename.endswith("a.exe")
    assert message["extracted"]["attachments"][-1]["filename"].endswith("a.exe")
    assert not message._unread_reason


@pytest.mark.parametrize("padding", [b"X: a\r\n" * 1000, b"X: %b\r\n" % (b"a" * 300_000)], ids=["count", "size"])
def test_headers_beyond_the_limits_are_read_and_edited_by_name(padding):
    message = receive(padding + HEADER + PLAIN)
    message.subject = "[A] " + message.subject
    del message.headers["To"]
    assert (message.email()["Subject"], message.email()["To"], message._unread_reason) == ("[A] Old", None, "")


def test_file_is_attached_after_unread_parts():
    message = receive(multipart(b"mixed", *[PLAIN] * 1100))
    message.attach("terms.pdf", b"PDF")
    assert list(email.message_from_bytes(message.content).walk())[-1].get_filename() == "terms.pdf"


@pytest.mark.parametrize(("text", "is_lost"), [(PLAIN, False), (b"\r\n", True)])
def test_unpacking_winmail_dat_does_not_silently_lose_the_only_body(text, is_lost):
    message = receive(winmail(LARGE_RTF + FILE, text=text))
    message.attachments[-1].remove()
    assert bool(message._unread_reason) == is_lost
