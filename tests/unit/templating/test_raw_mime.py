"""A complete message as a template: its texts are filled in, the rest stays byte for byte."""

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


def filled(content: bytes, **options: bool) -> email.message.EmailMessage:
    return email.message_from_bytes(
        render_raw_mime(content, TextRenderer(DATA, **options)), policy=email.policy.default
    )


@pytest.mark.parametrize("charset", ["utf-8", "iso-8859-1"])
@pytest.mark.parametrize("encoding", ["8bit", "base64", "quoted-printable"])
def test_fills_fields_and_text_in_any_encoding(charset, encoding):
    """The reader sees values in the place of their names, also where the charset did not have their letters."""
    octets = PLAIN.encode(charset)
    body = {"base64": base64.encodebytes, "quoted-printable": quopri.encodestring}.get(encoding, bytes)(octets)
    fields = f"Content-Type: text/plain; charset={charset}\r\nContent-Transfer-Encoding: {encoding}\r\n\r\n"
    message = filled(HEAD + fields.encode() + body)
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
def test_text_without_a_charset_gets_one(field, words):
    """The simplest message has no MIME fields, and its reader sees the letters of every name."""
    message = filled(f"Subject: Hi\r\n{field}\r\n{words}{{$name}}\r\n".encode())
    assert message.get_content() == f"{words}Łukasz\r\n"
    assert message.get_all("mime-version") == ["1.0"]
    assert len(message.get_all("content-type")) == 1


def test_parts_are_filled_by_what_they_are():
    """HTML is escaped, attachments and fields without templates stay byte for byte."""
    content = (
        HEAD
        + b'Content-Type: multipart/mixed; boundary="b"\r\n\r\npreamble {$name}\r\n--b\r\n\r\nHi {$name}\r\n--b\r\n'
        b"Content-Type: text/html; charset=us-ascii\r\n\r\n<p>{$name} {$ourname}</p>\r\n--b\r\n"
        b'Content-Disposition: attachment; filename="a.txt"\r\n\r\n{$name}\r\n--b--\r\n'
    )
    octets = render_raw_mime(content, TextRenderer(DATA))
    for same in (b'X-Smtpapi: {"a": {"b": 1}}', b"=?utf-8?q?M=C3=BCller=2C_Jo?=", b"preamble {$name}"):
        assert same in octets
    plain, html, file = email.message_from_bytes(octets, policy=email.policy.default).iter_parts()
    assert plain.get_content() == "Hi Łukasz"
    assert html.get_content() == "<p>&#321;ukasz Team &quot;X&quot;, Delft</p>"
    assert file.get_content() == "{$name}"


def test_without_templates_nothing_changes():
    """Data that nobody asks for leaves a message as it is."""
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
def test_what_is_missing_is_named_with_its_place(content, named):
    """The reason says in which field or part the value is missing."""
    with pytest.raises(BadMessage, match=named):
        render_raw_mime(content, TextRenderer(DATA))
