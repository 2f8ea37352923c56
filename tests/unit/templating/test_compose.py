"""A message from an object: what readers see of it, and what no value can do to it."""

from __future__ import annotations

import base64
import email
import email.policy
from datetime import UTC, datetime
from email.message import EmailMessage
from typing import Any

import orjson
import pytest

from mtaq.mime.words import decode_words
from mtaq.model.errors import BadMessage
from mtaq.model.outbox import decode_outbox
from mtaq.templating.compose import compose_mime
from mtaq.templating.render import render_message
from mtaq.templating.texts import TextRenderer

MIME: dict[str, Any] = {"from": "Shop <shop@example.com>", "subject": "Hello", "text": "Hi"}
NASTY = 'Smith, "Ann" <x@evil.example>,\r\nBcc: y@evil.example\r\n\r\n--x'


def composed(mime: dict[str, Any], data: dict[str, Any] | None = None, **options: Any) -> EmailMessage:
    """What a program that reads mail finds in it."""
    filler = TextRenderer(data, options.pop("inline_css", False))
    arguments = {"sender": "b@example.com", "recipient": "ann@example.org", "now": datetime(2026, 5, 1, tzinfo=UTC)}
    octets = compose_mime(mime, filler, **arguments, id_left="17", **options)
    assert all(len(line) <= 998 and line.isascii() for line in octets.split(b"\r\n"))
    assert b"\n" not in octets.replace(b"\r\n", b"")
    message = email.message_from_bytes(octets, policy=email.policy.default)
    assert [part.defects for part in message.walk() if part.defects] == []
    return message


def texts(message: EmailMessage) -> dict[str, str]:
    found = {kind: message.get_body((kind,)) for kind in ("plain", "html")}
    return {
        kind: part.get_content().replace("\r\n", "\n").rstrip("\n") for kind, part in found.items() if part is not None
    }


@pytest.mark.parametrize(
    ("value", "read"),
    [
        ("a@example.com", "a@example.com"),
        ("Ann <a@example.com>, b@example.com", "Ann <a@example.com>, b@example.com"),
        (["a@example.com", {"name": "Müller, Jo", "address": "b@example.com"}],
         'a@example.com, "Müller, Jo" <b@example.com>'),
        ({"name": "Ann", "email": "a@bücher.example"}, "Ann <a@xn--bcher-kva.example>"),
        ("Shop, Inc <a@example.com>, b@example.com,", '"Shop, Inc" <a@example.com>, b@example.com'),
        ({"address": "a..b@example.com"}, "a..b@example.com"),
        ("undisclosed-recipients:;", "undisclosed-recipients:;"),
        (None, "ann@example.org"),
    ],
)  # fmt: skip
def test_addresses_in_every_usual_form(value, read):
    """Texts, objects and arrays; without any, the forward-path."""
    assert composed(MIME | {"to": value})["to"] == read


@pytest.mark.parametrize("name", ["replyTo", "reply-to", "ReplyTo", "reply_to", "replyto"])
def test_names_of_properties_in_every_spelling(name):
    """Case and dashes make no difference."""
    assert composed(MIME | {name: "help@example.com"})["reply-to"] == "help@example.com"


@pytest.mark.parametrize("html", ["html", "content", "htmlVersion"])
@pytest.mark.parametrize("text", ["text", "textVersion"])
def test_texts_are_alternatives(text, html):
    """Both versions are there as they were given, and lines that look like delimiters too."""
    mime = {"from": "a@example.com", text: "Hi\n--\nGrüße " + "x" * 2000, html: "<p>日本語</p>" * 50}
    assert texts(composed(mime)) == {"plain": mime[text], "html": mime[html]}


def test_a_recipient_beyond_ascii_needs_no_further_property():
    """The address itself says that the message needs SMTPUTF8."""
    mime = {"from": "Jörg <a@example.com>", "text": "Hi"}
    order = {"envelope": "a@example.com", "recipient": "jörg@example.org", "mime": mime}
    message = render_message(decode_outbox(orjson.dumps(order)), now=datetime(2026, 5, 1, tzinfo=UTC))
    assert message.smtputf8
    assert "To: jörg@example.org\r\n".encode() in message.content


