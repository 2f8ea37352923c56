"""An edit changes what was asked, and every other part keeps its bytes."""

from __future__ import annotations

import base64
import email
import email.policy
import quopri
import re
from collections.abc import Callable
from typing import NamedTuple

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from mtaq.protocols.mime.body import Body
from mtaq.protocols.mime.describe import PartReader
from mtaq.protocols.mime.editor import BodyEditor
from mtaq.protocols.mime.entity import MAX_DEPTH
from mtaq.protocols.mime.headers import iter_fields
from mtaq.protocols.mime.part_writer import to_crlf
from tests.conformance.test_mime import each_case, on_the_wire
from tests.support.cost import assert_linear_time


class Leaf(NamedTuple):
    """A leaf part as ``PartReader`` finds it, which shares no tree with the editor."""

    kind: str | None
    media_type: str
    raw: bytes


def list_leaves(content: bytes) -> list[Leaf]:
    reader, leaves = PartReader(content), []
    for entity, _ in reader.iter_leaves():
        raw = content[entity.start : entity.end]
        if entity.start == 0:  # the message's own headers stay behind when its body moves into a multipart
            raw = content[entity.body_start : entity.end]
        leaves.append(Leaf(reader.classify(entity)[0], entity.media_type, raw))
    return leaves


def assert_kept(leaves: list[Leaf], edited: bytes) -> None:
    remaining = iter(list_leaves(edited))
    for leaf in leaves:
        assert any(each.raw == leaf.raw or each.raw.endswith(b"\n" + leaf.raw) for each in remaining), leaf


def list_message_headers(content: bytes) -> list[tuple[bytes, bytes]]:
    fields = iter_fields(content, unlimited=True)
    return [field for field in fields if not field.name.lower().startswith((b"content-", b"mime-version", b"lines"))]


def edit(content: bytes, change: Callable[[BodyEditor], object]) -> tuple[bytes, Body]:
    """Apply *change* twice, check what holds for every edit, and return the result both raw and parsed afresh."""
    editor, other_editor = BodyEditor(content), BodyEditor(content)
    change(editor), change(other_editor)
    edited = editor.to_bytes()
    assert edited == other_editor.to_bytes()
    assert list_message_headers(edited) == list_message_headers(content)
    assert edited.isascii() or not content.isascii()
    old_lines = set(content.splitlines())
    assert all(len(line) <= 998 or line in old_lines for line in edited.splitlines())
    body = Body(edited)
    assert (editor.text, editor.html, editor.attachments) == (body.text, body.html, body.attachments)
    return edited, body


def check_edits(content: bytes, text: str) -> None:
    """Try each kind of edit on a message, with *text* as the new content."""
    original, leaves = BodyEditor(content), list_leaves(content)
    assert original.to_bytes() == content
    assert not original.set_text(original.text)
    assert not original.set_html(original.html)
    text = f"NEW {text} END"

    edited, body = edit(content, lambda editor: editor.set_text(text))
    assert to_crlf(text) in body.text
    assert original.html or body.text == to_crlf(text)
    assert (body.html, body.attachments) == (original.html, original.attachments)
    assert_kept([leaf for leaf in leaves if leaf.kind != "text"], edited)

    edited, body = edit(content, lambda editor: editor.set_html(text))
    assert (body.html, body.attachments) == (to_crlf(text), original.attachments)
    assert_kept([leaf for leaf in leaves if leaf.kind != "html"], edited)

    edited, body = edit(content, lambda editor: editor.set_html(""))
    assert (body.html, body.attachments) == ("", original.attachments)
    assert set(original.text.split()) <= set(body.text.split())
    assert_kept([leaf for leaf in leaves if leaf.kind != "html"], edited)

    edited, body = edit(content, lambda editor: editor.append(text, "<i>FOOTER €</i>"))
    assert "FOOTER" in body.html or " END" in body.text
    assert bool(original.html) <= ("FOOTER" in body.html)
    assert re.sub(r"<i>FOOTER (€|&#8364;)</i>", "", body.html).split() == original.html.split()
    assert original.html or set(original.text.split()) <= set(body.text.split())
    assert body.attachments == original.attachments
    new_leaves = list_leaves(edited)
    for kind in ("text", "html"):
        assert sum(leaf.kind == kind and leaf not in new_leaves for leaf in leaves) <= 1
    assert_kept([leaf for leaf in leaves if leaf.kind is None], edited)

    edited, body = edit(content, lambda editor: editor.attach("Prüfung.bin", "application/x-test", text.encode()))
    assert body.attachments == [*original.attachments, ("Prüfung.bin", "application/x-test", text.encode())]
    assert (body.text, body.html) == (original.text, original.html)
    assert_kept(leaves, edited)

    files = [index for index, leaf in enumerate(leaves) if leaf.kind is None]
    for number, index in list(enumerate(files))[:3]:
        for note in (None, text):
            edited, body = edit(content, lambda editor: editor.remove(editor.attachments[number], note))  # noqa: B023 - called at once
            assert body.attachments == original.attachments[:number] + original.attachments[number + 1 :]
            assert body.html == original.html
            assert to_crlf(text) in body.text if note else body.text == original.text
            assert_kept(leaves[:index] + leaves[index + 1 :], edited)


