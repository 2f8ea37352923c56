"""Composing a MIME message from a JSON object, including protection against injection."""

from __future__ import annotations

import base64
import email
import email.policy
from datetime import UTC, datetime
from email.message import EmailMessage
from typing import Any

import orjson
import pytest

from mtaq.model.errors import BadMessage
from mtaq.model.outbox import decode_outbox
from mtaq.protocols.mime.words import decode_words
from mtaq.templating.compose import compose_mime
from mtaq.templating.render import render_message
from mtaq.templating.texts import TextRenderer
from tests.support.cost import assert_linear_time

MIME: dict[str, Any] = {"from": "Shop <shop@example.com>", "subject": "Hello", "text": "Hi"}
NASTY = 'Smith, "Ann" <x@evil.example>,\r\nBcc: y@evil.example\r\n\r\n--x'


def composed(mime: dict[str, Any], data: dict[str, Any] | None = None, **options: Any) -> EmailMessage:
    """Compose a message and parse it as a mail client would."""
    filler = TextRenderer(data, options.pop("inline_css", False))
    arguments = {"sender": "b@example.com", "recipient": "ann@example.org", "now": datetime(2026, 5, 1, tzinfo=UTC)}
    raw = compose_mime(mime, filler, **arguments, id_left="17", **options)
    assert all(len(line) <= 998 and line.isascii() for line in raw.split(b"\r\n"))
    assert b"\n" not in raw.replace(b"\r\n", b"")
    message = email.message_from_bytes(raw, policy=email.policy.default)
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
def test_to_header_is_built_from_strings_objects_and_lists_and_defaults_to_recipient(value, read):
    assert composed(MIME | {"to": value})["to"] == read


@pytest.mark.parametrize("name", ["replyTo", "reply-to", "ReplyTo", "reply_to", "replyto"])
def test_property_names_ignore_case_and_separators(name):
    assert composed(MIME | {name: "help@example.com"})["reply-to"] == "help@example.com"


@pytest.mark.parametrize("html", ["html", "content", "htmlVersion"])
@pytest.mark.parametrize("text", ["text", "textVersion"])
def test_text_and_html_become_alternative_parts(text, html):
    mime = {"from": "a@example.com", text: "Hi\n--\nGrüße " + "x" * 2000, html: "<p>日本語</p>" * 50}
    assert texts(composed(mime)) == {"plain": mime[text], "html": mime[html]}


def test_non_ascii_recipient_enables_smtputf8():
    mime = {"from": "Jörg <a@example.com>", "text": "Hi"}
    order = {"envelope": "a@example.com", "recipient": "jörg@example.org", "mime": mime}
    message = render_message(decode_outbox(orjson.dumps(order)), now=datetime(2026, 5, 1, tzinfo=UTC))
    assert message.smtputf8
    assert "To: jörg@example.org\r\n".encode() in message.content


def test_template_data_inside_mime_property_is_used_but_top_level_data_wins():
    mime = {"from": "a@example.com", "text": "{$name} {$points}", "data": {"name": "Ann", "points": 1}}
    order = {"envelope": "a@example.com", "recipient": "b@example.org", "mime": mime, "data": {"points": 2}}
    for given, text in ((order, b"Ann 2"), ({**order, "data": None}, b"Ann 1")):
        assert text in render_message(decode_outbox(orjson.dumps(given)), now=datetime(2026, 5, 1, tzinfo=UTC)).content


def test_unsubscribe_accepts_urls_and_addresses():
    targets = ["https://example.com/bye?{$id}", "bye@example.com"]
    message = composed(MIME | {"unsubscribe": targets}, {"id": 7})
    assert message["list-unsubscribe"] == "<https://example.com/bye?7>, <mailto:bye@example.com>"


def test_files_with_cid_are_inline_and_others_are_attachments():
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


def test_large_attachment_is_intact():
    raw = bytes(range(256)) * 5000
    attachments = [{"name": "a.bin", "data": base64.b64encode(raw).decode()}]
    message = composed({"from": "a@example.com", "attachments": attachments})
    assert [part.get_payload(decode=True) for part in message.iter_attachments()] == [raw]


def test_template_data_cannot_inject_headers_recipients_or_parts():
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
def test_multiple_addresses_in_one_variable_are_rejected(value):
    for to in ("{$x}", "Ann <{$x}>", {"address": "{$x}"}):
        with pytest.raises(BadMessage, match="to"):
            composed(MIME | {"to": to}, {"x": value})


@pytest.mark.parametrize("piece", ['"\\"', "<", "a ", "a@example.com <", '"a\\', "(", "=?a?q?b?= "])
def test_pathological_address_is_rejected_in_linear_time(piece):
    def compose(address):
        with pytest.raises(BadMessage):
            composed(MIME | {"to": address})

    assert_linear_time(compose, lambda size: piece * (size // len(piece)), 100_000)


def test_placeholders_are_left_alone_without_data():
    assert composed(MIME | {"subject": "{$name}"})["subject"] == "{$name}"


def test_inline_css_keeps_media_queries_and_loads_no_stylesheets():
    style = "p{color:red !important} a:hover{color:blue} @media (max-width:9px){p{color:green}}"
    html = f'<html><head><link rel="stylesheet" href="x.css"><style>{style}</style></head><p style="margin:0">{{$x}}'
    found = texts(composed(MIME | {"html": html}, {"x": "Jo & Ann"}, inline_css=True))["html"]
    assert '<p style="margin: 0;color: red">Jo &amp; Ann</p>' in found
    assert "a:hover" in found
    assert "@media" in found
    assert 'href="x.css"' in found


def test_inlined_important_declarations_come_after_shorthands():
    """Inlining drops `!important`, so only their position makes them win."""
    style = "p{padding-left:5px !important; background:url('x;y') !important} p{padding:0}"
    html = f'<style>{style}</style><p style="color:red;background:none">Hi</p>'
    found = texts(composed(MIME | {"html": html}, inline_css=True))["html"]
    assert """<p style="padding: 0;color: red;padding-left: 5px;background: url('x;y')">""" in found


def test_inline_css_preserves_doctype_and_outlook_conditional_comments():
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


def test_only_mostly_non_ascii_text_is_base64_encoded():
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
def test_error_names_the_invalid_property(changes, named):
    with pytest.raises(BadMessage, match=named):
        composed(MIME | changes)


def test_deeply_nested_html_is_rejected():
    """The cost of inlining CSS is quadratic in the nesting depth."""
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
def test_message_that_cannot_be_rendered_completely_is_rejected(changes):
    message = decode_outbox(orjson.dumps({"envelope": "a@example.com", "recipient": "b@example.org", **changes}))
    with pytest.raises(BadMessage):
        render_message(message, now=datetime(2026, 5, 1, tzinfo=UTC))