def test_data_may_stand_in_the_object():
    """MailerQ takes it there as well; what stands beside ``mime`` counts first."""
    mime = {"from": "a@example.com", "text": "{$name} {$points}", "data": {"name": "Ann", "points": 1}}
    order = {"envelope": "a@example.com", "recipient": "b@example.org", "mime": mime, "data": {"points": 2}}
    for given, text in ((order, b"Ann 2"), ({**order, "data": None}, b"Ann 1")):
        assert text in render_message(decode_outbox(orjson.dumps(given)), now=datetime(2026, 5, 1, tzinfo=UTC)).content


def test_ways_to_unsubscribe():
    """An address or a link, or both."""
    ways = ["https://example.com/bye?{$id}", "bye@example.com"]
    message = composed(MIME | {"unsubscribe": ways}, {"id": 7})
    assert message["list-unsubscribe"] == "<https://example.com/bye?7>, <mailto:bye@example.com>"


def test_files_and_images():
    """What has a cid is shown in the HTML; the rest are attachments with their names."""
    data = base64.encodebytes(b"\0" * 100).decode()
    files = [
        {"name": "Rechnung für {$name}.pdf", "data": data},
        {"name": "logo.png", "data": f"data:image/png;base64,{data}", "cid": "logo"},
        {"name": "list.csv", "text": "a;ü\n", "type": "text/csv"},
        {"name": "terms.txt", "key": "stored"},
        {"name": "mail.eml", "text": "Subject: x"},
        {"name": "two\r\nlines.txt", "data": data, "type": "text/plain; charset=ISO-8859-1"},
        {"name": "icon.gif", "data": data, "cid": "<icon\n>"},
    ]
    message = composed(MIME | {"html": '<img src="cid:logo">', "attachments": files}, {"name": "Jo"}, fetch=str.encode)
    found = {part.get_filename(): part for part in message.walk() if part.get_filename()}
    assert {name: part.get_content_type() for name, part in found.items()} == {
        "Rechnung für Jo.pdf": "application/pdf", "logo.png": "image/png", "list.csv": "text/csv",
        "terms.txt": "text/plain", "mail.eml": "application/octet-stream",
        "two lines.txt": "text/plain", "icon.gif": "image/gif",
    }  # fmt: skip
    assert [found[name]["content-id"] for name in ("logo.png", "icon.gif")] == ["<logo>", "<icon>"]
    charsets = {name: part.get_param("charset") for name, part in found.items() if part.get_param("charset")}
    assert charsets == {"list.csv": "utf-8", "two lines.txt": "ISO-8859-1"}
    assert found["logo.png"].get_payload(decode=True) == b"\0" * 100
    assert found["terms.txt"].get_payload(decode=True) == b"stored"
    assert found["list.csv"].get_payload(decode=True) == "a;ü\n".encode()
    assert set(texts(message)) == {"plain", "html"}


def test_large_files_are_whole():
    """A file that is not kept between messages comes out the same."""
    octets = bytes(range(256)) * 5000
    attachments = [{"name": "a.bin", "data": base64.b64encode(octets).decode()}]
    message = composed({"from": "a@example.com", "attachments": attachments})
    assert [part.get_payload(decode=True) for part in message.iter_attachments()] == [octets]


def test_no_value_adds_a_field_a_recipient_or_a_part():
    """Whatever the data says, it stays the name, the address or the text that the template has it for."""
    mime = {
        "from": {"name": "{$x}", "address": "a@example.com"},
        "to": "{$x} <{$mail}>",
        "cc": "{$both}",
        "subject": "{$x}",
        "text": "{$x}",
        "html": "<p>{$x}</p>",
        "headers": {"List-Unsubscribe": "<https://example.com/?{$mail|urlencode}>", "X-Name": "{$x}"},
        "attachments": [{"name": "{$x}", "text": "a"}],
    }
    message = composed(mime, {"x": NASTY, "mail": "ann@example.org", "both": "Jo, Ann <jo@example.org>"})
    assert message["bcc"] is None
    for field, address in (("from", "a@example.com"), ("to", "ann@example.org"), ("cc", "jo@example.org")):
        assert [mailbox.addr_spec for mailbox in message[field].addresses] == [address]
    assert message["list-unsubscribe"] == "<https://example.com/?ann%40example.org>"
    assert texts(message)["plain"].splitlines() == NASTY.splitlines()
    assert "<x@" not in texts(message)["html"]
    assert len(list(message.walk())) == 5  # mixed, alternative, two texts, the file