@pytest.mark.slow
@each_case
def test_edits_of_sample_messages_keep_every_other_part(suite, case) -> None:
    content = on_the_wire(suite, case)
    reader = PartReader(content)
    list(reader.iter_leaves())
    if reader.truncated or content.count(b"boundary=") >= MAX_DEPTH:  # the checks could not see all parts
        editor = BodyEditor(content)
        assert editor.to_bytes() == content
        editor.append("Footer")
        assert b"Footer" in editor.to_bytes()
    else:
        delimiters = re.findall(rb"(?m)^--[!-~]+", content)
        check_edits(content, "Größe 会議\n" + b"\n".join(delimiters[:5]).decode() + "\n" + "x" * 1200)


CHARSETS = [
    ("utf-8", "utf-8", "Größe 5 €"), ("", "utf-8", "Größe 5 €"), ("us-ascii", "ascii", "Size"),
    ("iso-8859-1", "cp1252", "“5 €”"), ("gb2312", "gbk", "朱镕基 會議"), ("shift_jis", "cp932", "①会議"),
    ("iso-2022-jp", "iso-2022-jp", "会議"), ("windows-874", "cp874", "สวัสดี"), ("iso-8859-8-i", "iso-8859-8", "שלום"),
]  # fmt: skip
ENCODERS = {"8bit": bytes, "base64": base64.encodebytes, "quoted-printable": quopri.encodestring}


@st.composite
def leaves(draw) -> bytes:
    label, codec, text = draw(st.sampled_from(CHARSETS))
    header, text = draw(
        st.sampled_from(
            [
                ("text/plain", f"{text}\n"),
                ("text/plain; format=flowed", f"{text} \nmore"),
                ("text/plain", ""),
                ("text/html", f"<html><body><p>{text}</p></body></html>\n"),
                ("text/html", f"<p>{text}</p>"),
                ("text/calendar; method=REQUEST", f"BEGIN:VCALENDAR\n{text}\n"),
                ("application/pdf; name=a.pdf", text),
                ("image/png\nContent-ID: <a@b>", text),
            ]
        )
    )
    encoding = draw(st.sampled_from(list(ENCODERS)))
    media_type, _, other_field = header.partition("\n")
    fields = [f"Content-Transfer-Encoding: {encoding}", f"Content-Type: {media_type}{label and ';  charset=' + label}"]
    return "\n".join([*fields, *filter(None, [other_field]), "\n"]).encode() + ENCODERS[encoding](text.encode(codec))


@st.composite
def multiparts(draw, children) -> bytes:
    parts = draw(st.lists(children, min_size=1, max_size=3))
    subtype = draw(st.sampled_from([b"mixed", b"alternative", b"related", b"signed"]))
    boundary = b"b%dx" % sum(part.count(b"boundary=") for part in parts)
    padding, closing = draw(st.sampled_from([(b"", b"\n--%b--\nepilogue\n"), (b" ", b"\n--%b--"), (b"", b"%.0b")]))
    body = b"".join(b"\n--%b%b\n%b" % (boundary, padding, part) for part in parts) + closing % boundary
    return b"Content-Type: multipart/%b;\n\tboundary=%b\n\npreamble%b" % (subtype, boundary, body)


