"""Using a complete MIME message as a template."""

from __future__ import annotations

import base64
import email
import email.policy
import quopri

import pytest

from mtaq.model.errors import BadMessage
from mtaq.templating.raw_mime import render_raw_mime
from mtaq.templating.texts import TextRenderer

DATA = {"ourname": 'Team "X", Delft', "name": "Łukasz", "recipient": "l@example.org"}
HEAD = b"""\
From: {$ourname} <info@example.org>
To: =?utf-8?q?=7B=24name=7D=2C_you?=\r\n <{$recipient}>
Cc: =?utf-8?q?M=C3=BCller=2C_Jo?= <jo@example.org>
Subject: =?utf-8?q?Gr=C3=BC=C3=9Fe?=, {$name}!
X-Smtpapi: {"a": {"b": 1}}
List-Unsubscribe: <https://example.org/{$recipient|urlencode}>
""".replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
PLAIN = "Hi {$name}, {$ourname} wrote: é\r\n"


def render(content: bytes, **options: bool) -> email.message.EmailMessage:
    return email.message_from_bytes(
        render_raw_mime(content, TextRenderer(DATA, **options)), policy=email.policy.default
    )


@pytest.mark.parametrize("charset", ["utf-8", "iso-8859-1"])
@pytest.mark.parametrize("encoding", ["8bit", "base64", "quoted-printable"])
def test_renders_headers_and_text_in_any_charset_and_encoding(charset, encoding):
    raw = PLAIN.encode(charset)
    body = {"base64": base64.encodebytes, "quoted-printable": quopri.encodestring}.get(encoding, bytes)(raw)
    fields = f"Content-Type: text/plain; charset={charset}\r\nContent-Transfer-Encoding: {encoding}\r\n\r\n"
    message = render(HEAD + fields.encode() + body)
    assert message["from"] == '"Team \\"X\\", Delft" <info@example.org>'
    assert [(found.display_name, found.addr_spec) for found in message["to"].addresses] == [
        ("Łukasz, you", "l@example.org")
    ]
    assert message["subject"] == "Grüße, Łukasz!"
    assert message["list-unsubscribe"] == "<https://example.org/l%40example.org>"
    assert message.get_content().replace("\r\n", "\n") == 'Hi Łukasz, Team "X", Delft wrote: é\n'


@pytest.mark.parametrize(
    "field", ["", "Content-Type: text/plain\r\n", "content-type: text/plain; charset=no-such;\r\n"]
)
@pytest.mark.parametrize("words", ["", "é "])
def test_charset_is_added_to_text_without_one(field, words):
    message = render(f"Subject: Hi\r\n{field}\r\n{words}{{$name}}\r\n".encode())
    assert message.get_content() == f"{words}Łukasz\r\n"
    assert message.get_all("mime-version") == ["1.0"]
    assert len(message.get_all("content-type")) == 1


def test_html_parts_are_escaped_and_attachments_are_unchanged():
    content = (
        HEAD
        + b'Content-Type: multipart/mixed; boundary="b"\r\n\r\npreamble {$name}\r\n--b\r\n\r\nHi {$name}\r\n--b\r\n'
        b"Content-Type: text/html; charset=us-ascii\r\n\r\n<p>{$name} {$ourname}</p>\r\n--b\r\n"
        b'Content-Disposition: attachment; filename="a.txt"\r\n\r\n{$name}\r\n--b--\r\n'
    )
    raw = render_raw_mime(content, TextRenderer(DATA))
    for same in (b'X-Smtpapi: {"a": {"b": 1}}', b"=?utf-8?q?M=C3=BCller=2C_Jo?=", b"preamble {$name}"):
        assert same in raw
    plain, html, file = email.message_from_bytes(raw, policy=email.policy.default).iter_parts()
    assert plain.get_content() == "Hi Łukasz"
    assert html.get_content() == "<p>&#321;ukasz Team &quot;X&quot;, Delft</p>"
    assert file.get_content() == "{$name}"


def test_message_without_placeholders_is_unchanged():
    content = b"From:  a@example.org\nSubject: a\n\tb {x}\n\n<style>p {color: red}</style>\xff\n--\n"
    assert render_raw_mime(content, TextRenderer(DATA)) == content
    assert render_raw_mime(HEAD, TextRenderer(None, inline_css=True)) == HEAD


@pytest.mark.parametrize(
    ("content", "named"),
    [
        (b"To: {$name} <{$ourname}>\n\nx", "To"),
        (b"Subject: {$nobody}\n\nx", "Subject.*nobody"),
        (b"Subject: x\n\nHi {$nobody}", "text.*nobody"),
        (b"Content-Type: text/html\n\nHi {$nobody}", "html.*nobody"),
    ],
)
def test_missing_variable_error_names_header_or_part(content, named):
    with pytest.raises(BadMessage, match=named):
        render_raw_mime(content, TextRenderer(DATA))