@pytest.mark.parametrize("value", ["a@example.com, b@example.com", "a@example.com>, <b@example.com", "a,b@example.com"])
def test_a_value_is_one_address_or_none(value):
    """Two addresses in a value are a mistake, and no second recipient."""
    for to in ("{$x}", "Ann <{$x}>", {"address": "{$x}"}):
        with pytest.raises(BadMessage, match="to"):
            composed(MIME | {"to": to}, {"x": value})


@pytest.mark.parametrize("piece", ['"\\"', "<", "a ", "a@example.com <", '"a\\', "(", "=?a?q?b?= "])
def test_odd_addresses_are_read_in_one_pass(piece):
    """With a scan to the end for each sign this test would not end."""
    with pytest.raises(BadMessage):
        composed(MIME | {"to": piece * 200_000})


def test_without_data_nothing_is_a_template():
    """Braces stay."""
    assert composed(MIME | {"subject": "{$name}"})["subject"] == "{$name}"


def test_styles_are_moved_to_the_elements():
    """Rules for screens and for links under the mouse stay where they are; nothing is loaded."""
    style = "p{color:red !important} a:hover{color:blue} @media (max-width:9px){p{color:green}}"
    html = f'<html><head><link rel="stylesheet" href="x.css"><style>{style}</style></head><p style="margin:0">{{$x}}'
    found = texts(composed(MIME | {"html": html}, {"x": "Jo & Ann"}, inline_css=True))["html"]
    assert '<p style="margin: 0;color: red">Jo &amp; Ann</p>' in found
    assert "a:hover" in found
    assert "@media" in found
    assert 'href="x.css"' in found


def test_important_styles_win_over_shorthands():
    """Without the word, only the last place lets ``padding-left`` count beside ``padding``."""
    style = "p{padding-left:5px !important; background:url('x;y') !important} p{padding:0}"
    html = f'<style>{style}</style><p style="color:red;background:none">Hi</p>'
    found = texts(composed(MIME | {"html": html}, inline_css=True))["html"]
    assert """<p style="padding: 0;color: red;padding-left: 5px;background: url('x;y')">""" in found


def test_what_browsers_and_outlook_go_by_stays():
    """The kind of document decides on gaps below images, and Outlook's tags on what it shows."""
    kind = (
        '<!DOCTYPE html PUBLIC "-//W3C//DTD XHTML 1.0 Transitional//EN" "http://www.w3.org/TR/xhtml1/DTD/xhtml1.dtd">'
    )
    others = (
        "<!--[if mso]><p>Outlook</p><![endif]--><![if !mso]><b>others</b><![endif]><!--[if !mso]><!--><!--<![endif]-->"
    )
    html = f"{kind}<html><head><style>p{{color:red}}</style></head><body><p>Hi</p>{others}</body></html>"
    found = texts(composed(MIME | {"html": html}, inline_css=True))["html"]
    assert found.startswith(kind)
    assert others in found