ODD_PARTS = st.sampled_from([b"\nNo headers", b"Content-Type: message/rfc822\n\nSubject: Inner\n\nInner text\n"])
NEW_TEXT = st.lists(st.sampled_from(["\n--b0x\n", "\n--b1x--\n", "é", "会", "😀", "=41", " \n", "\r", "\0", "y" * 999]))


@pytest.mark.slow
@settings(max_examples=100, phases=[Phase.explicit, Phase.generate])
@given(st.recursive(leaves() | leaves() | ODD_PARTS, multiparts, max_leaves=6), NEW_TEXT.map("".join), st.booleans())
def test_edits_of_generated_messages_keep_every_other_part(tree: bytes, text: str, is_crlf: bool) -> None:
    content = b"Received: from a\n\tby b\nSubject:  odd  spacing\n" + tree
    content = content.replace(b"\n", b"\r\n") if is_crlf else content
    check_edits(content, text)
    edited, _ = edit(content, lambda editor: (editor.append(text + "."), editor.attach("a", "a/b", b"c")))
    for frame in (b"preamble", b"epilogue"):
        assert edited.count(frame) == content.count(frame)
    parsed = email.message_from_bytes(edited, policy=email.policy.default)  # another parser must find the same file
    assert [part.get_payload(decode=True) for part in parsed.walk() if part.get_content_type() == "a/b"] == [b"c"]


def multipart(subtype: bytes, *parts: bytes) -> bytes:
    boundary = subtype.partition(b";")[0]
    body = b"".join(b"--%b\r\n%b\r\n" % (boundary, part) for part in parts)
    return b"Content-Type: multipart/%b; boundary=%b\r\n\r\n%b--%b--\r\n" % (subtype, boundary, body, boundary)


def list_types(content: bytes) -> list[str]:
    return [part.get_content_type() for part in email.message_from_bytes(content).walk()]


PLAIN = b"Content-Type: text/plain\r\n\r\nHello"
HTML = b"Content-Type: text/html\r\n\r\n<html><body>Hello</BODY></html>"
IMAGE = b"Content-Type: image/png\r\nContent-ID: <logo>\r\n\r\nPNG"
PDF = b"Content-Type: application/pdf; name=a.pdf\r\n\r\nPDF"


def test_appending_changes_only_the_end_of_each_alternative() -> None:
    content = b"MIME-Version: 1.0\r\n" + multipart(b"mixed", multipart(b"alternative", PLAIN, HTML), PDF)
    edited, _ = edit(content, lambda editor: editor.append("A & <B>\nC"))
    assert edited == content.replace(b"\r\nHello", b"\r\nHello\r\n\r\nA & <B>\r\nC\r\n").replace(
        b"</BODY>", b"<p>A &amp; &lt;B&gt;<br>\r\nC</p></BODY>"
    )


@pytest.mark.parametrize(("label", "codec", "text"), [*CHARSETS, ("utf-16", "utf-16", "Größe")])
@pytest.mark.parametrize("footer", ["Confidential", "Vertraulich für 😀"])
@pytest.mark.parametrize("subtype", ["plain", "html"])
def test_appending_keeps_text_in_legacy_charsets(label, codec, text, footer, subtype) -> None:
    header = f"Content-Type: text/{subtype}{label and '; charset=' + label}\nContent-Transfer-Encoding: base64\n\n"
    _, body = edit(header.encode() + base64.encodebytes(text.encode(codec)), lambda editor: editor.append(footer))
    assert body.text.split() == [*text.split(), *footer.split()]


@pytest.mark.parametrize("label", [b"x-private", b"shift_jis"])
def test_text_that_cannot_be_decoded_keeps_its_bytes(label) -> None:
    edited, body = edit(b"Content-Type: text/plain; charset=%b\n\n\x81 \xfe" % label, lambda each: each.append("😀"))
    assert b"charset=%b\n\n\x81 \xfe" % label in edited
    assert body.text.rstrip().endswith("😀")


def test_flowed_text_stays_flowed_and_appended_lines_are_not_joined() -> None:
    content = b"Content-Type: text/plain; format=flowed; charset=us-ascii; delsp=yes\r\n\r\nA long \r\nline\r\n"
    edited, body = edit(content, lambda editor: editor.append("-- \nÄ \n> b"))
    assert body.text == "A long \r\nline\r\n\r\n-- \r\nÄ\r\n > b\r\n"
    assert email.message_from_bytes(edited).get_params()[1:] == [
        ("charset", "utf-8"), ("format", "flowed"), ("delsp", "yes")
    ]  # fmt: skip


def test_html_declares_its_new_charset() -> None:
    content = b'Content-Type: text/html; charset=iso-8859-1\n\n<meta charset="iso-8859-1">\xe9'
    assert edit(content, lambda editor: editor.set_html(editor.html + "会"))[1].html == '<meta charset="utf-8">é会'
    assert edit(content, lambda editor: editor.set_html(editor.html + "ü"))[0].endswith(b'"iso-8859-1">\xe9\xfc')


def test_replacing_words_in_one_of_several_text_parts_keeps_the_others() -> None:
    content = b"MIME-Version: 1.0\r\n" + multipart(b"mixed", PLAIN, IMAGE, b"\r\nsecret", IMAGE, PLAIN)
    edited, _ = edit(content, lambda editor: editor.set_text(editor.text.replace("secret", "***")))
    assert edited == content.replace(b"secret", b"***")


@pytest.mark.parametrize(
    ("content", "change", "types"),
    [
        (PDF, lambda editor: editor.append("A"), "mixed plain pdf"),
        (PDF, lambda editor: editor.remove(editor.attachments[0]), "plain"),
        (multipart(b"mixed", PDF), lambda editor: editor.remove(editor.attachments[0]), "mixed plain"),
        (PLAIN, lambda editor: editor.set_html("A"), "alternative plain html"),
        (multipart(b"related", HTML, IMAGE), lambda editor: editor.set_text("A"), "alternative plain related html png"),
        (HTML, lambda editor: editor.set_html(""), "plain"),
        (
            multipart(b"alternative", PLAIN, multipart(b"related", HTML, IMAGE)),
            lambda editor: editor.set_html(""),
            "mixed plain mixed png",
        ),
        (
            multipart(b"alternative", PLAIN, HTML, b"Content-Type: text/calendar\r\n\r\nX"),
            lambda editor: editor.remove(editor.attachments[0], "Removed"),
            "mixed alternative plain html plain",
        ),
        (
            multipart(b"alternative", PLAIN, HTML),
            lambda editor: editor.attach("a.png", "image/png", b"PNG", "logo"),
            "alternative plain related html png",
        ),
        (multipart(b"signed", PLAIN, PDF), lambda editor: editor.remove(editor.attachments[0]), "mixed plain"),
        (multipart(b"signed", HTML, PDF), lambda editor: editor.attach("", "a/b", b"", "x"), "mixed signed html pdf b"),
        (multipart(b"digest", b"\r\nSubject: a\r\n\r\nb"), lambda e: e.append("A"), "mixed plain digest rfc822 plain"),
    ],
)
def test_structure_after_an_edit(content, change, types) -> None:
    edited, _ = edit(b"Subject: Test\r\n" + content, change)
    assert [media_type.partition("/")[2] for media_type in list_types(edited)] == types.split()
    assert email.message_from_bytes(edited)["MIME-Version"] == "1.0"


def test_message_can_be_attached_to_itself() -> None:
    content = multipart(b"mixed", PLAIN, PDF)
    _, body = edit(content, lambda editor: editor.attach("original.eml", "message/rfc822", content))
    assert body.attachments[1:] == [("original.eml", "message/rfc822", content)]


@pytest.mark.parametrize("filename", ['a "b" \\.txt', "a\r\nBcc: x", "会" * 200, "=?utf-8?q?a?=", ""])
def test_any_filename_survives(filename) -> None:
    edited, body = edit(PLAIN, lambda editor: editor.attach(filename, "text/plain", b"x"))
    assert body.attachments == [(filename, "text/plain", b"x")]
    assert b"\nBcc" not in edited


def test_removing_every_attachment_does_not_process_the_message_each_time() -> None:
    def remove_all(content: bytes) -> None:
        editor = BodyEditor(content)
        for file in editor.attachments:
            editor.remove(file, "Removed")
        assert not Body(editor.to_bytes()).attachments

    assert_linear_time(remove_all, lambda count: multipart(b"mixed", *[PDF + b"x" * 20_000] * count), 400)