def test_short_texts_can_be_read_as_they_are():
    """Only texts whose signs are mostly beyond ASCII are base64."""
    encodings = [composed(MIME | {"text": text})["content-transfer-encoding"] for text in ("a", "a\nb\n", "日本語")]
    assert encodings == ["quoted-printable", "quoted-printable", "base64"]


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"from": "nobody"}, "nobody"), ({"from": 5}, "from"), ({"text": None}, "text"), ({"subject": {}}, "subject"),
        ({"html": {"blocks": []}}, "html"), ({"attachments": [{"url": "https://example.com/a.pdf"}]}, r"\[0\]"),
        ({"attachments": [{"name": "a.pdf", "data": None}]}, r"\[0\]"),
        ({"attachments": [{"data": "no base64!"}]}, r"\[0\].data"), ({"attachments": [{"key": "x"}]}, r"\[0\].key"),
        ({"attachments": {}, "text": None}, "text"), ({"attachments": "x"}, "attachments"),
        ({"dkim": {"domain": "example.com"}}, "dkim"), ({"unsubscribe": 5}, "unsubscribe"),
        ({"headers": {"Content-Type": "x"}}, "Content-Type"), ({"headers": {"Bcc": "x"}}, "Bcc"),
        ({"headers": {"a b": "x"}}, "a b"), ({"headers": {"To": "x"}}, "To"), ({"headers": {"X": {}}}, "X"),
    ],
)  # fmt: skip
def test_what_cannot_be_made_is_named(changes, named):
    """The reason says which property it was."""
    with pytest.raises(BadMessage, match=named):
        composed(MIME | changes)


def test_html_that_would_take_too_long_is_refused():
    """Tags in tags take time that grows with their square."""
    with pytest.raises(BadMessage, match="html"):
        composed(MIME | {"html": "<style>div div{color:red}</style>" + "<div>" * 50_000}, inline_css=True)


def test_encoded_words_and_urls_in_data_stay_text():
    word = "=?utf-8?q?somebody_else?="
    mime = {
        "from": "=?utf-8?q?J=C3=B6rg?= <a@example.com>",
        "to": "{$x} <b@example.com>",
        "subject": "=?utf-8?q?f=C3=BCr?= {$x}",
        "unsubscribe": "https://example.com/?n={$name}",
        "headers": {"List-Help": "<https://example.com/{$name}>"},
    }
    message = composed(MIME | mime, {"x": word, "name": "Zoë M"})
    assert (message["subject"], message["from"].addresses[0].display_name) == (f"für {word}", "Jörg")
    assert decode_words(dict(message.raw_items())["To"]) == f"{word} <b@example.com>"
    assert message["list-unsubscribe"] == "<https://example.com/?n=Zo%C3%AB%20M>"
    assert message["list-help"] == "<https://example.com/Zo%C3%AB%20M>"


def test_attachments_keep_their_filename_and_parameters():
    files = [{"filename": "a.pdf", "data": ""}, {"name": "a.ics", "type": "text/calendar; method=REQUEST", "text": "x"}]
    pdf, invitation = composed(MIME | {"attachments": files, "tracking": {}}).iter_attachments()
    assert (pdf.get_filename(), pdf.get_content_type()) == ("a.pdf", "application/pdf")
    assert (invitation.get_param("method"), invitation.get_param("charset")) == ("REQUEST", "utf-8")


@pytest.mark.parametrize(
    "changes",
    [
        {"mime": MIME | {"subjet": "x"}},
        {"mime": MIME | {"attachments": [{"nmae": "x", "text": "x"}]}},
        {"mime": MIME | {"headers": {f"X-{n}": "{$x|strlen}" for n in range(200)}}, "data": {"x": "x" * 10**6}},
        {"mime": MIME, "data": {"x": orjson.Fragment("[" * 300 + "]" * 300)}},
        {"mime": MIME | {"html": f"<style>p{{{'a:b;' * 10_000}}}</style>" + "<p>" * 10_000}, "inlinecss": True},
        {"mime": "Content-Type: multipart/mixed; boundary=b\n\n" + "--b\n\n{$recipient}\n" * 1100, "data": {}},
        {"mime": "".join(f"Content-Type: multipart/mixed; boundary=b{n}x\n\n--b{n}x\n" for n in range(60)), "data": {}},
    ],
    ids=["property", "attachment", "budget", "deep data", "css", "parts", "levels"],
)
def test_a_message_that_cannot_be_rendered_completely_is_rejected(changes):
    message = decode_outbox(orjson.dumps({"envelope": "a@example.com", "recipient": "b@example.org", **changes}))
    with pytest.raises(BadMessage):
        render_message(message, now=datetime(2026, 5, 1, tzinfo=UTC))
